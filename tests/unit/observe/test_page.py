"""The overview page: its content, valid HTML, and its layout on different screens."""

from __future__ import annotations

import html
import json
import re
import shutil
import subprocess
from html.parser import HTMLParser

import pytest
from support.samples.page_scenes import EVIL, NOW_S, SCENES, overview, row

from raftctl.observe import page as overview_page
from raftctl.observe.page import CAUSE_LIMIT, render, render_failure

VOID = ("meta", "br", "hr", "img", "link", "input")
TAGS = {
    "html",
    "head",
    "meta",
    "title",
    "style",
    "body",
    "header",
    "section",
    "footer",
    "div",
    "h1",
    "h2",
    "p",
    "ul",
    "ol",
    "li",
    "span",
    "b",
    "small",
    "time",
    "svg",
    "path",
    "rect",
}
BROWSER_LIMIT_S = 120


class Reader(HTMLParser):
    """Collects a page's elements and the text per tag. Fails if tags are not properly nested."""

    def __init__(self, page):
        super().__init__()
        self.open = []
        self.elements = []
        self.texts = {}
        self.feed(page.decode("utf-8"))
        self.close()
        assert self.open == []

    def handle_starttag(self, tag, attributes):
        self.elements.append((tag, dict(attributes)))
        if tag not in VOID:
            self.open.append(tag)
            self.texts.setdefault(tag, []).append("")

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        for tag in set(self.open):
            self.texts[tag][-1] += data

    @property
    def body(self):
        return self.texts["body"][0]


def read(scene):
    return Reader(render(SCENES[scene]))


@pytest.mark.parametrize("scene", list(SCENES))
def test_page_is_self_contained_and_refreshes(scene):
    page = render(SCENES[scene])
    found = Reader(page)
    assert page.startswith(b'<!DOCTYPE html>\n<html lang="en">')
    assert {tag for tag, _ in found.elements} <= TAGS
    attributes = {name for _, values in found.elements for name in values}
    assert not attributes & {"src", "href", "style", "action"}
    assert not any(name.startswith("on") for name in attributes)
    assert "url(" not in overview_page.STYLE and "@import" not in overview_page.STYLE
    assert ("meta", {"http-equiv": "refresh", "content": "10"}) in found.elements
    assert len(found.texts["h1"]) == len(found.texts["title"]) == 1


def test_all_text_is_escaped():
    page = render(SCENES["evil"]).decode("utf-8")
    escaped = EVIL.replace("\0", "\ufffd").replace("\u202e", "\ufffd")
    assert "<script" not in page and "\0" not in page
    # Title, headline, command (twice), problem, hint, member, its problem, change, cause and footer.
    assert html.unescape(page).count(escaped) == 11


@pytest.mark.parametrize(
    "scene, title",
    [
        ("calm", "h2 leads, 3 of 3 voters, no problems"),
        ("problem", "h2 leads, 2 of 3 voters, 1 problem"),
        ("no-leader", "no leader, 1 of 3 voters, 3 problems"),
        ("outside", "h1 is not in a cluster yet"),
        ("long-names", "reporting-database-primary-02 leads, 2 of 3 voters, 1 problem"),
        ("takeover", "h1 is elected but not promoted, 2 of 3 voters, 1 problem"),
        ("interim", "h1 is elected but not promoted, 1 of 1 voters"),
        ("outage", "10.0.0.50 and nginx.service are down; h2 leads, 3 of 3 voters, 1 problem"),
    ],
)
def test_title_summarizes_the_cluster(scene, title):
    assert read(scene).texts["title"] == [title]


def test_problems_and_hints_come_before_the_members():
    body = read("problem").body
    phrases = ["1 problem", "h2 leads", "h3: connection refused", "Hint: check that raftctl", "Members"]
    assert [body.index(phrase) for phrase in phrases] == sorted(body.index(phrase) for phrase in phrases)
    assert "no problems" in read("calm").body


def test_outage_is_the_headline_and_the_leader_follows_it():
    found = read("outage")
    assert found.texts["h1"] == ["10.0.0.50 and nginx.service are down"]
    assert ("h1", {"class": "error long"}) in found.elements
    assert found.texts["p"][:2] == ["1 problem", "h2 leads"]
    assert read("calm").body.count("h2 leads") == 1


def test_p2_interim_leader_is_not_shown_as_the_leader():
    body = read("interim").body
    assert "h1elected but not promoted" in body
    assert not any(phrases in body for phrases in ("leads", "no problems", "resources"))


def test_pause_is_shown_with_the_host_that_keeps_the_resources():
    body = read("paused").body
    phrases = [
        "1 problem",
        "h2 leads",
        "for 9 h",
        "paused since 2026-06-20 23:50:00 UTC, resources stay on h2",
        "the cluster is paused by root@h1",
        "Members",
    ]
    assert sorted(phrases, key=body.index) == phrases


