"""The lines of JSON that the command and its agents exchange. Both ends always run the same program."""

from __future__ import annotations

import enum
import json
from typing import NamedTuple, Optional, Union

from raftctl.failover.database.agent_protocol import DatabasePlan, SettingsPlan
from raftctl.util import codec

CONFIG = "config.json"
# The command sends an empty line this often, so that an agent can tell a slow operator from a lost one.
HEARTBEAT_S = 0.5


class SiteFile(NamedTuple):
    content: bytes
    is_executable: bool = False


class TakeSurvey(NamedTuple):
    """Asks for `HostSurvey`. `secret_name` is the secret's file in /etc/raftctl, or "" if it is not there."""

    address: str
    secret_name: str
    wants_password: str = ""  # of this built-in agent


class HostSurvey(NamedTuple):
    """What a host is, whatever the directory says. Other hosts are given by their addresses."""

    secret: bytes = b""
    cluster_id: str = ""
    members: tuple[str, ...] = ()  # as the daemon knows them, or last knew them
    voters: tuple[str, ...] = ()
    connected: tuple[str, ...] = ()
    is_running: bool = False
    is_active: bool = False  # it leads or, in a pause, has the resources
    is_paused: bool = False
    is_sole: bool = False  # it runs resources that no other host can take over
    deployment: str = ""  # the digest of the directory that was deployed last
    base: Optional[str] = None  # the one that a rollback would restore; None if there are no such files
    is_open: bool = False  # that deployment has not finished
    config: bytes = b""
    password: bytes = b""  # for the replication of a built-in agent
    outdated: dict[str, str] = {}  # noqa: RUF012 (never modified); `MarkOutdated.hosts`


class Stage(NamedTuple):
    """Checks `files` on the host of `address`, and keeps them for the steps. None: the previous files."""

    address: str
    deployment: str
    files: Optional[dict[str, SiteFile]]
    operator: str = ""
    has_original: bool = False  # this witness has the very config.json from which the new one was derived
    is_private: bool = False  # the operator's config.json is, so the host's must be


class HostChange(NamedTuple):
    """What the staged files and this program would change on a host."""

    writes: tuple[str, ...] = ()
    removes: tuple[str, ...] = ()
    conflicts: tuple[str, ...] = ()  # those of `writes` whose content on the host is not from a deployment
    drops: tuple[str, ...] = ()  # the active host's units that config.json no longer has
    drops_database: bool = False
    releases_database: bool = False  # and its agent is built in, so this host's database would change
    database: Optional[DatabasePlan] = None  # with a built-in agent
    settings: SettingsPlan = SettingsPlan()  # those of that database
    reverts: tuple[str, ...] = ()  # the keys and files in which another operator's change would be undone
    last_operator: str = ""
    vip_problem: str = ""  # why this server could not hold a VIP that is new to it
    version: str = ""  # of the installed program
    is_foreign: bool = False  # the program is a package's, or is not a single file
    installs: bool = False  # the program would be written
    upgrades: bool = False  # the daemon must restart for another program
    previous: str = ""  # the file with its program, if it can keep the resources running meanwhile
    applies: bool = False  # `apply` may have something to do
    restarts: bool = False  # and that may include a restart
    has_only_settings: bool = False  # the step for `settings` leaves nothing for `apply`
    has_trial: bool = False  # the active host can test something that is new
    ran_before: tuple[str, ...] = ()  # the units that the deployment adds, and that ran here without it


class StepKind(enum.Enum):
    """Each value has the words for a dry run, and for the step itself."""

    SAVE = "", "saving the previous files"
    DETACH = "", "releasing the primary from its replicas"
    UPGRADE = "would upgrade raftctl", "upgrading raftctl"
    RELOAD = "would reload the database's settings", "reloading the database's settings"
    CONFIGURE = "would restart the database", "restarting the database"
    TRY = "would try the change", "trying the change"
    START = "would start raftctl", "starting raftctl"
    APPLY = "would apply the change", "applying the change"
    RESTART = "would restart raftctl", "restarting raftctl"
    CONFIRM = "would confirm the change", "confirming the change"
    MOVE = "would move the resources away", "moving the resources away"
    REVIVE = "would start the units that ran before", "starting the units that ran before"
    FINISH = "", "finishing"
    FORGET = "", ""  # the previous files


class Perform(NamedTuple):
    """Carries out the `StepKind` with this name. `target` is the address to which MOVE moves."""

    step: str
    target: str = ""


class MarkOutdated(NamedTuple):
    """Tells the cluster that `hosts` have old files, from these deployments, and that `cleared` have not."""

    hosts: dict[str, str] = {}  # noqa: RUF012 (never modified)
    cleared: tuple[str, ...] = ()


class Conclude(NamedTuple):
    """Prints the status, once the cluster serves and has the voters `expected`.

    If the cluster cannot choose its first primary by itself, that is the one at the address `first_primary`.
    """

    expected: tuple[str, ...]
    first_primary: str = ""
    marks: MarkOutdated = MarkOutdated()


class OutputLine(NamedTuple):
    """A line of output. Any number of them precede a reply."""

    text: str


class StepOutcome(NamedTuple):
    """The reply to a step, and to any request that has failed."""

    exit_status: int = 0
    error: str = ""


class CommandMessage(NamedTuple):
    """A line from a command that an agent runs; see `output.report`. Only an error has a `cause`."""

    message: str
    topic: str = ""
    cause: str = ""


def read_message(line: str) -> CommandMessage:
    """Return the message in a line of output. Results are text, as are the messages of a packaged 2.0.0.

    >>> read_message('{"message": "no disk; mount it", "cause": "no disk"}').cause
    'no disk'
    >>> read_message("{reloaded")
    CommandMessage(message='{reloaded', topic='', cause='')
    """
    try:
        return codec.decode(CommandMessage, json.loads(line))
    except ValueError:
        return CommandMessage(line)


AgentRequest = Union[TakeSurvey, Stage, Perform, MarkOutdated, Conclude]
AgentReply = Union[HostSurvey, HostChange, OutputLine, StepOutcome]
REQUESTS: codec.Tagged[AgentRequest] = codec.Tagged(AgentRequest)
REPLIES: codec.Tagged[AgentReply] = codec.Tagged(AgentReply)
