"""What `status` and `doctor` report about servers that differ."""

from __future__ import annotations

import pytest
from support.keys import KEY_A, KEY_B, KEY_C
from support.samples.facts import cluster_facts, report, row

from raftctl.config.schema import Check, NodeConfig
from raftctl.failover.model import Script
from raftctl.ipc import FileDigests
from raftctl.observe.diagnosis import diagnose
from raftctl.observe.differences import NAMED_FILES, FileListing, compare_files, describe_safeguards
from raftctl.observe.problems import ProblemCode
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.resources.file_digests import sign
from raftctl.util.addresses import Address

NODE = NodeConfig("", Address("h1", 1))
SCRIPT = Script(("/a",), 1)
CHECK = Check(("/a",), 1, 1, 1)
OPTIONAL = CHECK._replace(required=False)
REQUIRED = {"fence": SCRIPT, "fence_is_required": True}


def problems(one, other, **fields):
    """Return those of a leader and a standby whose reports have these fields. `fields` is for its row."""
    members = (
        row("h1", is_leader=True, report=report("LEADER", **one)),
        row("h2", report=report(**other), **fields),
    )
    found = diagnose(cluster_facts(*members))
    return [each for each in found if each.code.value.startswith(("files_", "safeguards_"))]


def safeguards(**keys):
    return {"safeguards": describe_safeguards(NODE._replace(**keys))}


def digests(contents, *secrets, same=("/etc",), errors=(), targets=None):
    return sign(NODE._replace(same=same, secrets=secrets or (KEY_A,)), contents, dict(errors), targets)


def files(content, *secrets, **options):
    return {"files": digests({"/etc": content}, *secrets, **options)}


@pytest.mark.parametrize(
    "key, one, other",
    [
        ("fence", {"fence": SCRIPT}, {}),
        ("fence", REQUIRED, {"fence": SCRIPT}),
        ("fence", {"fence_is_required": True}, {}),
        ("alert", {"alert": SCRIPT}, {}),
        ("check", {}, {"checks": (OPTIONAL,)}),
        ("check", {"checks": (CHECK,)}, {"checks": (OPTIONAL,)}),
        ("check", {"checks": (CHECK, OPTIONAL)}, {"checks": (OPTIONAL,)}),
        ("monitor", {"monitors": (CHECK,)}, {}),
        ("same", {"same": ("/etc",)}, {"same": ("/etc", "!*.bak")}),
    ],
)
def test_safeguard_that_only_one_server_has_or_requires_is_a_problem(key, one, other):
    (found,) = problems(safeguards(**one), safeguards(**other))
    assert found.code is ProblemCode.SAFEGUARDS_DIFFER and found.problem.startswith(f'"{key}"')


def test_commands_may_differ():
    other = SCRIPT._replace(argv=("/b",))
    one = safeguards(**REQUIRED, alert=SCRIPT, checks=(CHECK,), monitors=(CHECK,))
    assert not problems(
        one, safeguards(fence_is_required=True, alert=other, checks=(CHECK, CHECK), monitors=(CHECK, CHECK))
    )


def test_witness_drained_host_and_earlier_release_are_not_compared():
    one = {**safeguards(alert=SCRIPT), **files(b"a")}
    other = {**safeguards(), **files(b"b", errors={"/opt": "gone"})}
    assert len(problems(one, other)) == 3
    assert not problems(one, other, ineligible=IneligibleReason.WITNESS)
    assert not problems(one, {**other, "drained": True})
    assert not problems(one, {})


@pytest.mark.parametrize(
    "ours, theirs",
    [
        ([KEY_A], [KEY_A]),
        ([KEY_A], [KEY_A, KEY_B]),
        ([KEY_B, KEY_A], [KEY_A, KEY_B]),
        ([KEY_B], [KEY_B, KEY_A]),
        ([KEY_B], [KEY_A, KEY_B]),
    ],
)
def test_files_are_compared_throughout_a_rotation(ours, theirs):
    assert not problems(files(b"a", *ours), files(b"a", *theirs))
    (found,) = problems(files(b"a", *ours), files(b"b", *theirs))
    assert (found.code, found.problem) == (ProblemCode.FILES_DIFFER, "/etc differs between hosts: h1 vs. h2")


def test_files_are_not_compared_without_a_common_key_or_list():
    assert not problems(files(b"a"), files(b"b", KEY_C))
    assert not problems(files(b"a"), files(b"b", same=("/etc", "!*.bak")))


def test_path_with_an_error_is_reported_for_its_host_and_does_not_differ():
    (found,) = problems(files(b"a"), {"files": digests({}, errors={"/etc": "too large"})})
    assert (found.code, found.host) == (ProblemCode.FILES_NOT_COMPARED, "h2")


def findings(**servers):
    listings = {name: FileListing(each) for name, each in servers.items()}
    return [(each.code.value, each.render().problem) for each in compare_files(listings)]


@pytest.mark.parametrize("theirs", [{"/etc": b"expired"}, {}])
@pytest.mark.parametrize("keys", [[KEY_A], [KEY_B, KEY_A]])
def test_the_files_behind_links_are_compared(theirs, keys):
    one = files(b"a", *keys, targets={"/etc": b"renewed"})
    other = files(b"a", targets=theirs)
    assert [each.code for each in problems(one, other)] == [ProblemCode.FILES_DIFFER]
    assert findings(h1=one["files"], h2=other["files"]) == [("file_differs", "/etc: differs on h1 vs. h2")]
    assert not problems(one, files(b"a", targets={"/etc": b"renewed"}))


@pytest.mark.parametrize("keys", [[KEY_A], [KEY_B, KEY_A]])
def test_beside_2_0_links_are_compared_only_by_name(keys):
    ours = files(b"a", *keys, targets={"/etc": b"renewed"})
    old = files(b"a", *keys)["files"]._replace(follows_links=False)
    assert not problems(ours, {"files": old}) and not findings(h1=ours["files"], h2=old)
    assert problems(files(b"b", *keys, targets={"/etc": b"renewed"}), {"files": old})
    # 2.0.0 pairs the words with the keys, and ignores the rest.
    assert ours["files"].digests["/etc"].startswith(old.digests["/etc"] + " ")


def test_doctor_names_each_file_and_its_hosts():
    usual = {"/etc/a": b"1", "/etc/b": b"1", "/etc/c": b"1", "web.service": b"1"}
    edited = {"/etc/a": b"2", "/etc/c": b"1", "web.service": b"1", "web.service.d/x.conf": b"1"}
    assert findings(h1=digests(usual), h2=digests(edited), h3=digests(usual)) == [
        ("file_differs", "/etc/a: differs on h1 and h3 vs. h2"),
        ("file_differs", "/etc/b: missing on h2"),
        ("unit_file_differs", "web.service.d/x.conf: missing on h1 and h3"),
    ]


def test_doctor_does_not_call_the_files_below_an_error_missing():
    one = digests({"/etc/a": b"1", "/etc2/a": b"1"})
    found = findings(h1=one, h2=digests({}, errors={"/etc": "too large"}), h3=FileDigests())
    assert [code for code, _ in found] == ["files_not_compared", "file_differs"]


def test_doctor_counts_the_files_that_it_does_not_name():
    found = findings(h1=digests({f"/etc/{number}": b"" for number in range(100)}), h2=digests({}))
    assert len(found) == NAMED_FILES + 1 and found[-1][1].endswith(f": {100 - NAMED_FILES}")
