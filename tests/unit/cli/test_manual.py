"""`raftctl help`: commands, guides, topics and examples."""

import re

import pytest
from support.man_pages import PAGES, literals, page
from support.paths import TOP

from raftctl.cli import manual, markdown
from raftctl.cli.commands import VISIBLE_COMMANDS
from raftctl.cli.main import main


def explained(capfd, *words):
    assert main(["help", *words]) == 0
    return capfd.readouterr().out


def test_without_a_topic_only_commands_are_listed(capfd):
    text = explained(capfd)
    assert all(f"\n  {name} " in text for name in VISIBLE_COMMANDS)
    assert "raftctl help topics" in text
    assert not any(title in text for title in manual.topics())


@pytest.mark.slow
@pytest.mark.parametrize(
    "word, passage",
    [
        ("nagios", "raftctl status --check"),
        ("shutdown", "systemctl poweroff"),
        ("logs", "journalctl -u raftctl"),
        ("selinux", "NRPE"),
        ("fips", "TLS 1.3"),
        ("renumber", "clusterNodes"),
        ("rename", "clusterNodes"),
        ("deploy", "make the same change on the standby"),
        ("restart", "make the same change on the standby"),
        ("failback", '"preempt": true'),
        ("dist-upgrade", "raftctl drain"),
        ("vrrp_script", "track_script"),
        ("monitoring", "raftctl status --check"),
        ("metrics", "raftctl_problems"),
        ("upgrading", "Earlier releases"),
        ("release notes", "Earlier releases"),
        ("stability", "Earlier releases"),
    ],
)
def test_common_search_terms_find_their_passage(capfd, word, passage):
    assert passage in explained(capfd, word)


def test_titles_that_begin_with_the_word_come_first(capfd):
    text = explained(capfd, "upgrade")
    assert text.index("\nUpgrade raftctl\n") < text.index("dist-upgrade")


@pytest.mark.slow
@pytest.mark.parametrize("key", ["alert", "monitor", "clusterNodes", "election min"])
def test_a_key_without_a_topic_leads_to_the_configuration_guide(capfd, key):
    assert main(["help", *key.split()]) == 2
    assert "raftctl help config" in capfd.readouterr().err


def mentions(capfd, *words):
    assert main(["help", *words]) == 2
    return re.findall(r"^  (.+)", capfd.readouterr().out, re.MULTILINE)


@pytest.mark.slow
def test_words_in_no_title_list_the_topics_and_guides_that_mention_them(capfd):
    assert "PostgreSQL on a shared disk" in mentions(capfd, "mount")
    assert {"Add a witness", "faq (frequently asked questions)"} <= set(mentions(capfd, "two", "nodes"))


def test_mentions_need_every_word_and_rank_by_phrase_then_frequency(capfd, monkeypatch):
    texts = {
        "Partial": "Red.\n",
        "Rare": "A fox that is not at all red.\n",
        "Frequent": "Fox, red.\n",
        "Phrase": "Here is a very long sentence about a\n*red*\nfox.\n",
    }
    monkeypatch.setattr(manual, "topics", lambda: texts)
    assert mentions(capfd, "Red", "fox") == ["Phrase", "Frequent", "Rare"]


@pytest.mark.slow
def test_a_common_word_lists_only_ten_topics(capfd):
    assert main(["help", "it"]) == 2
    _heading, *listed, last = capfd.readouterr().out.splitlines()
    assert len(listed) == 10
    assert "more; add a word" in last


@pytest.mark.slow
@pytest.mark.parametrize("word", ["xyzzy", "???", "jsonc"])
def test_nonsense_and_markup_list_nothing(capfd, word):
    assert main(["help", word]) == 2
    assert capfd.readouterr().out == ""


def test_help_topics_lists_guides_and_topics(capfd):
    text = explained(capfd, "topics")
    assert all(f"\n  {name} " in text for name in manual.GUIDES)
    assert all(f"\n  {title}\n" in text for title in manual.topics())


