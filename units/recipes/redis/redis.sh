#!/bin/sh
# The recipe's setup inserts a line above, which sets HOSTS.
REDISCLI_AUTH=$(cat /etc/raftctl/redis.password)
export REDISCLI_AUTH
# The user redis can replace this file, so follow no link, and accept only a UUID.
ID=$(dd if=/var/lib/redis/raftctl.id iflag=nofollow count=1 status=none |
    grep -xE '[0-9a-f]{8}-[0-9a-f-]{27}') || exit
fail() { echo "$1; see: raftctl help redis"; exit 1; }
# Print the ID in the newest marker, unless the leader hook has promoted a host since.
emergency_primary() {
    promoted=$(raftctl get --stale redis.promoted) || [ $? = 1 ] || return
    { echo "raftctl:$promoted:"; for host in $HOSTS; do timeout 1 redis-cli -h "$host" acl users; done; } |
        grep ^raftctl: | sort -t: -k2n | tail -n 1 | cut -d: -f3
}
require_current_data() {
    redis-cli -e ping || exit
    primary=$(raftctl get --stale redis.primary) || fail "no primary has been named"
    marked=$(emergency_primary 2>/dev/null) || fail "cannot read redis.promoted"
    [ "${marked:-$ID}" = "$ID" ] || fail "the other host was promoted in an emergency"
    [ "${marked:-$primary}" = "$ID" ] || redis-cli info replication |
        grep -qE '^master_link_(status:up|down_since_seconds:[1-5]?[0-9]\b)' ||
        fail "the replica has not been in sync in the last minute"
    # A replica that fails to load a copy, as from a newer Redis, is left empty with this offset.
    [ "${marked:-$primary}" = "$ID" ] || ! redis-cli info replication |
        grep -q '^slave_repl_offset:1\b' || fail "the replica has no complete copy"
}
case $RAFTCTL_EVENT in
check) require_current_data ;;
monitor) redis-cli role | grep -x master ;;
leader)
    require_current_data && raftctl put redis.primary "$ID" &&
    raftctl put redis.promoted "$(date +%s%N)" && redis-cli -e replicaof no one ;;
follower)
    timeout 5 redis-cli replicaof 10.0.0.50 6379 | grep -E '^(OK|LOADING)' ||
    systemctl try-restart --no-block redis-server ;;
esac
