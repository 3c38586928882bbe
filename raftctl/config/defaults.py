"""The defaults that `locate` needs, which must not load the schema."""

# The host that the command port binds, and the name of the systemd service.
COMMAND_HOST = "127.0.0.1"
SERVICE_NAME = "raftctl"
