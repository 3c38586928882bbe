"""The overview page at `/`: the leader, problems, members and a leadership timeline of up to 24 hours.

It has no scripts or external resources; the browser reloads it every `REFRESH_S`. ElementTree escapes all
text. Color is never the only cue, and the font scales with the screen to suit a wall display.
"""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Sequence
from typing import NamedTuple
from xml.etree.ElementTree import Element, SubElement, tostring

from raftctl.observe import databases, summary
from raftctl.observe.leaderships import Tenure
from raftctl.observe.problems import ProblemReport
from raftctl.observe.report import MemberRow, StatusReply
from raftctl.raft.ineligibility import IneligibleReason
from raftctl.util import node_states
from raftctl.util.addresses import packed
from raftctl.util.quantities import render_age

REFRESH_S = 10
DAY_S = 86_400
CHANGES_LIMIT = 6
# In characters. A longer cause is truncated, and a longer headline gets a smaller font.
CAUSE_LIMIT = 120
SHORT_HEADLINE = 16
# The minimum width of a bar in percent, so that even the shortest leadership is visible.
_MIN_BAR_WIDTH = 0.4

# SVG paths on a 16 × 16 grid.
_ICONS = {
    "leader": "M8 1l2.1 4.5 4.9.6-3.6 3.4.9 4.9L8 12l-4.3 2.4.9-4.9L1 6.1l4.9-.6z",
    "ok": "M6.4 13.2L1.6 8.4l1.6-1.6 3.2 3.2 6.4-6.4 1.6 1.6z",
    "idle": "M3 7h10v2H3z",
    "error": "M8 1l7.5 13.5H.5zM7 6v4h2V6zm0 5.2V13h2v-1.8z",
}


class Overview(NamedTuple):
    """The page's data at the Unix time `at_s`. `leaderships` is ordered oldest first."""

    status: StatusReply
    leaderships: Sequence[Tenure]
    at_s: float

    @property
    def names(self) -> dict[str, str]:
        """The members' names by address, without the domain if all share it."""
        full = {row.address: row.name for row in self.status.members}
        parts = {address: name.partition(".") for address, name in full.items()}
        is_one_domain = len({domain for _, _, domain in parts.values()}) == 1
        if not is_one_domain or any(packed(name) for name in full.values()):
            return full
        return {address: host for address, (host, _, _) in parts.items()}

    @property
    def shortened(self) -> StatusReply:
        """`status` with the short names."""
        names = self.names
        return self.status._replace(
            members=tuple(row._replace(name=names[row.address]) for row in self.status.members)
        )

    @property
    def last_day(self) -> list[Tenure]:
        return [
            tenure
            for tenure in self.leaderships
            if tenure.ended_s is None or tenure.ended_s > self.at_s - DAY_S
        ]

    @property
    def span_s(self) -> float:
        """The length of the timeline: the known history, up to a day."""
        known_s = max((self.at_s - tenure.started_s for tenure in self.leaderships), default=DAY_S)
        return min(max(known_s, 1), DAY_S)  # the clock may have been set back

    def position(self, at_s: float) -> float:
        """Return the position of a time on the timeline, in percent from the left."""
        return min(max(100 * (1 - (self.at_s - at_s) / self.span_s), 0.0), 100.0)


def render(overview: Overview) -> bytes:
    """Return the whole page."""
    status = overview.shortened
    members = status.members
    problems = status.problems
    state = status.state
    outage = summary.outage(status)
    page, body = _new_page("; ".join(filter(None, (outage, summary.headline(status)))))
    _add_header(
        body,
        outage or summary.describe_leader(status),
        summary.verdict(status),
        "error" if problems else "ok",
        _facts(overview),
        is_error=bool(outage) or not summary.has_leader(status),
    )
    if problems:
        _add_problems(body, problems)
    columns = _add(body, "div", "columns") if members or overview.last_day else body
    if members:
        _add_members(columns, overview)
    if overview.last_day:
        _add_changes(columns, overview)
    return _finish(
        page, body, f"As seen by {state.name} at {_format_time(overview.at_s)} UTC. raftctl {state.version}"
    )


def render_failure(name: str, problem: str, at_s: float) -> bytes:
    """Return the page for a node that cannot report its status. The browser keeps reloading it."""
    headline = f"{name} is not responding"
    page, body = _new_page(headline)
    _add_header(body, headline, problem, "error", [], is_error=True)
    return _finish(page, body, f"{_format_time(at_s)} UTC")


