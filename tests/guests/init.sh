#!/bin/sh
# Process 1 of a guest. The root is the host's, read-only. The variables come from the kernel's command line.
set -eu
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs run /run
mount -t tmpfs nfs /var/lib/nfs

# Debian keeps the modules of this kernel where modprobe does not look.
mkdir /run/lib
ln -s /usr/lib/uml/modules /run/lib/modules
printf '#!/bin/sh\nexec modprobe --dirname /run "$@"\n' >/run/modprobe
chmod +x /run/modprobe
echo /run/modprobe >/proc/sys/kernel/modprobe

# An NFS server tells its clients apart by their names.
hostname "${GUEST_NAME:?}"
ip link set lo up
ip link set vec0 up
ip address add "${GUEST_ADDRESS:?}/24" dev vec0

cd "$(dirname "$0")/.."
exec "${GUEST_PYTHON:?}" -B -u -m guests.agent "$GUEST_ADDRESS"
