#!/bin/sh
# Operates the database's unit for an agent that has given up root. Usage: unit.sh UNIT LOCK
# Reads one order on each line, and answers with its exit status.
umask 077
unit=$1 lock=$2

# Stops the server. systemd starts it again afterward, even if the agent is killed, because the unit's
# ExecCondition= waits for the lock.
hold() {
    flock 9 && systemctl --no-block restart "$unit" || return
    while state=$(systemctl show -P SubState "$unit") && [ "$state" != condition ]; do
        [ "$(systemctl show -P Job "$unit")" ] || return
        # The condition of an earlier start can miss its signal, and would wait for the lock too.
        [ "$state" != stop-sigterm ] || systemctl kill --kill-who=control --signal=KILL "$unit" 2> /dev/null
        sleep 0.05
    done
    [ "$state" = condition ]
}

while read -r order; do
    case $order in
    restart | try-restart) systemctl --no-block "$order" "$unit" ;;
    start) systemctl start "$unit" ;;
    hold) exec 9> "$lock" && hold ;;
    release) exec 9<&- ;;
    *) false ;;
    esac >&2 < /dev/null
    echo $?
done
