#!/bin/sh
# After a site-wide power failure, the other host may still be booting.
[ "$(cut -d. -f1 /proc/uptime)" -gt 120 ] || { echo "this host has just booted"; exit 1; }
host=${RAFTCTL_MEMBER#tcp://}
options=$(cat "/etc/raftctl/${host%:*}.fence") || exit
printf '%s\naction=off\n' "$options" | /usr/sbin/fence_redfish
