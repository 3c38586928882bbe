"""The mutants of raftctl/client/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- notification hooks
    Mutant(
        "hook_command_does_not_wait_for_restart",
        "client/discovery.py",
        'if "RAFTCTL_EVENT" not in os.environ or',
        "if True or",
        ("unit client/discovery",),
    ),
    # --- member reports and bulk reads
    Mutant(
        "write_goes_to_arbitrary_cluster",
        "client/discovery.py",
        "    if len({daemon.cluster for daemon in found if daemon.cluster}) > 1:",
        "    if False:",
        ("unit cli/cluster/status",),
    ),
    Mutant(
        "threads_share_a_connection",
        "client/__init__.py",
        "connection = self._take_idle() or",
        "connection = self._idle[0] if self._idle else",
        ("system clients/python_client",),
    ),
    Mutant(
        "forked_process_shares_a_connection",
        "client/transport.py",
        "if self._pid != os.getpid() or poller.poll(0):",
        "if poller.poll(0):",
        ("system clients/python_client",),
    ),
    # --- P8: the HTTP pages
    Mutant(
        "client_trusts_any_port_owner",
        "client/transport.py",
        "        if untrusted or not uids:",
        "        if False:",
        ("unit client/discovery",),
    ),
    Mutant(
        "host_and_port_skip_the_owner_check",
        "client/discovery.py",
        ".is_trusted_uid) if node else daemon",
        ".is_trusted_uid) if False else daemon",
        ("unit client/discovery",),
    ),
    Mutant(
        "command_port_of_another_host_is_used",
        "client/transport.py",
        "        elif self._must_be_local:",
        "        elif False:",
        ("unit client/discovery",),
    ),
)
