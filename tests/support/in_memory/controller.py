"""The resource controller by itself, without drivers or a node."""

from __future__ import annotations

from raftctl.failover import model
from raftctl.failover.controller import Controller
from raftctl.failover.journal import encode_journal, parse_journal
from raftctl.failover.model import ClusterView, Kind, Op, Resource, Role
from support.fakes.future_kind import FutureKind

S = 1_000_000_000
COMMANDS = Resource(Kind.COMMAND, "commands", 30 * S)
COVERED = {"delay_ns": 3 * S, "stop_limit_ns": 100_000 * S}


def read_back(journal):
    """Return `journal` as the next run would read it. The file format has no room for a `FutureKind`."""
    if any(isinstance(each.kind, FutureKind) for each in journal.resources):
        return journal
    return parse_journal(encode_journal(journal).decode())


class Host:
    """A controller with a clock, a lease and a disk. The test decides when drivers complete."""

    def __init__(self, *resources, journal=None, same_boot=True, **hooks):
        self.settings = model.Settings(resources, COMMANDS, 2 * S, **hooks)
        self.controller = Controller(self.settings)
        self.ns = 100 * S
        self.lease_ns = 0
        self.disk_is_slow = False
        self.journal = journal
        self.write = None
        self.calls = []
        self.pending = {}
        self.notices = []
        self.kill_reasons = []
        self.feeds = 0
        self.unfed = []
        self.is_down = False
        self.view = ClusterView()
        self.post(model.Recover("i1", journal, same_boot))
        self.post(model.NodeReady("i1"))

    @property
    def report(self):
        return self.controller.report()

    def on_step(self, now, event, actions):
        """A subclass may follow the steps."""

    def post(self, event):
        now = model.Now(self.ns, self.lease_ns, 1.0)
        actions = self.controller.step(now, event)
        self.on_step(now, event, actions)
        for action in actions:
            if isinstance(action, model.Call):
                self.calls.append(f"{action.op.value} {action.resource.name}")
                if action.op is Op.KILL:
                    self.kill_reasons.append(action.kill_reason)
                if action.op not in (Op.KILL, Op.PROCEED, Op.FREEZE, Op.THAW):
                    self.pending[action.resource] = action.op
            elif isinstance(action, model.WriteJournal):
                self.write = action
            elif isinstance(action, model.WatchdogCall) and action.op is model.WatchdogOp.FEED:
                self.feeds += 1
            elif isinstance(action, model.WatchdogCall):
                self.calls.append(action.op.value)
            elif isinstance(action, model.WatchdogUnfed):
                self.unfed.append(action.left_ns)
            elif isinstance(action, model.Notify):
                self.notices.append(action)
            self.is_down = self.is_down or isinstance(action, model.ShutdownComplete)
        if self.write and not self.disk_is_slow:
            self.sync()

    def sync(self, error=""):
        write = self.write
        self.write = None
        if not error:
            self.journal = write.journal and read_back(write.journal)
        self.post(model.JournalWritten(error))

    def see(self, **fields):
        self.view = self.view._replace(**fields)
        self.post(self.view)

    def lead(self, record=10, term=2):
        self.lease_ns = S
        self.see(role=Role.LEADER, term=term, record=record, last_record=record, **COVERED)

    def reload(self, *resources):
        self.post(model.Reload(self.settings._replace(resources=resources)))

    @property
    def changes(self):
        return [f"{each.action.value} {each.name}: {each.state.value}" for each in self.report.changes]

    def demote(self, *, lease):
        self.lease_ns = S if lease else 0
        self.see(role=Role.UNKNOWN, record=0)

    def complete(self, resource, error=None):
        self.post(model.Completed(resource, self.pending.pop(resource), error))

    def settle(self):
        """Let all operations succeed; return the calls since the last `take`."""
        while self.pending:
            self.complete(next(iter(self.pending)))
        return self.take()

    def take(self):
        calls = self.calls
        self.calls = []
        return calls

    def wait(self, seconds):
        """Advance the clock, stepping only at the deadlines that the controller asks for."""
        end_ns = self.ns + int(seconds * S)
        while self.controller.deadline_ns is not None and self.controller.deadline_ns <= end_ns:
            self.ns = self.controller.deadline_ns
            self.post(model.Signal.TICK)
        self.ns = end_ns
        return self.take()
