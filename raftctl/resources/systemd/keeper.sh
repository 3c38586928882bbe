#!/bin/sh
# Written by raftctl. Stops the managed units if raftctl is frozen; see: raftctl help frozen
# It runs in the directory of the terms. stop_at and kill_at are those of the class Terms.
# shellcheck disable=SC2086  # lists of units are split into words, and -f turns patterns off
set -fu
# Fail now rather than at the deadline.
: "$SERVICE" "$KILLED" "$KEEPER_LEASED_SIZE" "$KEEPER_DATABASE" "$KEEPER_DEMOTE" "$KEEPER_KILL_REASON"
exec 3<> alive
BUSY=activating,active,reloading,deactivating
WAKING=100
wake_at='' spare_until=0

seconds() { seconds=$(($1 / 100)).$(($1 / 10 % 10))$(($1 % 10)); }
nap() { wake_at=$((now + $1)); seconds "$1"; sleep "$seconds" || exit; }

load() {
    # A container may fake /proc/uptime, but not the start time of a new process. The clock is read first, so
    # that a stall of this script cannot make the terms look old.
    now=$(read -r stat < /proc/self/stat && set -- $stat && echo "${22}") || exit
    # If this script has overslept, the whole host has stalled. raftctl wakes now too, and does less harm.
    [ "$now" -le $((${wake_at:-$now} + WAKING)) ] || spare_until=$((now + WAKING))
    wake_at=$now
    line='' first='' again=-
    until [ "$line$first" = "$again" ]; do  # a write may tear what is read
        again=$line$first
        [ -s terms ] || exit 0
        { read -r line; read -r first; } < terms
    done
    set -- $line
    times="$2 $3" lease_end=$2 calm_until=$(($2 < $3 ? $2 : $3))
    poll=$(($4 < 40 ? 10 : $4 > 240 ? 60 : $4 / 4))
    stop_at=$(($2 + $5 > $3 ? $2 + $5 : $3))
    kill_at=$(($2 + $4 > $3 ? $2 + $4 : $3))
    set -- $first
    halt_at=''
    [ "${1-}" != promise ] || halt_at=$((lease_end + $2))
}

is_due() { [ -n "$first" ] && [ "$now" -ge "$stop_at" ]; }
is_halt_due() { [ -n "$halt_at" ] && [ "$now" -ge "$halt_at" ]; }

# Any other flag belongs to a pause or an emergency start.
is_leased() { [ ! -e ../allow-start ] || [ "$(stat -c %s ../allow-start)" = "$KEEPER_LEASED_SIZE" ]; }

groups() { sed -e 1d -e '/^$/,$d' -e "/^$KEEPER_DATABASE\$/d" -e '/^hooks /d' -e '/^promise /d' terms; }

# This does not wait for the units, as no later moment is sure to be in time. Its output goes through a pipe,
# so that a stuck journal cannot block it. $1 is the test of whether it is due.
demote() {
    while sed '/^$/,$d' terms | grep -qx "$KEEPER_DATABASE" && load && $1; do
        said=$(sh "$KEEPER_DEMOTE" 2>&1) && return
        echo "<3>demote has failed: $said" &
        nap 100
    done
}

stop_in_order() {
    # While raftctl or the host is stopping, an ordered job would wait for raftctl.
    case $(systemctl show --property=Job --value -- "$SERVICE") in
        "" | 0) mode=replace ;;
        *) mode=ignore-dependencies ;;
    esac
    groups | while read -r group && load && is_due && is_leased && [ "$now" -lt "$kill_at" ]; do
        seconds $((kill_at - now))
        timeout "$seconds" systemctl stop --job-mode=$mode -- $group < /dev/null
    done
}

# systemctl names the units that have no process. The others go to `Incidents`, once for each deadline.
kill_units() {
    why=$1
    shift
    missed=$(systemctl kill --signal=KILL --fail -- "$@" 2>&1) ||
        case $missed in *"kill unit "*) ;; *) return ;; esac
    [ "$times" != "$recorded" ] || return
    recorded=$times
    # The disk may be what has frozen raftctl.
    for unit; do
        case $unit in *"*"*) continue ;; esac
        case $missed in *" $unit: "*) continue ;; esac
        printf '%s %s %s\n' "$(date +%s)" "$unit" "$why" >> "$KILLED" && sync "$KILLED" "${KILLED%/*}"
    done &
}

