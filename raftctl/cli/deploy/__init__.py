"""`raftctl deploy`: installs, changes and upgrades all hosts over the operator's ssh.

On the operator's machine, which may be a Mac, `command` reads the `directory`, opens a `session` to each
host, and carries out the `plan`. On a host, `bootstrap` starts the `agent`, which answers the `messages` with
`host_state`, `host_check`, `host_steps` and `host_upgrade`.
"""
