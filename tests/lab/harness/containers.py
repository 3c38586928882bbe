"""Shell commands that let Docker and Podman run on lab hosts, which are containers themselves."""

PACKAGES = ("busybox-static", "runc")
IMAGE = "localhost/busybox"

# The hosts have no keyring and no device cgroup, so runc must do without them.
_RUNTIME = "/usr/local/bin/lab-runc"
_SET_UP = f"""\
cat > {_RUNTIME} <<'END'
#!/bin/sh
for word; do
    shift
    set -- "$@" "$word"
    [ "$word" != create ] || set -- "$@" --no-new-keyring
done
exec runc --rootless true "$@"
END
chmod 755 {_RUNTIME}
mkdir -p /var/image/bin /etc/docker /etc/containers
cp /bin/busybox /var/image/bin/httpd
for name in nc sh sleep; do ln -sf httpd /var/image/bin/$name; done
"""
_PACK_IMAGE = "tar -C /var/image -c ."

SET_UP_DOCKER = f"""\
{_SET_UP}
cat > /etc/docker/daemon.json <<'END'
{{"storage-driver": "vfs", "iptables": false, "bridge": "none", "exec-opts": ["native.cgroupdriver=cgroupfs"],
 "default-runtime": "lab", "runtimes": {{"lab": {{"path": "{_RUNTIME}"}}}}}}
END
systemctl reset-failed && systemctl restart docker.socket docker &&
{_PACK_IMAGE} | docker import - {IMAGE}"""

SET_UP_PODMAN = f"""\
{_SET_UP}
printf '%s\\n' '[storage]' 'driver = "vfs"' 'runroot = "/run/containers/storage"' \\
    'graphroot = "/var/lib/containers/storage"' > /etc/containers/storage.conf
printf '%s\\n' '[containers]' 'pids_limit = 0' 'default_ulimits = []' 'keyring = false' \\
    '[engine]' 'cgroup_manager = "cgroupfs"' 'runtime = "{_RUNTIME}"' > /etc/containers/containers.conf
{_PACK_IMAGE} | podman import - {IMAGE}"""
