#!/bin/sh
# Written by raftctl. Runs as the user of Redis before each start. Usage: trim.sh DIRECTORY
# A power loss can leave zeros in place of the log's last writes. Redis then refuses to start, although it
# accepts a log that is cut short.
for file in "$1"/*.incr.aof; do
    [ "$(tail -c 1 "$file" 2> /dev/null | od -An -tx1)" = " 00" ] || continue
    echo "removing the zeros at the end of $file"
    truncate -s "-$(tail -n 1 "$file" | wc -c)" "$file"
done
