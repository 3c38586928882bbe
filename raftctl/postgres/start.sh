#!/bin/sh
# Written by raftctl. Starts PostgreSQL read-only; see: raftctl help streaming
# pg_ctl runs this in place of the server (see pg_ctl.conf). The unit runs it first too, in case that file has
# been replaced.
set -eu
umask 077
case $1 in
-D | before-start) ;;
*) exec "$0.2.0.0" "$@" ;;  # the steps of that release's agent, after a rollback
esac
data=$2

# A start without data asks for a copy. Until then, an operator may be restoring a backup.
[ "$(ls -A "$data")" ] || mkdir -p "$data.new"
[ -e "$data/PG_VERSION" ]

# A restore keeps its settings until it has ended, and raftctl keeps its result until the operator chooses.
signal=$data/recovery.signal
is_restore=
# shellcheck disable=SC3013  # dash has -nt
if [ -e "$signal" ] && { [ -e "$data/backup_label" ] || [ "$signal" -nt "$data/global/pg_control" ]; }; then
    echo begun > "$signal"
    is_restore=1
fi
if [ "$is_restore" ] || { [ -e "$data/backup_label" ] && [ ! -e "$data/standby.signal" ]; }; then
    : > "$data/raftctl.restored"
    sync --file-system "$data"
fi
: > "$data/standby.signal"
[ "$1" = -D ] || exit 0
[ ! -d /run/postgresql ] || : > /run/postgresql/raftctl.conf  # whom commits waited for
bin=/usr/lib/postgresql/$(cat "$data/PG_VERSION")/bin
control=$(LC_ALL=C "$bin/pg_controldata" "$data")

# A standby cannot run with less of these than its primary.
for limit in $(echo "$control" | sed -n 's/xact/transaction/; s/^\(max_[a-z_]*\) setting: */\1=/p'); do
    [ "$("$bin/postgres" -C "${limit%=*}" "$@")" -ge "${limit#*=}" ] || set -- "$@" -c "$limit"
done

if [ ! "$is_restore" ] && ! { [ -s "$signal" ] && echo "$control" | grep -q 'cluster state:.* recovery$'; }; then
    # Only the agent chooses where WAL comes from, and when replay ends.
    rm -f "$signal"
    for name in restore_command recovery_target recovery_target_lsn recovery_target_name \
        recovery_target_time recovery_target_xid; do
        set -- "$@" -c "$name="
    done
    set -- "$@" -c recovery_target_timeline=latest
fi
set -- "$@" -c hot_standby=on -c wal_log_hints=on
options=/run/postgresql/raftctl.options
if [ -e "$options" ]; then
    while IFS= read -r option; do set -- "$@" -c "$option"; done < "$options"
    ! grep -qx hot_standby=off "$options" || rm "$options"  # that start may fail, and the agent may be gone
fi
exec "$bin/postgres" "$@"
