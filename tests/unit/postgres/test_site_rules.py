"""A site's postgresql.conf and pg_hba.conf, as text."""

import pytest

from raftctl.postgres import site_rules
from raftctl.postgres.layout import HOST_CONF, SITE_CONF
from raftctl.util.errors import UsageError

NAMES = "postgresql.conf", "hosts/h1/postgresql.conf", "pg_hba.conf", "hosts/h1/pg_hba.conf"
REPLICATION = "host replication,postgres raftctl samenet scram-sha-256  # raftctl replication\n"
ADMIN = "local   all   postgres   peer\n"
OTHERS = "local all all peer\n"
DEBIAN = f"{REPLICATION}# note\n{ADMIN}{OTHERS}"


def texts(settings="", own_settings="", rules="", own_rules=""):
    return site_rules.SiteTexts(*map(site_rules.clean, NAMES, (settings, own_settings, rules, own_rules)))


def rules_of(hba):
    return [line for line in hba.splitlines(keepends=True) if line.strip() and not line.startswith("#")]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_file_from_any_editor_keeps_its_lines(end):
    assert texts(end.join(["\ufeff", "# é", "jit = off"])).settings.text == "\n# é\njit = off\n"


@pytest.mark.parametrize(
    "name, content, complaint",
    [
        (NAMES[0], "#port = 1\ndata_directory = '/var/lib/postgresql/15/main'", "line 2: .* data_directory"),
        (NAMES[0], "include_dir = 'conf.d'", "line 1: .* include_dir"),
        (NAMES[1], " Primary_Conninfo 'host=h2'", "line 1: .* primary_conninfo"),
        (NAMES[0], "recovery_target_action = promote", "line 1: .* recovery_target_action"),
        (NAMES[1], "\nmax_connections = 50", "line 2: all servers need the same max_connections"),
        (NAMES[2], "host".encode("utf-16-le").decode(), "UTF-16"),
    ],
)
def test_what_would_break_replication_is_refused_with_its_place(name, content, complaint):
    with pytest.raises(UsageError, match=f"^{name}.*{complaint}"):
        site_rules.clean(name, content)


def test_the_sites_rules_follow_only_those_that_raftctl_logs_in_with():
    hba, own = site_rules.insert_rules(DEBIAN, texts(rules="shared\n", own_rules="# one\nown\n"))
    assert rules_of(hba) == [REPLICATION, ADMIN, "own\n", "shared\n", OTHERS]
    assert [hba.splitlines()[number - 1] for number in own] == ["# one", "own"]


def test_no_rule_of_the_site_can_lock_out_the_agent():
    hba, _ = site_rules.insert_rules(REPLICATION + OTHERS, texts(rules="local all all reject"))
    assert rules_of(hba) == [REPLICATION, "local all postgres peer\n", "local all all reject\n", OTHERS]


@pytest.mark.parametrize("own", [DEBIAN, OTHERS, "local all all peer", ""])
def test_the_sites_rules_are_replaced_and_removed_without_a_trace(own):
    first, _ = site_rules.insert_rules(own, texts(rules="first"))
    assert site_rules.insert_rules(first, texts(rules="second")) == site_rules.insert_rules(
        own, texts(rules="second")
    )
    assert site_rules.insert_rules(first, texts()) == (own, range(0))


def test_a_copy_of_the_installed_rules_can_be_the_sites_file():
    installed, _ = site_rules.insert_rules(DEBIAN, texts(rules="shop"))
    copy = texts(rules=installed)
    assert copy.rules.text.count("\n") == installed.count("\n")
    hba, _ = site_rules.insert_rules(installed, copy)
    assert hba.count(REPLICATION) == 1
    assert site_rules.insert_rules(hba, copy)[0] == hba
    assert site_rules.insert_rules(hba, texts())[0] == DEBIAN


def test_only_a_file_with_content_is_installed_and_its_lines_stay_in_place():
    assert site_rules.render_settings(texts(" \n"), range(0)) == ("", "")
    shared, own = site_rules.render_settings(texts("\njit = off"), range(4, 6))
    assert shared.startswith("\njit = off\n#") and own.startswith("raftctl.host_rules = '[4,6)'\n")


@pytest.mark.parametrize(
    "output, expected",
    [
        (
            f'LOG:  syntax error in file "/t/conf.d/{HOST_CONF}" line 1, near token "c"\n'
            'FATAL:  configuration file "/t/postgresql.conf" contains errors',
            'hosts/h1/postgresql.conf, line 1: syntax error, near token "c"',
        ),
        (
            f'LOG:  unrecognized configuration parameter "x" in file "/t/conf.d/{SITE_CONF}" line 2\n'
            "FATAL:  configuration file contains errors",
            'postgresql.conf, line 2: unrecognized configuration parameter "x"',
        ),
        (
            'LOG:  invalid value for parameter "jit": "x"\nFATAL:  configuration file contains errors',
            'hosts/h1/postgresql.conf, line 1: invalid value for parameter "jit": "x"',
        ),
        (
            'LOG:  redirecting\nFATAL:  could not access file "lib": No such file',
            'postgresql.conf, line 2: could not access file "lib": No such file',
        ),
        (
            'LOG:  starting PostgreSQL\nLOG:  bad\nCONTEXT:  line 6 of configuration file "/t/pg_hba.conf"\n'
            "FATAL:  could not load /t/pg_hba.conf",
            "pg_hba.conf, line 1: bad",
        ),
        (
            'LOG:  bad\nCONTEXT:  line 1 of configuration file "/t/pg_hba.conf"\n'
            "FATAL:  could not load pg_hba.conf",
            "the cluster's own pg_hba.conf, line 1: bad",
        ),
        ("Killed\nmore", "PostgreSQL would not start: Killed"),
    ],
)
def test_a_complaint_gets_the_line_that_it_is_about(output, expected):
    site = texts("jit = on\nshared_preload_libraries = lib", "jit = x", "shared", "own")
    assert site_rules.explain(output, site, site_rules.insert_rules(DEBIAN, site)[0]) == expected