# Succeeds once the units are down. Killing umount or ExecStopPost= would leave behind what they remove.
kill_all() {
    units=$1
    [ -n "$units" ] || return 0
    busy=$(systemctl list-units --plain --no-legend --full --state=$BUSY -- $units) || return
    cleaning=$(echo "$busy" | while read -r unit _ _ state _; do
        [ "$state" != stop-post ] || printf ' %s ' "$unit"
    done)
    set --
    for unit in $units; do
        case $unit in *.mount) continue ;; esac
        case $cleaning in *" $unit "*) continue ;; esac
        set -- "$@" "$unit"
    done
    [ $# = 0 ] || kill_units "$KEEPER_KILL_REASON" "$@"
    systemctl stop --no-block --job-mode=ignore-dependencies -- $units
    [ -z "$busy" ]
}

# Once the supervisor is killed, systemd runs `after-stop`, which runs the follower hook, ends the lead
# commands and renews the terms. It gets half of the hook units' time before this stops them.
end_hooks() {
    was_killed='' was_stopped=''
    # shellcheck disable=SC2046  # the line is split into words
    while load && is_due && is_leased && set -- $(sed -n -e '/^$/q' -e 's/^hooks //p' terms) && [ $# -ge 3 ]; do
        pid=$1 end_at=$((stop_at + $2)) late_at=$((lease_end + $3))
        shift 3
        if [ "$now" -lt "$spare_until" ]; then
            nap 10
        elif [ $# != 0 ] && [ "$now" -ge "$late_at" ] && ! kill_all "$*"; then
            nap 10
        elif [ -z "$was_killed" ] && [ "$now" -ge "$end_at" ]; then
            was_killed=1
            [ "$(systemctl show --property=MainPID --value -- "$SERVICE")" != "$pid" ] ||
                systemctl kill --kill-who=main --signal=KILL -- "$SERVICE"
        elif [ -n "$was_killed" ] && { [ $# = 0 ] || [ "$now" -ge "$late_at" ]; }; then
            return
        elif [ $# != 0 ] && [ -z "$was_stopped" ] && [ "$now" -ge $(((stop_at + late_at) / 2)) ]; then
            was_stopped=1
            systemctl stop --no-block -- "$@"
        else
            nap 10
        fi
    done
}

# A promise counts only for a lease that runs out, so this need not poll for a RELEASE. raftctl writes a line
# to descriptor 4 when the promise changes, and makes none unless that pipe is open.
keep_promise() {
    kept=''
    while load; do
        if [ -z "$halt_at" ]; then
            read -r _ <&4
        elif ! is_halt_due || [ "$kept" = "$lease_end" ]; then
            seconds $((halt_at > now ? halt_at - now : poll))
            timeout --foreground "$seconds" head -n 1 <&4 > /dev/null
        elif kept=$lease_end && is_leased; then
            printf 1 1<> terms
            demote is_halt_due &
            set -- $first
            shift 2
            [ $# = 0 ] || printf 'address flush to %s dynamic\n' "$@" | ip -force -batch -
        fi
    done
}

stopped='' finished='' recorded=''
[ -p promise ] && ip -batch /dev/null && keep_promise 4<> promise &
while load; do
    if [ -z "$first" ] || [ "$times" = "$finished" ]; then
        nap $((4 * poll))
    elif [ $((calm_until - now)) -gt "$poll" ]; then
        # Each nap costs two processes. A supervisor that freezes now has this long in any case.
        nap $((calm_until - now))
    elif ! is_due; then
        # A RELEASE may bring the deadline forward at any time.
        nap $((stop_at - now < poll ? stop_at - now : poll))
    elif ! is_leased; then
        finished=$times
    elif [ "$times" != "$stopped" ]; then
        stopped=$times
        printf 1 1<> terms
        rm -f ../allow-start
        demote is_due &
        end_hooks &
        # The journal may be as stuck as raftctl is.
        echo "<4>the lease has ended, and $SERVICE has not stopped its units; stopping them" &
        [ "$now" -ge "$kill_at" ] || { stop_in_order; wake_at=$kill_at; }
    elif [ "$now" -lt "$kill_at" ]; then
        nap $((kill_at - now < poll ? kill_at - now : poll))
    elif [ "$now" -lt "$spare_until" ]; then
        nap 10
    elif kill_all "$(groups)"; then
        finished=$times
    else
        nap "$poll"
    fi
done