def _add_header(
    body: Element, headline: str, verdict: str, icon: str, facts: list[str], *, is_error: bool
) -> None:
    header = _add(body, "header")
    if verdict:
        _add_with_icon(header, "p", f"verdict {icon}", icon, verdict)
    classes = ("error" if is_error else "", "long" if len(headline) > SHORT_HEADLINE else "")
    _add(header, "h1", " ".join(filter(None, classes)), headline)
    for fact in filter(None, facts):
        _add(header, "p", "facts", fact)


def _facts(overview: Overview) -> list[str]:
    """Return lines about the current leader and its resources."""
    status = overview.shortened
    tenure_s = _tenure_s(overview)
    tenure = f"for {render_age(max(int(tenure_s * 1000), 0))}" if tenure_s is not None else ""
    voters = f"{status.voters_reachable} of {status.voters} voters reachable, {status.voters_needed} needed"
    blocker = summary.why_no_takeover(status)
    return [
        summary.describe_leader(status) if summary.outage(status) else "",
        " · ".join(filter(None, (tenure, voters))) if status.voters else "",
        summary.paused(status) or "",
        f"not promoted: {blocker}" if blocker else "",
        *(f"VIP: {text}" for text in summary.vips(status.members)),
        *(f"resources: {text}" for text in summary.running_resources(status)),
        *(f"{label}: {text}" for label, text in summary.stopped_resources(status)),
    ]


def _tenure_s(overview: Overview) -> float | None:
    """Return how long the current leader has led, or how long there has been none; None if unknown."""
    leader = summary.find_leader(overview.status.members)
    if leader and leader.report and leader.report.state == node_states.LEADER and leader.report.state_ms:
        return leader.report.state_ms / 1000  # this node may have started later
    if not overview.leaderships:
        return None
    last = overview.leaderships[-1]
    since_s = last.started_s if last.leader == overview.status.state.leader else last.ended_s
    return overview.at_s - since_s if since_s else None


def _add_problems(body: Element, problems: Sequence[ProblemReport]) -> None:
    items = _add(body, "ul", "problems")
    for problem in problems:
        item = _add(items, "li")
        _add(item, "p", "message", problem.problem)
        if problem.hint:
            _add(item, "p", "", f"Hint: {problem.hint}")


# --- members and timeline


def _add_members(parent: Element, overview: Overview) -> None:
    section = _add(parent, "section", "members")
    rows = overview.status.members
    has_leader = any(row.is_leader for row in rows)
    _add(section, "h2", "", "Members and leadership timeline")
    if mode := databases.describe_mode(rows, overview.status.replication):
        _add(section, "p", "", f"Replication is {mode}.")
    items = _add(section, "ul")
    for row in rows:
        icon, label = _describe_member(row, has_leader=has_leader)
        database = f" · database: {databases.describe(row.database)}" if row.database else ""
        last_run = summary.describe_last_run(overview.status, row, overview.at_s)
        label += database + (last_run and f" · {last_run}")
        _add_member(items, overview, row.address, row.name, icon, label)
    members = [row.address for row in rows]
    for address in sorted({tenure.leader for tenure in overview.last_day if tenure.leader not in members}):
        _add_member(items, overview, address, overview.status.name(address), "idle", "former member")
    axis = _add(section, "p", "axis")
    age = render_age(int(overview.span_s * 1000))
    _add(axis, "span", "", f"{age} ago ({_format_time(overview.at_s - overview.span_s)} UTC)")
    _add(axis, "span", "", "now")
    if any(tenure.ended_s and tenure.seen_until_s < tenure.ended_s for tenure in overview.last_day):
        _add(section, "p", "legend", f"Dashed: uncertain, because {overview.status.state.name} was down")


def _add_member(items: Element, overview: Overview, address: str, name: str, icon: str, label: str) -> None:
    item = _add(items, "li", icon)
    short = overview.names.get(address, name)
    title = _add_with_icon(item, "p", "name", icon, short)
    if name != short:
        _add(title, "small", "domain", name[len(short) :])
    _add(item, "p", "label", label)
    tenures = [tenure for tenure in overview.last_day if tenure.leader == address]
    lane = SubElement(
        item,
        "svg",
        {
            "class": "lane",
            "role": "img",
            "aria-label": f"leader {summary.counted(len(tenures), 'time')} in the last 24 hours",
        },
    )
    for tenure in tenures:
        start = overview.position(tenure.started_s)
        end = overview.position(tenure.ended_s or overview.at_s)
        seen_until = overview.position(tenure.seen_until_s) if tenure.ended_s else end
        _add_bar(lane, "led", start, seen_until)
        if seen_until < end:
            _add_bar(lane, "unseen", seen_until, end)


