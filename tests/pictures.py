"""Makes the README's pictures in man/images/ from real runs. See "Release checklist" in tests/README.md."""

import argparse
import json
import math
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from html import escape
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(TOP))

from support.live.cluster import WAIT_TIMEOUT_S, Cluster, raftctl, wait_for
from support.live.namespaces import SUBNET, Network, unavailable_reason

from raftctl.observe.report import PROOF_S

IMAGES = TOP / "man" / "images"

# The chart's layout, in pixels.
WIDTH = 760
MARGIN = 20
BARS_LEFT = 110
BARS_WIDTH = 570
ROW_HEIGHT = 28
COLORS = {"raftctl": "#6cb0f5", "keepalived": "#c4cad1", "Pacemaker": "#c4cad1"}
# The groups of bars: (resource, is_tuned) → heading.
HEADINGS = {
    ("VIP", False): "A VIP alone, with default timeouts",
    ("VIP", True): "A VIP alone, with tuned timeouts",
    ("nginx", False): "A VIP and nginx, with default timeouts",
    ("nginx", True): "A VIP and nginx, with an election or token timeout of 1 s",
}

HTTP_PORT = 9080
WINDOW_SIZE = "1100,560"
# How long each host leads, so that the page counts its run.
TENURE_S = PROOF_S + 4


def label(x, y, text, style=""):
    return f'<text x="{x:.0f}" y="{y + 5}" style="{style}">{escape(text)}</text>'


def draw_bar(cluster, y, pixels_per_s):
    median_s = statistics.median(cluster["times_s"])
    dots = [BARS_LEFT + time_s * pixels_per_s for time_s in cluster["times_s"]]
    return [
        label(MARGIN, y, cluster["program"]),
        f'<rect x="{BARS_LEFT}" y="{y - 10}" width="{median_s * pixels_per_s:.1f}" height="20" '
        f'fill="{COLORS[cluster["program"]]}"/>',
        *(f'<circle cx="{x:.1f}" cy="{y}" r="2.5" opacity="0.6"/>' for x in dots),
        label(max(dots) + 10, y, f"{median_s:.{2 if median_s < 1 else 1}f} s"),
    ]


def draw_chart(clusters):
    """Return an SVG bar chart of the rows that the lab programs `timing` and `pacemaker` write."""
    limit_s = math.ceil(max(max(cluster["times_s"]) for cluster in clusters))
    pixels_per_s = BARS_WIDTH / limit_s
    y = 2 * ROW_HEIGHT
    shapes = [
        label(MARGIN, ROW_HEIGHT, "Failover time after a power loss", "font-size:18px;font-weight:bold"),
        label(MARGIN, y, "Bars show the median, and dots each trial. Shorter is better."),
    ]
    for group, heading in HEADINGS.items():
        y += ROW_HEIGHT + 8
        shapes.append(label(MARGIN, y, heading, "font-weight:bold"))
        for cluster in clusters:
            if (cluster["resource"], cluster["is_tuned"]) == group:
                y += ROW_HEIGHT
                shapes += draw_bar(cluster, y, pixels_per_s)
    y += MARGIN
    shapes.append(f'<path d="M{BARS_LEFT} {y}h{BARS_WIDTH}" stroke="gray"/>')
    for second in range(limit_s + 1):
        x = BARS_LEFT + second * pixels_per_s
        shapes.append(f'<path d="M{x:.0f} {y}v5" stroke="gray"/>')
        shapes.append(label(x, y + 16, f"{second} s", "text-anchor:middle"))
    height = y + 2 * MARGIN
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="14" fill="#1f2328">',
        # Opaque, because an image cannot tell the color of the page around it.
        '<rect width="100%" height="100%" rx="6" fill="white"/>',
        *shapes,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def make_chart(options):
    chart = draw_chart([*json.load(options.timing), *json.load(options.pacemaker)])
    (IMAGES / "failover-times.svg").write_text(chart, encoding="utf-8")


def take_screenshot(url, directory):
    command = [
        "chromium",
        "--headless",
        "--disable-gpu",
        "--no-sandbox",  # unavailable to root
        "--no-proxy-server",
        "--hide-scrollbars",
        f"--user-data-dir={directory}/profile",
        f"--window-size={WINDOW_SIZE}",
        f"--screenshot={directory}/page.png",
        url,
    ]
    subprocess.run(command, timeout=WAIT_TIMEOUT_S, check=True)
    shutil.copyfile(f"{directory}/page.png", IMAGES / "status-page.png")


def make_status_page(_options):
    """Capture the page of a three-host cluster with a VIP, after a crash and a switchover."""
    reason = unavailable_reason() if shutil.which("chromium") else "chromium is not installed"
    if reason:
        sys.exit(f"cannot capture the status page: {reason}")
    with tempfile.TemporaryDirectory() as directory, Network(3) as network:
        secret = f"{directory}/secret"
        raftctl("keygen", secret).check_returncode()
        settings = {"vip": f"{SUBNET}50", "http": f"0.0.0.0:{HTTP_PORT}", "secretFile": secret}
        with Cluster(directory, 3, network, insecure=False, **settings) as cluster:
            for number, host in enumerate(cluster.hosts, 1):
                host.settings["name"] = f"h{number}"
                host.write_config()
            first = cluster.start().leader()
            time.sleep(TENURE_S)
            first.kill_node()
            second = cluster.leader()
            time.sleep(TENURE_S)
            third = next(host for host in cluster.hosts if host not in (first, second))
            second.raftctl("transfer", third.address).check_returncode()
            time.sleep(TENURE_S)
            wait_for(lambda: not cluster.leader().problem_codes(), "the cluster has no problems")
            take_screenshot(f"http://{settings['vip']}:{HTTP_PORT}/", directory)


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    pictures = parser.add_subparsers(dest="picture", required=True)
    chart = pictures.add_parser("chart", help="draw the failover times")
    for program in ("timing", "pacemaker"):
        chart.add_argument(program, type=argparse.FileType(), help=f"written by tests/lab/{program} --json")
    chart.set_defaults(make=make_chart)
    status = pictures.add_parser("status", help="capture the status page; needs root and chromium")
    status.set_defaults(make=make_status_page)
    options = parser.parse_args()
    options.make(options)


if __name__ == "__main__":
    main()
