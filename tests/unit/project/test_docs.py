"""The README and the manual pages match the code's tables of commands, keys, actions, codes and events."""

import json
import re
import subprocess
import sys

import pytest
from support.keys import write_secret
from support.live.cluster import raftctl
from support.man_pages import PAGES, cron_jobs, literals, page
from support.paths import TOP
from support.readme import TUTORIAL, Section

from raftctl.actions import ACTIONS, Trait, has_trait
from raftctl.cli import manual, markdown
from raftctl.cli.commands import CONFIG, NODE, VISIBLE_COMMANDS
from raftctl.config import reloading
from raftctl.config.loader import load
from raftctl.config.schema import KEYS, Scope
from raftctl.failover.causes import Reason
from raftctl.failover.controller import TRANSITIONS, Trigger
from raftctl.failover.model import State
from raftctl.failover.notify import event_names
from raftctl.failover.notify.events import Facts
from raftctl.failover.notify.history_entry import HistoryEvent
from raftctl.net import protocol
from raftctl.observe.problems import ProblemCode, Severity
from raftctl.resources import environment
from raftctl.util import codec
from raftctl.util.error_codes import ERROR_CODES

README = (TOP / "README.md").read_text(encoding="utf-8")
MAX_LINE_LENGTH = 110
MAX_README_WORDS = 830
MAX_MANUAL_WORDS = 42_000
TIMEOUT_S = 60


def section(name, title):
    """Return the source of a page's subsection, or of a section including its subsections."""
    (source,) = (source for _, found, source in manual.sections(page(name)) if found == title)
    return source


def terms(source):
    """Return the term of each list item that has one, without its markup."""
    return [markdown.plain(block["term"]) for block in markdown.BLOCK.finditer(source) if block["term"]]


def marked(source):
    """Return the names that appear as inline code."""
    spans = markdown.SPAN.finditer(re.sub(r"(?s)```.*?```", "", source))
    return {" ".join(span["code"].split()) for span in spans if span["code"]}


def paragraph_after(marker, source):
    return re.search(r"\s".join(marker.split()) + r"(.*?)\n\n", source, re.DOTALL)[1]


def table_rows(source):
    """Return the cells of the only table in `source`, without the header."""
    (table,) = (block["table"] for block in markdown.BLOCK.finditer(source) if block["table"])
    return [tuple(map(markdown.plain, row)) for row in markdown.rows(table)[1:]]


def command_entries(source):
    """Return command name → the source of all its entries, in order of appearance."""
    entries = {}
    for name, entry in re.findall(r"^- `([a-z-]+)(.*\\\n(?:(?: .*)?\n)*)", source, re.MULTILINE):
        entries[name] = entries.get(name, "") + f"`{name}{entry}"
    return entries


def options_in(source):
    """Return the options in the terms of `source`, and those that its text mentions on their own."""
    texts = [
        *re.findall(r"(.*)\\$", source, re.MULTILINE),
        *(code for code in marked(source) if code[0] == "-"),
    ]
    return set(re.findall(r"(?<![\w-])--?\w[\w-]*", " ".join(texts)))


def count_words(source):
    """Count what a reader sees, including code, but not markup or bullets."""
    text = re.sub(r"(?m)^ *```.*|^[ |:-]+$|^ *(?:-|#+) |\\$|\]\([^)]*\)", "", source)
    return len(re.sub(r"(?m)^\|.*", lambda row: row[0].replace("|", " "), text).split())


def load_text(text, directory):
    path = directory / "config.json"
    path.write_text(text, encoding="utf-8")
    return load(
        str(path),
        environ={"HOME": str(directory)},
        as_root=True,
        bind_problem=lambda host: None if host == "h1" else "not here",
    )


def example_configurations(title="Examples"):
    return [text for text in literals(section("raftctl.json.5", title)) if text.startswith("{")]


# --- raftctl(1)


def test_commands_are_grouped_and_ordered_as_in_help():
    expected = {}
    for name, command in VISIBLE_COMMANDS.items():
        expected.setdefault(command.group.value, []).append(name)
    _, *parts = re.split(r"^### (.+)\n", section("raftctl.1", "Commands"), flags=re.MULTILINE)
    groups = [(title.lower(), list(command_entries(body))) for title, body in zip(parts[::2], parts[1::2])]
    assert groups == list(expected.items())


@pytest.mark.parametrize("name", list(VISIBLE_COMMANDS))
def test_command_options_and_arguments_are_documented(name):
    entry = command_entries(section("raftctl.1", "Commands"))[name]
    options = set()
    for flags, settings in VISIBLE_COMMANDS[name].arguments:
        if flags[0].startswith("-"):
            options.update(flags)
        elif not all(re.search(rf"`[\w ]*\b{choice}\b", entry) for choice in settings.get("choices", [None])):
            assert re.search(rf"\b{flags[0].upper()}\b", entry)
    assert options_in(entry) == options


