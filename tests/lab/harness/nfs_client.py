"""An NFS client that holds a lock on a file and appends increasing numbers to it, syncing each.

The kernel that the lab hosts share may lack NFS, so the client is a small emulated virtual machine with
Debian's kernel.
"""

import re

from harness.hosts import expect

PACKAGES = ("qemu-system-x86", "busybox-static", "linux-image-cloud-amd64")
LOG = "/root/client.log"
MODULES = (
    "drivers/virtio drivers/net/virtio_net.ko drivers/net/net_failover.ko net/core/failover.ko "
    "net/sunrpc net/dns_resolver fs/nfs fs/nfs_common fs/lockd fs/netfs fs/fscache"
)

# Prints each acknowledged number and its latency in seconds.
WRITER = """\
import fcntl, os, time
log = os.open("/mnt/log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
fcntl.lockf(log, fcntl.LOCK_EX)
number = 0
while True:
    number, started = number + 1, time.monotonic()
    os.write(log, b"%d\\n" % number)
    os.fsync(log)
    print(number, round(time.monotonic() - started, 1), flush=True)
    time.sleep(0.05)
"""
INIT = """\
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
for module in virtio_pci virtio_net nfsv4; do modprobe $module; done
ip addr add 10.0.2.15/24 dev eth0
ip link set eth0 up
ip route add default via 10.0.2.2
until mount -t nfs4 -o addr=$address,clientaddr=10.0.2.15 $address:/nfs /mnt; do sleep 1; done
python3 -IS /writer.py
poweroff -f
"""
START = f"""\
set -e
apt-get install -y --no-install-recommends qemu-system-x86 busybox-static
mkdir -p guest/bin guest/dev guest/proc guest/mnt
cat > guest/writer.py <<'END'
{WRITER}END
cat > guest/init <<'END'
{INIT}END
chmod 755 guest/init
cp /bin/busybox guest/bin
cp --parents -rL /usr/bin/python3 /usr/lib/python3*/encodings guest
cp --parents -L $(ldd /usr/bin/python3 | grep -o '/lib[^ ]*') guest
dpkg -x /opt/packages/linux-image-6*.deb kernel
cd kernel
for part in {MODULES}; do cp --parents -r lib/modules/*/kernel/$part ../guest; done
cp --parents lib/modules/*/modules.* ../guest
cd ../guest
busybox depmod -b . $(ls lib/modules)
find . | busybox cpio -o -H newc > ../guest.cpio
cd ..
cat > client.sh <<'END'
until nc -z -w 1 ADDRESS 2049; do sleep 1; done
exec qemu-system-x86_64 -cpu max -m 256 -display none -no-reboot -serial file:{LOG} \\
    -nic user,model=virtio-net-pci -kernel kernel/boot/vmlinuz-* -initrd guest.cpio \\
    -append "console=ttyS0 quiet panic=-1 address=ADDRESS"
END
systemd-run --same-dir sh $PWD/client.sh
"""


def start(address):
    """Return a shell script that starts the client, which waits until `address` exports /nfs."""
    return START.replace("ADDRESS", address)


def waits_s(lab, host):
    """Return the latency of each acknowledged write, in order."""
    lines = lab.run(host, f"cat {LOG}", status=None, quiet=True).splitlines()
    expect("Traceback (most recent call last):" not in lines, f"the NFS client failed: {lines[-9:]}")
    return [float(line.split()[1]) for line in lines if re.fullmatch(r"\d+ [\d.]+", line)]
