"""What `deploy` prints of the hosts' messages."""

from raftctl.cli.deploy.transcript import Transcript


def test_a_host_says_a_line_once_in_each_pass(capfd):
    transcript = Transcript()
    for host, text in ("h1", "a note"), ("h2", "a note"), ("h1", "raftctl: a note"):
        transcript.say(host, text)
    transcript.begin_pass()
    transcript.say("h1", "a note", subject="the check")
    transcript.say("h1", "what is left of it", subject="the check")
    assert capfd.readouterr().out.splitlines() == ["h1: a note", "h2: a note", "h1: a note"]


def test_a_warning_is_shown_once_with_all_of_its_hosts(capfd):
    transcript = Transcript()
    for host in "h2", "h1", "h2":
        transcript.say(host, f"warning: {host}: shared")
        transcript.begin_pass()
    transcript.say("h3", "warning: its own")
    transcript.show_warnings()
    transcript.show_warnings()
    assert capfd.readouterr().out.splitlines() == ["h1, h2: warning: shared", "h3: warning: its own"]