def test_help_and_the_manual_promise_no_more_than_the_readme():
    for text in README, raftctl("--help").stdout.decode(), page("raftctl.1").splitlines()[0]:
        assert "on one host" in text and "exactly one host" not in text


def test_global_options_are_documented():
    assert {*CONFIG[0], *NODE[0], "-v", "--version"} <= options_in(section("raftctl.1", "Options"))


def test_history_events_are_documented():
    entry = command_entries(section("raftctl.1", "Commands"))["history"]
    documented = {name for term in terms(entry) if term[0] != "-" for name in term.split(", ")}
    assert documented == {event.value for event in HistoryEvent}


# --- raftctl.json(5)


def test_configuration_keys_are_documented():
    assert sorted(terms(section("raftctl.json.5", "Keys"))) == sorted(key.name for key in KEYS)


@pytest.mark.parametrize(
    "scope, marker",
    [
        (Scope.NODE, "only inside a node:"),
        (Scope.FILE, "only at the top level:"),
    ],
)
def test_key_scopes_are_documented(scope, marker):
    paragraph = paragraph_after(marker, section("raftctl.json.5", "Cluster files"))
    assert marked(paragraph) == {key.name for key in KEYS if key.scope is scope} - {"nodes"}


def test_reloadable_keys_are_documented():
    paragraph = paragraph_after("uses a reload for", section("raftctl.json.5", "Applying changes"))
    assert marked(paragraph) == set(reloading.AT_RELOAD.values())


def test_event_names_and_keys_are_documented():
    source = section("raftctl.json.5", "Events")
    assert terms(source) == ["run", "timeout", "retry", "required"]
    assert {*event_names.EVENTS, *event_names.LEGACY_NAMES} <= marked(source)


@pytest.mark.parametrize("title", ["Description", "Examples"])
def test_example_configurations_load(tmp_path, title):
    write_secret(tmp_path / "secret")
    assert example_configurations(title)
    for text in example_configurations(title):
        load_text(text, tmp_path)


def test_nodes_of_example_cluster_file_also_load_alone(tmp_path):
    text = example_configurations()[-1]
    for node, node_object in zip(load_text(text, tmp_path).nodes, json.loads(text)["nodes"]):
        alone = load_text(json.dumps(node_object), tmp_path).nodes[0]
        for field in ("address", "command_port", "cluster_nodes", "data_dir", "log_file"):
            assert getattr(alone, field) == getattr(node, field)


# --- raftctl-protocol(7) and raftctl-hooks(7)


def test_actions_are_documented():
    source = section("raftctl-protocol.7", "Supported actions")
    assert sorted(re.findall(r"^- `(\w+)`\\$", source, re.MULTILINE)) == sorted(ACTIONS)


@pytest.mark.parametrize(
    "name, title",
    [
        ("raftctl-protocol.7", "Permissions"),
        ("raftctl-security.7", "An unauthenticated host"),
    ],
)
def test_public_actions_are_documented(name, title):
    public = {action for action in ACTIONS if has_trait(action, Trait.PUBLIC)}
    assert marked(section(name, title)) & set(ACTIONS) == public


def test_error_codes_are_documented_with_their_exit_statuses():
    source = section("raftctl-protocol.7", "Error codes")
    documented = {code: status for code, status, _ in table_rows(source)}
    assert documented == {name: str(status) for name, (status, _) in ERROR_CODES.items()}


def test_reason_codes_are_documented():
    assert marked(section("raftctl-protocol.7", "Reason codes")) == {reason.value for reason in Reason}


def test_documented_problem_codes_exist():
    documented = marked(section("raftctl-protocol.7", "Problem codes")) - {
        "doctor",
        "raftctl/observe/problems.py",
    }
    assert documented <= set(map(codec.encode, ProblemCode))


def test_critical_problem_codes_are_documented():
    listed = "".join(re.findall(r"^  .*\n", section("raftctl-protocol.7", "Problem codes"), re.MULTILINE))
    critical = {codec.encode(code) for code in ProblemCode if code.severity is Severity.CRITICAL}
    assert marked(listed) == critical


def test_protocol_limits_are_documented():
    text = " ".join(page("raftctl-protocol.7").split())
    assert f"at most {protocol.LINE_LIMIT >> 20} MiB, or {protocol.PUBLIC_LINE_LIMIT} bytes" in text
    assert f"from 1 to {protocol.MAX_TIMEOUT_MS} (default {protocol.DEFAULT_TIMEOUT_MS})" in text


def test_hook_events_variables_and_fields_are_documented():
    assert tuple(terms(section("raftctl-hooks.7", "Events"))) == event_names.EVENTS
    source = section("raftctl-hooks.7", "Environment")
    rows = table_rows(source)
    hook_input = environment.hook_input("leader", "tcp://h1:8089", None, Facts())
    assert [variable for variable, _, _ in rows] == list(environment.hook_environment({}, hook_input))
    assert [field for _, field, _ in rows] == list(codec.encode(hook_input))


