"""Checks a configuration against this host, as its service will meet it: with that user and that PATH.

Start with `rules`, the table of all checks. Each rule is a function of a `Site` in one of the `*_check`
modules. Nothing here changes the host or opens the watchdog device, but everything may block.
"""