def _add_bar(lane: Element, css_class: str, start: float, end: float) -> None:
    width = max(end - start, _MIN_BAR_WIDTH)
    SubElement(
        lane,
        "rect",
        {
            "class": css_class,
            "x": f"{min(start, 100 - width):.2f}%",
            "width": f"{width:.2f}%",
            "height": "100%",
        },
    )


def _describe_member(row: MemberRow, *, has_leader: bool) -> tuple[str, str]:
    """Return a member's icon and label."""
    if row.problem:
        return "error" if row.is_down else "idle", row.problem
    if row.disk_full:
        return "error", "disk full"
    if row.is_leader:
        return ("leader", "leader") if summary.has_taken_over(row) else ("idle", "elected but not promoted")
    if not row.is_voter:
        return "idle", "learner"
    label = "follower" if has_leader else "waiting for a leader"
    if databases.is_unfit(row):
        return "idle", f"{label}, cannot take over"
    if row.ineligible:
        prefix = "drained or " if row.ineligible is IneligibleReason.UNHEALTHY else ""
        return "idle", f"{label}, {prefix}{row.ineligible.value}"
    return "ok" if has_leader else "idle", label


def _add_changes(parent: Element, overview: Overview) -> None:
    section = _add(parent, "section", "changes")
    tenures = overview.last_day
    _add(section, "h2", "", "Leader changes (UTC)")
    items = _add(section, "ol")
    leaders = [overview.names.get(tenure.leader) or overview.status.name(tenure.leader) for tenure in tenures]
    latest = list(zip(tenures, ["", *leaders], leaders))[-CHANGES_LIMIT:]
    for tenure, former, leader in reversed(latest):
        item = _add(items, "li")
        time_format = "%H:%M:%S" if tenure.started_s > overview.at_s - DAY_S else "%Y-%m-%d"
        _add(item, "time", "", time.strftime(time_format, time.gmtime(tenure.started_s)))
        _add(item, "b", "", _describe_change(former, leader))
        is_long = len(tenure.cause) > CAUSE_LIMIT
        _add(item, "p", "", f"{tenure.cause[:CAUSE_LIMIT]}…" if is_long else tenure.cause)
    if len(tenures) > CHANGES_LIMIT:
        _add(section, "p", "legend", "For earlier changes, run: raftctl history")


def _describe_change(former: str, leader: str) -> str:
    if former == leader:
        return f"{leader} reelected"
    return f"{former} → {leader}" if former else leader


# --- HTML


def _new_page(title: str) -> tuple[Element, Element]:
    """Return a new page and its body."""
    page = Element("html", {"lang": "en"})
    head = _add(page, "head")
    SubElement(head, "meta", {"charset": "utf-8"})
    SubElement(head, "meta", {"name": "viewport", "content": "width=device-width, initial-scale=1"})
    # Without this tag the page flashes white at each reload in dark mode.
    SubElement(head, "meta", {"name": "color-scheme", "content": "light dark"})
    SubElement(head, "meta", {"http-equiv": "refresh", "content": str(REFRESH_S)})
    _add(head, "title", "", title)
    SubElement(head, "style").text = STYLE
    return page, _add(page, "body")


def _finish(page: Element, body: Element, footer: str) -> bytes:
    _add(body, "footer", "", footer)
    return f"<!DOCTYPE html>\n{tostring(page, 'unicode', method='html')}\n".encode()


def _add(parent: Element, tag: str, css_class: str = "", text: str = "") -> Element:
    """Append an element of the class `css_class`. Unprintable characters in `text` become U+FFFD."""
    element = SubElement(parent, tag, {"class": css_class} if css_class else {})
    element.text = "".join(char if char.isprintable() else "\ufffd" for char in text)
    return element


def _add_with_icon(parent: Element, tag: str, css_class: str, icon: str, text: str) -> Element:
    """Append an element with an icon before `text`; return the span that holds `text`."""
    element = _add(parent, tag, css_class)
    image = SubElement(element, "svg", {"class": "icon", "viewBox": "0 0 16 16", "aria-hidden": "true"})
    SubElement(image, "path", {"d": _ICONS[icon], "fill-rule": "evenodd"})
    return _add(element, "span", "", text)


def _format_time(at_s: float) -> str:
    return time.strftime("%H:%M:%S", time.gmtime(at_s))