def test_member_roles_are_shown_as_text_not_only_color():
    body = read("seven-hosts").body
    for phrases in (
        "h4leader",
        "h3follower",
        "h2follower, drained or unhealthy",
        "h7learner",
        "h9former member",
    ):
        assert phrases in body
    assert "h1waiting for a leader" in read("no-leader").body


def bars(scene, host):
    """Return the bars of `host` as (class, left, width), in percent of the timeline."""
    address = f"tcp://{host}:8089"
    position = [item.address for item in scene.status.members].index(address)
    lane = re.findall(r'<svg class="lane".*?</svg>', render(scene).decode())[position]
    return [
        (kind, float(left), float(width))
        for kind, left, width in re.findall(r'class="(\w+)" x="([\d.]+)%" width="([\d.]+)%"', lane)
    ]


def test_tenure_is_drawn_as_a_bar():
    scene = overview(
        [row("h1"), row("h2", True)], [("h1", 48, 12, ""), ("h2", 12, 6, ""), ("h2", 6, None, "")]
    )
    assert bars(scene, "h1") == [("led", 0, 50)]
    assert bars(scene, "h2") == [("led", 50, 25), ("led", 75, 25)]
    assert "24 h ago (00:00:00 UTC)now" in Reader(render(scene)).body


def test_timeline_spans_a_history_shorter_than_a_day():
    scene = overview([row("h1"), row("h2", True)], [("h1", 4 / 60, 1 / 60, ""), ("h2", 1 / 60, None, "")])
    assert bars(scene, "h1") == [("led", 0, 75)]
    assert bars(scene, "h2") == [("led", 75, 25)]
    assert "4 min ago (23:56:00 UTC)now" in Reader(render(scene)).body


@pytest.mark.parametrize("hours_ago", [0, -1])
def test_history_that_starts_now_or_in_the_future_is_drawn_at_the_end(hours_ago):
    assert bars(overview([row("h1", True)], [("h1", hours_ago, None, "")]), "h1") == [("led", 99.6, 0.4)]


def test_very_short_tenure_is_visible_and_within_the_timeline():
    assert bars(SCENES["takeover"], "h1") == [("led", 99.6, 0.4)]


def test_downtime_of_this_node_is_drawn_as_uncertain():
    scene = overview([row("h1"), row("h2", True)], [("h1", 12, 6, ""), ("h2", 6, None, "")])
    first, last = scene.leaderships
    scene = scene._replace(leaderships=(first._replace(seen_until_s=NOW_S - 9 * 3600), last))
    assert bars(scene, "h1") == [("led", 0, 25), ("unseen", 25, 25)]
    assert "because h1 was down" in Reader(render(scene)).body


def test_long_causes_and_old_changes_are_truncated():
    assert max(map(len, read("long-names").texts["ol"][0].split("…"))) < 3 * CAUSE_LIMIT
    changes = read("flapping").texts["ol"][0]
    assert changes.count("→") == 6 and changes.startswith("23:54:00h2 → h3")
    assert "raftctl history" in read("flapping").body


def test_leader_that_succeeds_itself_was_reelected():
    page = render(overview([row("h1", True)], [("h1", 2, 1, ""), ("h1", 1, None, "")])).decode()
    assert "h1 reelected" in page and "→" not in page


def test_page_shows_running_resources_or_why_promotion_is_blocked():
    assert "resources: /opt/reports/serve running on h1 since 2026-06-20 22" in read("one-host").body
    assert "not promoted: waiting for h2 to stop its resources" in read("takeover").body
    assert "resources:" not in read("no-leader").body and "resources:" not in read("problem").body


def test_follower_shows_the_resources_and_tenure_reported_by_the_leader():
    at = "2026-06-20T22:00:00.000Z"
    report = {
        "state": "LEADER",
        "term": 9,
        "commitIndex": 1,
        "lastApplied": 1,
        "stateMs": 2 * 3600_000,
        "reason": "",
        "leadCommands": [{"command": "/opt/reports/serve", "state": "running", "since": at}],
        "vips": [{"address": "10.0.0.50", "since": at}, {"address": "fd00::50", "since": at}],
    }
    # This node was started 10 minutes ago.
    led = [("h2", 0.17, None, "")]
    body = Reader(render(overview([row("h1"), row("h2", True, report=report)], led))).body
    assert (
        "for 2 h" in body
        and "resources: /opt/reports/serve running on h2 since 2026-06-20 22:00:00 UTC" in body
    )
    assert "VIP: 10.0.0.50, fd00::50 on h2 since 2026-06-20 22:00:00 UTC" in body
    elected = {**report, "state": "CANDIDATE", "leadCommands": [], "reason": "waiting for h3"}
    body = Reader(render(overview([row("h1"), row("h2", True, report=elected)], led))).body
    assert "for 10 min" in body and "not promoted: waiting for h3" in body


