"""Which files count for "same", and what of them leaves the host."""

from __future__ import annotations

import hashlib
import os
import socket

import pytest
from support.keys import KEY_A, KEY_B

from raftctl.config import locate
from raftctl.config.schema import NodeConfig
from raftctl.resources import file_digests
from raftctl.resources.file_digests import Tree, summarize
from raftctl.resources.systemd import dropins
from raftctl.util.addresses import Address

NODE = NodeConfig("", Address("h1", 1), secrets=(KEY_A,))


@pytest.fixture
def etc(tmp_path):
    etc = tmp_path / "etc"
    (etc / "sites").mkdir(parents=True)
    (etc / "main.conf").write_text("a")
    (etc / "sites/one").write_text("b")
    (etc / "link").symlink_to("sites/one")
    return etc


def names(path, same=(), mounts=()):
    tree = Tree(str(path), same, [str(mount) for mount in mounts])
    assert not tree.error
    return sorted(os.path.relpath(each, path) for each in tree.files)


@pytest.mark.parametrize(
    "edit, is_different",
    [
        (lambda etc: (etc / "sites/one").write_text("c"), True),
        (lambda etc: (etc / "sites/empty").touch(), True),
        (lambda etc: (etc / "main.conf").rename(etc / "main.old"), True),
        (lambda etc: ((etc / "link").unlink(), (etc / "link").symlink_to("main.conf")), True),
        (lambda etc: (etc / "main.conf").chmod(0o600), False),
        (lambda etc: os.utime(etc / "main.conf", (1, 1)), False),
        (lambda etc: (etc / "empty").mkdir(), False),
    ],
)
def test_only_names_contents_and_link_targets_count(etc, edit, is_different):
    before = summarize(Tree(str(etc), ()).files)
    edit(etc)
    assert (summarize(Tree(str(etc), ()).files) != before) == is_different


def test_special_files_are_skipped_and_their_links_count_by_name(etc, monkeypatch):
    monkeypatch.chdir(etc)
    os.mkfifo("fifo")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
    for name, target in ("loop", "loop"), ("up", ".."), ("zero", "/dev/zero"):
        (etc / name).symlink_to(target)
    assert names(etc) == ["link", "loop", "main.conf", "sites/one", "up", "zero"]
    (etc.parent / "outside").symlink_to(etc / "main.conf/below")
    os.mkfifo(etc.parent / "pipe")
    for name in "outside", "pipe", "missing":
        (etc / f"to-{name}").symlink_to(f"../{name}")
    assert not Tree(str(etc), ()).targets


@pytest.fixture
def certificate(etc, tmp_path):
    """A file that /etc/www.pem reaches through two more links, as certbot lays them out."""
    (tmp_path / "acme/live").mkdir(parents=True)
    (tmp_path / "acme/1.pem").write_text("old")
    (tmp_path / "acme/live/www.pem").symlink_to("../1.pem")
    (tmp_path / "tls").symlink_to(tmp_path / "acme/live")
    (etc / "www.pem").symlink_to("../tls/www.pem")
    return tmp_path / "acme/1.pem"


def test_the_file_behind_a_link_counts_apart_from_what_2_0_compares(etc, certificate):
    before = Tree(str(etc), ())
    certificate.write_text("new")
    after = Tree(str(etc), ())
    assert list(after.targets) == [f"{etc}/www.pem"]
    assert after.targets != before.targets and summarize(after.files) == summarize(before.files)


@pytest.mark.parametrize("target", ["/proc/version", "/proc/self/exe", "/sys/kernel/uevent_seqnum"])
def test_a_link_to_the_state_of_a_host_is_not_followed(etc, target):
    (etc / "state").symlink_to(target)
    assert not Tree(str(etc), ()).targets


@pytest.mark.parametrize("place", ["acme", "acme/live", "acme/1.pem", "tls"])
def test_a_link_is_not_followed_into_or_through_a_mount_or_an_exclusion(etc, certificate, place):
    assert not Tree(str(etc), (), [f"{etc.parent}/{place}"]).targets
    assert not Tree(str(etc), [f"!{etc.parent}/{place}"]).targets


def test_an_exclusion_also_holds_for_a_link_below_an_alias(etc, certificate, tmp_path):
    (tmp_path / "alias").symlink_to(etc)
    (etc / "default.pem").symlink_to("www.pem")
    assert len(Tree(f"{tmp_path}/alias", ()).targets) == 2
    assert not Tree(f"{tmp_path}/alias", [f"!{tmp_path}/alias/www.pem"]).targets


def test_links_past_the_size_limit_count_by_name_in_the_same_order_on_all_hosts(
    etc, certificate, monkeypatch
):
    for name in "cab":
        (etc / name).symlink_to(certificate)
    monkeypatch.setattr(file_digests, "BYTE_LIMIT", 2 + 2 * len("old"))
    tree = Tree(str(etc), ())
    assert (tree.error, len(tree.files), list(tree.targets)) == ("", 7, [f"{etc}/a", f"{etc}/b"])