# --- style

STYLE = """
:root { color-scheme: light dark; font-size: clamp(100%, .5rem + .8vw, 120%);
  --ink: #1d2126; --soft: #59626c; --paper: #f8f7f4; --line: #dcdcd8; --lead: #0b6b5c;
  --error: #a32618; --error-paper: #fbeae6; }
@media (prefers-color-scheme: dark) { :root {
  --ink: #eceef0; --soft: #a6aeb7; --paper: #14171a; --line: #30363c; --lead: #5fcdb8;
  --error: #ffa395; --error-paper: #38201c; } }
* { box-sizing: border-box; margin: 0; padding: 0; }
body { max-width: 84rem; margin: auto; padding: 1.5rem clamp(1rem, 3vw, 3rem); color: var(--ink);
  background: var(--paper); overflow-wrap: anywhere; font: 1rem/1.4 system-ui, "Segoe UI", Roboto,
  "Noto Sans", "DejaVu Sans", sans-serif; font-variant-numeric: tabular-nums; }
ul, ol { list-style: none; }
svg.icon { width: 1em; height: 1em; margin-right: .4em; vertical-align: -.1em; fill: currentColor; }
.verdict { font-size: 1.5rem; font-weight: 600; color: var(--lead); }
.verdict.error { color: var(--error); }
h1 { font-size: clamp(2.6rem, 11vw, 4.5rem); line-height: 1.1; letter-spacing: -.02em; }
h1.long { font-size: clamp(1.7rem, 6vw, 2.6rem); }
h2 { margin-bottom: .4rem; font-size: 1rem; font-weight: 600; color: var(--soft); }
h1.error { color: var(--error); }
.facts { margin-top: .3rem; font-size: 1.15rem; color: var(--soft); text-wrap: balance; }
.problems { margin-top: 1.2rem; padding: .2rem 1rem; background: var(--error-paper);
  border-left: .4rem solid var(--error); }
.problems li { padding: .6rem 0; font-size: 1.15rem; }
.problems li + li { border-top: 1px solid var(--line); }
.message { font-weight: 600; }
.columns { display: grid; gap: 1.8rem 3rem; margin-top: 1.8rem; }
.members li { display: flex; flex-wrap: wrap; gap: .2rem 1rem; align-items: baseline;
  padding: .35rem 0; }
.name { display: flex; align-items: baseline; font-size: 1.4rem; line-height: 1.2; }
.name svg { flex: none; align-self: flex-start; margin-top: .13em; }
.domain { font-size: 1rem; color: var(--soft); }
.label { margin-left: auto; color: var(--soft); }
.leader .name { color: var(--lead); }
.error .name, .error .label { color: var(--error); }
.lane { width: 100%; height: .8rem; border-bottom: 2px solid var(--line); }
.led { fill: var(--lead); }
.unseen { fill: none; stroke: var(--lead); stroke-width: 2; stroke-dasharray: 4 3; }
.axis { display: flex; justify-content: space-between; }
.axis, .legend, footer { font-size: .85rem; color: var(--soft); }
.changes li { padding: .5rem 0; border-top: 1px solid var(--line); }
.changes time { margin-right: .8rem; color: var(--soft); }
footer { margin-top: 1.8rem; }
/* A browser keeps showing the old page while a reload hangs. Each successful reload restarts the delay. */
body::before { content: "This page is out of date: its host is not responding."; visibility: hidden;
  position: fixed; inset: 0 0 auto; z-index: 1; padding: .8rem 1rem; text-align: center; font-size: 1.5rem;
  font-weight: 600; color: var(--paper); background: var(--error); animation: reveal 0s 25s forwards; }
body > * { animation: gray 0s 25s forwards; }
@keyframes reveal { to { visibility: visible; } }
@keyframes gray { to { filter: grayscale(1); opacity: .5; } }
@media (min-width: 1000px) { .columns { grid-template-columns: 3fr 2fr; } }
@media (min-width: 1600px) {
  :root { font-size: 1.45vw; }
  .facts { display: inline-block; margin-right: 2.5rem; }
  /* Fit seven members on a wall display. */
  .members li:nth-last-child(n+6), .members li:nth-last-child(n+6) ~ li { row-gap: 0; padding: .15rem 0; }
  .members li:nth-last-child(n+6) .lane, .members li:nth-last-child(n+6) ~ li .lane { height: .5rem; }
}
"""
# For a Content-Security-Policy that allows this style and nothing else.
STYLE_HASH = "sha256-" + base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
