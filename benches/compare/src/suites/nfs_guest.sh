# shellcheck shell=bash
# The first process of the guest of nfs.rs, whose root is that of the host. It exports a directory in memory,
# mounts that over loopback, and runs the tasks of daily.sh. Argument: the delay of a packet in microseconds.
set -euo pipefail
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

mount -t proc proc /proc
mount -t sysfs sysfs /sys
for dir in /run /var/lib/nfs; do mount -t tmpfs tmpfs $dir; done
mkdir -p /run/{lib,served,mounted} /var/lib/nfs/v4recovery
: >/var/lib/nfs/etab
ln -s /usr/lib/uml/modules /run/lib/modules
modprobe --dirname /run --all nfsd nfsv4 sch_netem
ip link set lo up

mount -t nfsd nfsd /proc/fs/nfsd
mount -t tmpfs tmpfs /run/served
exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/run/served
rpc.mountd --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --grace-time 10

attach() { mount -t nfs4 -o vers=4.2 127.0.0.1:/ /run/mounted; }
rpc_count() { awk '/^rpc / { print $2 }' /proc/net/rpc/nfs; }

run_tasks() { # COLUMN
    local dir task before millis
    dir=$(mktemp -d -p /run/mounted)
    for task in $(bash "$TMPDIR/daily.sh"); do
        if [[ $task == cold* ]]; then
            umount /run/mounted
            attach
        fi
        before=$(rpc_count)
        millis=$(cd "$dir" && bash "$TMPDIR/daily.sh" "$task")
        echo "figure|$task|$1|$millis"
        [ "$1" != NFS ] || echo "figure|$task|RPCs of NFS|$(($(rpc_count) - before))"
    done
}

attach
# This waits for the end of the server's grace period.
: >/run/mounted/first
run_tasks 'NFS without the delay'
tc qdisc add dev lo root netem delay "$1us"
run_tasks NFS
echo 'all tasks have run'
# The console needs a moment before the kernel ends.
sleep 1
