#!/bin/sh
# Ends the writes of a PostgreSQL primary. Runs as postgres, for the agent and for the keeper.
# Usage: demote.sh DATA BIN REACT_MS STOP_MS [PID...]
# The server is killed if it takes longer to react to a stop, or to finish it. The PIDs are ended at once.
# Prints "restart" if the caller must start it again, and then "stopped" if it may have a final position.
set -eu
data=$1 bin=$2 react_ms=$3 stop_ms=$4
shift 4

has_state() {
    case $(LC_ALL=C "$bin/pg_controldata" "$data") in *"cluster state:"*" $1
"*) ;; *) return 1 ;; esac
}

# await MILLISECONDS COMMAND
await() {
    read -r now _ < /proc/uptime
    end=$((${now%.*}${now#*.} + $1 / 10))
    until "$2"; do
        read -r now _ < /proc/uptime
        [ "${now%.*}${now#*.}" -lt $end ] || return 1
        sleep 0.004
    done
}

# shellcheck disable=SC3013  # dash has -ef
is_ours() { [ "/proc/$1/cwd" -ef "$data" ] && read -r name < "/proc/$1/comm" && [ "$name" = postgres ]; }

# Sets pid and phase.
is_stopped() {
    pid=0 phase=
    {
        read -r pid; read -r _; read -r _; read -r _; read -r _; read -r _; read -r _; read -r phase _
    } < "$data/postmaster.pid" || :
    ! is_ours "$pid"
} 2> /dev/null

# A smart shutdown has the same phase, and spares the sessions. So SIGINT must no longer be pending.
is_stopping() {
    is_stopped || { [ "$phase" = stopping ] && ! grep -qs '^ShdPnd:.*[2367abef]$' "/proc/$pid/status"; }
}
# The process may then still be waiting for a silent replica, or may already be the next server.
has_shut_down() { is_stopped || [ "$phase" != stopping ] || has_state 'shut down'; }

kill_all() {
    for process in /proc/[0-9]*; do
        ! is_ours "${process#/proc/}" || kill -9 "${process#/proc/}" || :
    done 2> /dev/null
}

if is_stopped; then
    rm -f "$data/raftctl.promoting"
    kill_all  # sessions can outlive a main process that was killed
    [ ! -e "$data/postmaster.pid" ] || exit 0
elif [ -e "$data/standby.signal" ] && [ ! -e "$data/raftctl.promoting" ] &&
    { [ "$phase" != ready ] || ! has_state 'in production'; }; then
    exit 0
else
    # Whoever is already stopping the server also decides whether it starts again.
    [ "$phase" = stopping ] && step='' || step=restart
    # A fast shutdown ends the sessions at once. It then sends the rest of the WAL to the replicas.
    kill -INT "$pid" || :
    await "$react_ms" is_stopping || kill_all
    rm -f "$data/raftctl.promoting"
    [ -z "$step" ] || echo "$step"
    for sender; do
        ! is_ours "$sender" || kill "$sender" || :
    done
    await "$stop_ms" has_shut_down || kill_all
fi
echo stopped
