#!/bin/sh
# The recipe's setup inserts a line above, which sets OCF_RESKEY_device.
export OCF_ROOT=/usr/lib/ocf OCF_RESOURCE_INSTANCE=data
export OCF_RESKEY_CRM_meta_timeout=60000  # TimeoutStopSec, in milliseconds
export OCF_RESKEY_directory=/srv/data OCF_RESKEY_fstype=ext4 OCF_RESKEY_options=_netdev
exec /usr/lib/ocf/resource.d/heartbeat/Filesystem "$1"
