"""The version, and the highest format level that this release supports (kv/format_level.py).

Keep this module free of imports: setuptools reads it without importing raftctl.
"""

__version__ = "2.1.0.dev0"
OLDEST_PEER = "2.0.0"  # the earliest release from which a cluster upgrades
RELEASE_DATE = "2027-01-08"  # dates the man pages and the Debian package
FORMAT_LEVEL = 1