# --- README.md


def test_readme_is_short_enough_to_finish():
    assert count_words(README) <= MAX_README_WORDS, "caveats and details belong in the manual"


def test_readme_mentions_only_existing_commands_and_options():
    code = re.sub("#.*", "", "\n".join(re.findall(r"`+([^`]+)`+", README)))
    commands = set(re.findall(r"(?<!mail -s )\braftctl(?:\.py)? ([a-z][a-z-]+)", code))
    assert "transfer" in commands and commands <= set(VISIBLE_COMMANDS)
    known = {
        flag for command in VISIBLE_COMMANDS.values() for flags, _ in command.arguments for flag in flags
    }
    assert set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", README)) <= known | {"--config", "--node"}


@pytest.mark.parametrize("topic", sorted(set(re.findall(r"raftctl(?:\.py)? help (\w+)", README))))
def test_help_finds_the_topics_that_the_readme_names(topic):
    assert raftctl("help", topic).returncode == 0


def test_readme_configuration_loads(tmp_path):
    write_secret(tmp_path / "secret")
    config = json.loads(Section("Install").block("json"))
    load_text(json.dumps(config), tmp_path)
    for title in "Replicate a database", "Run a service":
        config.update(json.loads("{" + Section(title).block("json") + "}"))
        load_text(json.dumps(config), tmp_path)


def test_tutorial_configuration_loads(tmp_path):
    write_secret(tmp_path / "secret")
    config = json.loads(Section("Set up the database", TUTORIAL).block("json"))
    config.update(json.loads("{" + Section("Add the application", TUTORIAL).block("json") + "}"))
    load_text(json.dumps(config), tmp_path)


def test_readme_refers_only_to_existing_files():
    for path in re.findall(r"(?:\]\(|`man )([^)#`]+)", README):
        assert (TOP / path).is_file(), path


# --- formatting


def test_the_manual_keeps_to_its_budget():
    words = sum(count_words(page(name)) for name in PAGES)
    assert words <= MAX_MANUAL_WORDS, "cut repetition, and what a message already says"


@pytest.mark.parametrize("name", ["README.md", *(f"man/{name}.md" for name in PAGES)])
def test_lines_are_not_too_long(name):
    lines = (TOP / name).read_text(encoding="utf-8").splitlines()
    assert [number for number, text in enumerate(lines, 1) if len(text) > MAX_LINE_LENGTH] == []


def test_the_state_diagram_shows_exactly_the_transitions_of_the_controller():
    guide = (TOP / "raftctl" / "README.md").read_text(encoding="utf-8")
    drawn = {}
    state = None
    for source, trigger, target in re.findall(r"^(\w*) +--(\w+)-+> (\w+)", guide, re.MULTILINE):
        state = State[source] if source else state
        drawn[state, Trigger(trigger)] = State[target]
    assert drawn == TRANSITIONS


def test_the_manual_lists_the_packages_that_the_lab_tests():
    command = [sys.executable, str(TOP / "tests/lab/services"), "--list"]
    tested = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True).stdout
    source = section("raftctl-services.7", "Tested packages and their units")
    listed = table_rows(source)
    assert listed and listed == [tuple(line.split()) for line in tested.splitlines()]


def test_every_cron_example_finds_the_programs_in_usr_local():
    jobs = cron_jobs()
    assert jobs and [command for settings, command in jobs if "PATH=/usr/local/bin:" not in settings] == []


def test_every_lab_program_is_listed_for_the_release_checklist():
    guide = (TOP / "tests" / "README.md").read_text(encoding="utf-8")
    section = guide.partition("\n## Lab\n")[2].partition("\n## ")[0]
    first_column = " ".join(re.findall(r"^\|([^|]+)", section, re.MULTILINE))
    programs = {path.name for path in (TOP / "tests" / "lab").iterdir() if path.is_file() and not path.suffix}
    programs.remove("lab")  # manages the hosts, and tests nothing
    assert programs <= set(re.findall(r"`([\w-]+)", first_column))


@pytest.mark.parametrize("name", VISIBLE_COMMANDS)
def test_no_example_in_help_names_a_file_that_another_user_can_create(name):
    assert [example for example in VISIBLE_COMMANDS[name].examples if "/tmp/" in example] == []


@pytest.mark.parametrize("name", ["README.md", *(f"man/{name}.md" for name in PAGES)])
def test_curl_reports_its_errors_in_every_example(name):
    options = re.findall(r"curl -(\w+)", (TOP / name).read_text(encoding="utf-8"))
    assert [each for each in options if "s" in each and "S" not in each] == []
