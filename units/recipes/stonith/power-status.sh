#!/bin/sh
# Asks the device for the power state, with the options of off.sh. Either state shows that it would work.
host=${RAFTCTL_MEMBER#tcp://}
options=$(cat "/etc/raftctl/${host%:*}.fence") || exit
printf '%s\naction=status\n' "$options" | /usr/sbin/fence_redfish | grep -E '^Status: (ON|OFF)$'
