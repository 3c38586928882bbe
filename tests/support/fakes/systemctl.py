"""A fake systemctl whose units are files with their ActiveState. It counts `show` and records other calls.

Other files control its behavior:

- `hangs-UNIT`: only `kill` stops the unit.
- `empty-UNIT`: `kill` finds no process.
- `stays-UNIT`: `stop` leaves its state alone, as it does that of a failed unit.
- `slow-UNIT`: the number of seconds that it takes to stop.
- `fails-UNIT`: it fails to start.
- `reexec`: systemd re-executes itself during the next start, which leaves the unit activating.
- `ends-UNIT`: it exits immediately.
- `unresponsive`: systemd responds only after the next `show`, or never with `stays-unresponsive`.
- `prelude`: shell commands that every call runs first.
- `type-UNIT`, `parts-UNIT`, `triggers-UNIT`, `triggered-UNIT`: Type, ConsistsOf, Triggers and TriggeredBy.
- `more-UNIT`: further properties, or another TimeoutStopUSec. `show` prints only those that it is asked for.
- `succeeded-INVOCATION`: the fake journalctl has an entry about the success of this run.
- `log-UNIT`: what the unit has logged.
- `systemd-run`: shell commands that the fake systemd-run runs after it has recorded its call.
"""

from __future__ import annotations

SCRIPT = """\
#!/bin/sh
cd "${0%/*}/units" || exit 9
[ ! -e prelude ] || . ./prelude
if [ -e unresponsive ]; then
    [ "$1" != show ] || [ -e stays-unresponsive ] || rm unresponsive
    echo 'Failed to connect to bus' >&2
    exit 1
fi
case $1 in
show) echo >> ../queries; echo "$@" >> ../queried ;;
*) echo "$@" | sed 's/--no-ask-password //' >> ../calls ;;
esac
while [ "$1" != "${1#-}" ]; do shift; done
# A query uses only builtins, because the tests make thousands of them.
read_or() { value=$2; [ ! -e "$1" ] || read -r value < "$1"; }
show() { case ,$asked, in *,"${1%%=*}",*) printf '%s\\n' "$1" ;; esac; }
verb=$1
shift
for unit; do
    case $verb/$unit in
    show/--property=*) asked=${unit#*=} ;;
    */-*) ;;
    start/*) if [ -e "fails-$unit" ]; then echo failed > "$unit"; echo "Job for $unit failed" >&2; exit 1; fi
        if [ -e reexec ]; then mv reexec unresponsive; echo activating > "$unit"; exit 1; fi
        [ -e "ends-$unit" ] || echo active > "$unit" ;;
    stop/*) if [ -e "hangs-$unit" ]; then echo deactivating > "$unit"
        elif [ -e "slow-$unit" ] && { read_or "$unit"; [ "$value" = active ]; }; then
            echo deactivating > "$unit"
            (sleep "$(cat "slow-$unit")"; echo inactive > "$unit") >/dev/null 2>&1 &
        elif [ ! -e "stays-$unit" ]; then echo inactive > "$unit"; fi ;;
    kill/*) [ ! -e "empty-$unit" ] || echo "Failed to kill unit $unit: No matching processes to kill" >&2
        echo failed > "$unit" ;;
    show/*) show TimeoutStopUSec='1min 30s'
        if [ -e "more-$unit" ]; then
            while read -r line || [ -n "$line" ]; do show "$line"; done < "more-$unit"
        else show Result=success; fi
        read_or "load-$unit" loaded; show "LoadState=$value"
        read_or "$unit" inactive; show "ActiveState=$value"
        read_or "file-$unit" static; show "UnitFileState=$value"
        read_or "type-$unit" simple; show "Type=$value"
        read_or "parts-$unit"; show "ConsistsOf=$value"
        read_or "triggers-$unit"; show "Triggers=$value"
        read_or "triggered-$unit"; show "TriggeredBy=$value"
        echo ;;
    esac
done
"""
# Like that of systemd 239, it ignores --output-fields with --output=cat.
JOURNALCTL = """\
#!/bin/sh
for match; do :; done
! tac "$(dirname "$0")/units/log-${match#_SYSTEMD_UNIT=}" 2>/dev/null || exit 0
[ -e "$(dirname "$0")/units/succeeded-${match#INVOCATION_ID=}" ] || exit 0
case $* in
*--output=export*) printf '__CURSOR=s=1;i=2\\n__REALTIME_TIMESTAMP=3\\n%s\\n\\n' "$match" ;;
*) echo 'web.service: Succeeded.' ;;
esac
"""
SYSTEMD_RUN = """\
#!/bin/sh
cd "${0%/*}/units" || exit 9
printf 'systemd-run %s\\n' "$*" >> ../calls
[ ! -e systemd-run ] || . ./systemd-run
for option; do case $option in --unit=*) unit=${option#*=}; esac; done
# The name is taken until the unit has been stopped.
if [ "$(cat "$unit" 2>/dev/null)" = activating ]; then echo "Unit $unit already exists." >&2; exit 1; fi
echo activating > "$unit"
"""


class FakeSystemctl:
    """Installs the fake in `directory`, which the caller must add to PATH."""

    def __init__(self, directory):
        self.directory = directory
        self._units = directory / "units"
        self._units.mkdir(parents=True)
        for name, text in ("systemctl", SCRIPT), ("journalctl", JOURNALCTL), ("systemd-run", SYSTEMD_RUN):
            script = directory / name
            script.write_text(text)
            script.chmod(0o755)

    def write(self, name, text=""):
        # A query may be running, and must not see an empty file.
        staged = self.directory / "staged"
        staged.write_text(text)
        staged.replace(self._units / name)

    def state(self, unit):
        path = self._units / unit
        return path.read_text().strip() if path.exists() else "inactive"

    def query_count(self):
        found = self.directory / "queries"
        return found.stat().st_size if found.exists() else 0

    def queried(self):
        """Return the units that `show` has been called for."""
        lines = (self.directory / "queried").read_text().splitlines()
        return {unit for line in lines for unit in line.partition(" -- ")[2].split()}

    def calls(self):
        found = self.directory / "calls"
        return found.read_text().splitlines() if found.exists() else []
