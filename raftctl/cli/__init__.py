"""The command line: `main.py` runs what the table in `commands.py` names.

Imports decide how fast a command answers. So `state.py` answers the plain forms of `state` before anything
else is imported, and `commands`, `output`, `client` and `kv` import no logging, threading, subprocess or ssl
(tests check both).
"""
