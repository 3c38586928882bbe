#!/bin/sh
set -e
SERVER=$(curl -fsS http://169.254.169.254/hetzner/v1/metadata/instance-id)
# Any local user can read a program's arguments, so the token goes to standard input.
echo "Authorization: Bearer $(cat /etc/raftctl/hcloud.token)" | curl -fsS -H @- \
    -H "Content-Type: application/json" -d "{\"server\": $SERVER}" \
    https://api.hetzner.cloud/v1/floating_ips/4711/actions/assign
