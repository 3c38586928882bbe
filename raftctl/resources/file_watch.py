"""Keeps the node supplied with a digest of each path in "same", which `status` compares between servers."""

from __future__ import annotations

import time

from raftctl.config.schema import NodeConfig
from raftctl.ipc import FileDigests
from raftctl.resources import file_digests
from raftctl.resources.context import NodeContext
from raftctl.util.event_loop import Timer
from raftctl.util.quantities import SECOND

POLL_NS = 10 * SECOND
# Reading takes at most one part in this many of a core's time, so a large tree is read less often.
_DUTY_CYCLE = 1000
STALL_NS = 30 * SECOND


class _Scan:
    """One reading of all paths. `run` is for a thread, and `path` says where it is."""

    def __init__(self, node: NodeConfig) -> None:
        self.node = node
        self.path = next(iter(file_digests.listed_paths(node)))
        self.cpu_ns = 0

    def run(self) -> FileDigests:
        started_ns = time.thread_time_ns()
        mounts = file_digests.managed_mounts(self.node)
        fingerprints = {}
        targets = {}
        errors = {}
        for path in file_digests.listed_paths(self.node):
            self.path = path
            tree = file_digests.Tree(path, self.node.same, mounts)
            if tree.error:
                errors[path] = tree.error
            else:
                fingerprints[path] = file_digests.summarize(tree.files)
                targets[path] = file_digests.summarize(tree.targets)
        self.cpu_ns = time.thread_time_ns() - started_ns
        return file_digests.sign(self.node, fingerprints, errors, targets)


class FileWatch:
    """Runs on the event loop. A scan that hangs is reported, and only an edit of "same" starts another."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._scan: _Scan | None = None
        self._timer = Timer()
        context.reports.publish(FileDigests())
        self.reload()

    def reload(self) -> None:
        node = self._context.config
        if self._scan and self._scan.node.same == node.same:
            return
        self.close()
        if not (node.secrets and file_digests.listed_paths(node)):
            self._context.reports.publish(FileDigests())
            return
        self._scan = scan = _Scan(node)
        self._timer = self._context.loop.after(STALL_NS, lambda: self._report_stall(scan))
        self._context.loop.in_thread("files", scan.run, lambda report: self._finish(scan, report))

    def close(self) -> None:
        self._timer.cancel()
        self._scan = None

    def _report_stall(self, scan: _Scan) -> None:
        error = f"reading it has taken more than {STALL_NS // SECOND} s"
        self._context.reports.publish(FileDigests(scan.node.same, errors={scan.path: error}))

    def _finish(self, scan: _Scan, report: FileDigests) -> None:
        if scan is self._scan:
            self.close()
            self._context.reports.publish(report)
            self._timer = self._context.loop.after(max(POLL_NS, _DUTY_CYCLE * scan.cpu_ns), self.reload)