@pytest.mark.slow
@pytest.mark.parametrize("split", [str.split, lambda title: [title]])
def test_every_listed_title_is_accepted(capfd, split):
    for title in manual.topics():
        assert explained(capfd, *split(title)).startswith(f"{title}\n\n")


@pytest.mark.slow
@pytest.mark.parametrize("name", list(manual.GUIDES))
def test_a_guide_is_rendered_without_markup(capfd, name):
    text = explained(capfd, name)
    assert text.count("\n") > 20
    assert not re.search(r"^#|```|\]\(|\*\*\w|^ {0,3}\S.*\\$|\|---", text, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.parametrize("name", PAGES)
def test_every_page_is_a_guide_and_is_also_found_by_its_name(capfd, name):
    (guide,) = (key for key, guide in manual.GUIDES.items() if guide.page == name and not guide.sections)
    text = explained(capfd, guide)
    reference = f"{name[:-2]}({name[-1]})"
    assert text.startswith(f"{reference}: ")
    assert explained(capfd, name) == explained(capfd, reference) == text
    assert name == "raftctl.3" or explained(capfd, name[:-2]) == text
    lines = set(map(str.strip, text.splitlines()))
    assert [line for line in "".join(literals(page(name))).splitlines() if line.strip() not in lines] == []


def test_a_comment_in_a_code_block_is_not_a_heading():
    source = "## A\n\n### B\n\n```sh\n## one\n```\n\n## C\n"
    assert [title for _, title, _ in manual.sections(source)] == ["A", "B", "C"]


def test_terms_and_links_are_rendered():
    source = "- `address`\\\n  **A `*`**; see [Files](raftctl.1.md#files) in\n  [raftctl(1)](raftctl.1.md).\n"
    assert markdown.render(source) == 'address\n  A `*`; see "Files" in raftctl(1).\n'


@pytest.mark.slow
def test_the_first_word_of_a_topic_finds_it(capfd, monkeypatch):
    """Shell completion offers that word. If it is also a command, the usage comes first."""
    for title in manual.topics():
        assert f"{title}\n\n" in explained(capfd, title.split()[0].lower())
    monkeypatch.setattr(manual, "topics", lambda: {"Transfer the lead": "Type this.\n"})
    text = explained(capfd, "transfer")
    assert text.startswith("usage: raftctl transfer ")
    assert text.endswith("\n\nTransfer the lead\n\nType this.\n")


def test_a_topic_has_its_title_text_and_indented_commands(capfd, monkeypatch):
    source = "On any host:\n\n```sh\nraftctl remove h4\n```\n\nSee [raftctl(1)](raftctl.1.md).\n"
    monkeypatch.setattr(manual, "topics", lambda: {"Shrink the cluster": source})
    assert explained(capfd, "shrink") == (
        "Shrink the cluster\n\nOn any host:\n\n    raftctl remove h4\n\nSee raftctl(1).\n"
    )


@pytest.mark.slow
def test_help_references_in_the_manual_resolve(capfd):
    source = " ".join("".join(map(page, PAGES)).split())
    for topic in set(re.findall(r"`raftctl help ([a-z][a-z_ ]*)", source)):
        assert explained(capfd, *topic.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    "topic, titles",
    [
        ("rotate", ["Rotate the secret"]),
        (
            "secret",
            [
                "Create the secret for TLS encryption",
                "Fix a wrong or damaged secret",
                "Add the first secret to a running cluster",
            ],
        ),
    ],
)
def test_error_messages_about_the_secret_lead_to_just_their_topics(capfd, topic, titles):
    assert [line for line in explained(capfd, topic).splitlines() if line in manual.topics()] == titles


@pytest.mark.parametrize(
    "topic, subjects",
    [
        ("order", ["stop in reverse", "multi-user.target", "systemctl edit --full"]),
        ("standby", ["PIDFile=", "Accept=yes", "Persistent=false", "raftctl help order"]),
        ("subnets", ['{"address": "10.0.0.50/24", "dev": "eth0"}', "behind a router"]),
    ],
)
def test_the_topic_that_a_warning_names_covers_its_subject(capfd, topic, subjects):
    text = " ".join(explained(capfd, topic).split())
    assert [subject for subject in subjects if subject not in text] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [path.name for path in sorted(TOP.glob("units/recipes/*"))])