@pytest.mark.skipif(os.geteuid() != 0, reason="needs files of another user")
def test_p8_the_link_of_another_user_reveals_only_that_users_files(etc, certificate):
    os.lchown(certificate.parent / "live/www.pem", 4242, -1)
    certificate.parent.chmod(0o700)
    tree = Tree(str(etc), ())
    assert (tree.targets, tree.unread) == ({f"{etc}/www.pem": b"size 3"}, [f"{etc}/www.pem"])
    os.chown(certificate, 4242, -1)
    assert not Tree(str(etc), ()).unread


@pytest.mark.skipif(os.geteuid() != 0, reason="needs files of another user")
def test_the_owner_of_a_link_to_a_public_file_makes_no_difference(etc):
    (etc / "public").symlink_to("/etc/passwd")
    before = Tree(str(etc), ())
    os.lchown(etc / "public", 4242, -1)
    after = Tree(str(etc), ())
    assert (after.targets, after.unread) == (before.targets, [])


def test_listed_path_may_be_a_file_or_a_link(etc, tmp_path):
    (tmp_path / "alias").symlink_to(etc)
    assert names(tmp_path / "alias") == names(etc)
    assert names(etc / "main.conf") == ["."]


def test_exclusion_matches_whole_paths_and_takes_a_directory_with_its_contents(etc):
    assert names(etc, [f"!{etc}/sites"]) == ["link", "main.conf"]
    assert names(etc, ["!*.conf", "!*/o?e"]) == ["link"]
    assert names(etc, [f"!{etc}/main"]) == names(etc)


def test_the_record_of_a_deployment_is_left_out(etc, monkeypatch):
    monkeypatch.setattr(locate, "DEPLOY_RECORD", str(etc / "main.conf"))
    assert names(etc) == ["link", "sites/one"]


def test_nothing_is_read_below_a_managed_mount(etc, tmp_path):
    (tmp_path / "alias").symlink_to(etc)
    for path in etc, tmp_path / "alias":
        assert names(path, mounts=[etc / "sites", etc / "main"]) == ["link", "main.conf"]
        assert names(path / "only-on-the-leader", mounts=[etc]) == []


def test_managed_mounts_include_the_parts_of_a_listed_unit(tmp_path, monkeypatch):
    monkeypatch.setattr(locate, "SYSTEM_UNITS", str(tmp_path))
    (tmp_path / "srv-b.mount.d").mkdir()
    with open(dropins.path_of(str(tmp_path), "srv-b.mount"), "w", encoding="utf-8") as file:
        file.write(dropins.render("raftctl", "srv-b.mount"))
    node = NODE._replace(services=("srv-a.mount", "app.target"))
    assert file_digests.managed_mounts(node) == ["/srv/a", "/srv/b"]


@pytest.mark.parametrize("limit, enough", [("ENTRY_LIMIT", 4), ("BYTE_LIMIT", 2), ("DEPTH_LIMIT", 2)])
def test_tree_over_a_limit_has_an_error_instead_of_some_files(etc, monkeypatch, limit, enough):
    monkeypatch.setattr(file_digests, limit, enough)
    assert len(names(etc)) == 3
    monkeypatch.setattr(file_digests, limit, enough - 1)
    tree = Tree(str(etc), ())
    assert "limit" in tree.error and not tree.files


def test_missing_path_is_an_error(etc):
    assert Tree(str(etc / "typo"), ()).error == "no such file or directory"


def test_unreadable_file_counts_by_its_size(etc, monkeypatch):
    def refuse(path, flags, *args, real=os.open, **options):
        if os.path.basename(path) in ("main.conf", "sites") and not flags & os.O_PATH:
            raise PermissionError(13, "Permission denied")
        return real(path, flags, *args, **options)

    monkeypatch.setattr(os, "open", refuse)
    before = Tree(str(etc), ())
    assert sorted(before.unread) == [f"{etc}/main.conf", f"{etc}/sites"]
    (etc / "main.conf").write_text("longer")
    assert summarize(Tree(str(etc), ()).files) != summarize(before.files)
    assert Tree(str(etc / "sites"), ()).error == "permission denied"


def test_digests_depend_on_the_private_key_and_the_path():
    fingerprint = hashlib.sha256(b"password").digest()

    def sign(*secrets):
        return file_digests.sign(NODE._replace(secrets=secrets), {"/a": fingerprint, "/b": fingerprint}, {})

    one = sign(KEY_A).digests
    other = sign(KEY_A._replace(private_key=KEY_B.private_key)).digests
    assert len({*one.values(), *other.values()}) == 4
    assert sign(KEY_A, KEY_B).digests["/a"].split()[0] == one["/a"]


def test_name_that_is_not_utf8_is_escaped(etc):
    (etc / os.fsdecode(b"caf\xe9")).touch()
    assert f"{etc}/caf\\xe9" in file_digests.sign(NODE, Tree(str(etc), ()).files, {}).digests