def test_common_domain_is_stripped_from_names_but_not_from_addresses():
    for names, headline in (
        (("a.x.org", "b.x.org"), "a leads"),
        (("a.x.org", "b.y.org"), "a.x.org leads"),
        (("10.0.0.1", "11.0.0.1"), "10.0.0.1 leads"),
    ):
        scene = overview([row(names[0], True), row(names[1])], [])
        assert Reader(render(scene)).texts["h1"] == [headline]


def test_failure_page_is_html_and_refreshes():
    found = Reader(render_failure("h1", "the node was too busy", NOW_S))
    assert found.texts["title"] == ["h1 is not responding"] and "the node was too busy" in found.body
    assert ("meta", {"http-equiv": "refresh", "content": "10"}) in found.elements


# Loads each scene in a frame of each width, and reports the resulting page width and font size.
_FRAMES = """<!DOCTYPE html><title>frames</title><body><script>
const pages = %s, widths = [360, 1280, 1920], found = [];
for (const [scene, page] of Object.entries(pages)) for (const width of widths) {
  const frame = document.createElement("iframe");
  frame.style = `border: 0; width: ${width}px; height: 1000px`;
  frame.srcdoc = page;
  frame.onload = () => {
    const top = frame.contentDocument.documentElement, fontSize = getComputedStyle(top).fontSize;
    found.push([scene, width, top.scrollWidth, parseFloat(fontSize)]);
    if (found.length == Object.keys(pages).length * widths.length)
      document.body.textContent = JSON.stringify(found);
  };
  document.body.append(frame);
}
</script>"""


def run_in_browser(tmp_path, template, pages, *options):
    """Load `template` with `pages` in Chromium, and return the JSON that its script leaves in the body."""
    browser = shutil.which("chromium")
    if not browser:
        pytest.skip("needs chromium: apt-get install chromium")
    frames = tmp_path / "frames.html"
    frames.write_text(template % json.dumps(pages).replace("</", "<\\/"), encoding="utf-8")
    done = subprocess.run(
        # The sandbox is unavailable to root and in containers, and the pages are trusted.
        [
            browser,
            "--headless",
            "--disable-gpu",
            "--no-sandbox",
            f"--user-data-dir={tmp_path / 'profile'}",
            "--virtual-time-budget=5000",
            *options,
            "--dump-dom",
            frames.as_uri(),
        ],
        capture_output=True,
        text=True,
        timeout=BROWSER_LIMIT_S,
        check=True,
    )
    return json.loads(re.search(r"<body>(\[\[.*\]\])</body>", done.stdout).group(1))


@pytest.mark.slow
def test_pages_fit_phone_desktop_and_wall_screens_in_a_browser(tmp_path):
    pages = {name: render(scene).decode("utf-8") for name, scene in SCENES.items()}
    found = run_in_browser(tmp_path, _FRAMES, pages)
    assert len(found) == 3 * len(SCENES)
    assert [item for item in found if item[2] > item[1]] == [], "wider than its screen"
    assert {item[1]: round(item[3]) for item in found} == {360: 16, 1280: 18, 1920: 28}


# Sets the clock of each page's animations to several ages, and reports what the page then looks like.
_AGES = """<!DOCTYPE html><title>ages</title><body><script>
const pages = %s, ages = [0, 24, 26, 86400], found = [];
for (const page of pages) {
  const frame = document.createElement("iframe");
  frame.srcdoc = page;
  frame.onload = () => {
    const body = frame.contentDocument.body, animations = frame.contentDocument.getAnimations();
    for (const age of ages) {
      for (const animation of animations) animation.currentTime = 1000 * age;
      const notice = getComputedStyle(body, "::before");
      const isGray = [...body.children].map(child => getComputedStyle(child).filter == "grayscale(1)");
      const hasNotice = notice.visibility == "visible" && notice.content.includes("out of date");
      found.push([age, hasNotice, ...new Set(isGray)]);
    }
    if (found.length == pages.length * ages.length) document.body.textContent = JSON.stringify(found);
  };
  document.body.append(frame);
}
</script>"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [(), ("--force-prefers-reduced-motion",)], ids=["default", "reduced motion"]
)
def test_page_that_is_not_reloaded_turns_gray_and_shows_a_notice_in_a_browser(tmp_path, options):
    pages = [render(SCENES["calm"]).decode(), render_failure("h1", "the node was too busy", NOW_S).decode()]
    expected = [[0, False, False], [24, False, False], [26, True, True], [86400, True, True]]
    assert run_in_browser(tmp_path, _AGES, pages, *options) == expected * len(pages)