def test_a_recipe_has_one_topic_which_repeats_none_of_its_files(capfd, name):
    (title,) = (title for title, source in manual.topics().items() if f"raftctl recipe {name} " in source)
    text = explained(capfd, title)
    assert text in explained(capfd, name)
    script = explained(capfd, "--example", name)
    assert script == explained(capfd, "--example", title)
    for path in TOP.glob(f"units/recipes/{name}/*"):
        assert " ".join(path.read_text().split()) not in " ".join(text.split())
        assert path.name == "setup" or path.read_text() in script
    assert "set -eC" in script and "set -eC" not in text


def test_no_topic_designates_two_examples():
    assert [
        title for title, source in manual.topics().items() if len(re.findall(r"```\w+ example", source)) > 1
    ] == []


def test_the_redis_password_is_not_derived_from_the_cluster_secret(capfd):
    assert "/etc/raftctl/secret" not in explained(capfd, "redis")


def test_a_table_has_aligned_columns():
    source = "| name | meaning |\n|---|---|\n| `A` | see [raftctl(1)](raftctl.1.md) |\n"
    assert markdown.render(source) == "    name  meaning\n    A     see raftctl(1)\n"


def test_a_table_wraps_its_last_column():
    source = f"| a | b |\n|---|---|\n| 1 \\| 2 | {'x' * 40} {'y' * 40} |\n"
    assert markdown.render(source) == f"    a      b\n    1 | 2  {'x' * 40}\n             {'y' * 40}\n"


def test_a_table_that_is_too_wide_becomes_a_list():
    source = f"| If | Then |\n|---|---|\n| {'x' * 50} | {'y' * 50} |\n"
    assert markdown.render(source) == f"If: {'x' * 50}\n  Then: {'y' * 50}\n"


def test_code_is_never_wrapped(monkeypatch):
    monkeypatch.setenv("COLUMNS", "10")
    source = "Run this command:\n\n```sh\none && *two* three\n```\n"
    assert markdown.render(source) == "Run this\ncommand:\n\n    one && *two* three\n"


def test_a_list_has_its_bullets():
    source = "First:\n\n- Stop\n  h1.\n- Wait.\n\nThen go.\n"
    assert markdown.render(source) == "First:\n\n- Stop h1.\n\n- Wait.\n\nThen go.\n"


def test_uninstall_is_a_topic(capfd):
    assert "raftctl svcuninstall" in explained(capfd, "uninstall")


def test_command_shows_usage_and_unknown_topic_gets_a_hint(capfd):
    assert explained(capfd, "transfer").startswith("usage: raftctl transfer ")
    assert main(["help", "transfre"]) == 2
    assert 'did you mean "transfer"?' in capfd.readouterr().err


def test_example_is_printed_without_markup(capfd):
    (text,) = (text for text in literals(page("raftctl-operations.7")) if text.startswith("groups:"))
    assert explained(capfd, "--example", "prometheus") == text


@pytest.mark.parametrize(
    "words, text",
    [
        ((), "--example needs a topic"),
        (("shrink",), '"Shrink the cluster" has no example'),
        (("shutdown", "cluster"), '"Shutdown of the whole cluster" has no example'),
        (("upgrade", "raftctl"), '"Upgrade raftctl" has no example'),
        (("uninstall",), '"Uninstall raftctl" has no example'),
    ],
)
def test_topic_without_an_example_is_an_error(words, text, capfd):
    assert main(["help", "--example", *words]) == 2
    assert text in capfd.readouterr().err
