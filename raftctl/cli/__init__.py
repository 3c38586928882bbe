"""The command-line interface. `main.py` dispatches to the handlers listed in `commands.py`.

Imports dominate a command's run time. `state.py` therefore handles the common forms of `state` before
anything else is imported, and `commands`, `output`, `client` and `kv` avoid logging, threading, subprocess
and ssl. Tests check both.
"""

import sys
from zipimport import zipimporter


class _SingleFileImporter(zipimporter):
    """Loads each module once. `zipimporter` also unmarshals or compiles it just to find its file name."""

    def get_filename(self, fullname: str) -> str:
        suffix = "/__init__.py" if self.is_package(fullname) else ".py"
        return f"{self.archive}/{fullname.replace('.', '/')}{suffix}"


if isinstance(__spec__.loader, zipimporter):
    _PACKAGE = f"{__spec__.loader.archive}/raftctl"

    def _find_importer(path: str) -> zipimporter:
        if not path.startswith(_PACKAGE):
            raise ImportError(path)
        return _SingleFileImporter(path)

    sys.path_hooks.insert(0, _find_importer)
    sys.path_importer_cache.pop(_PACKAGE, None)
