#!/usr/bin/env bash
# Machines keep their disks and roles when they are reinstalled or replaced, and blocks go only to chosen
# disks. Arguments: the program, and an empty directory. Needs its own mounts and network.
# shellcheck disable=SC2016  # the shells of the machines expand the scripts in single quotes
set -Eeuo pipefail
root=$2 file=/etc/pohmelfs/pohmelfs.toml holders=()
unset POHMELFS_KEY POHMELFS_KEYS
umask 022
ip link set lo up
mount -t tmpfs -o mode=755 tmpfs "$root"
cd "$root"
touch pohmelfs && mount --bind "$1" pohmelfs
export PATH=$root:$PATH POHMELFS_CLUSTER=127.0.0.1:7000,127.0.0.2:7000 POHMELFS_THREADS=1
trap 'echo "FAILED in lines $LINENO ${BASH_LINENO[*]}"; pohmelfs status || true; tail -n 30 log' ERR
trap 'for n in "${!holders[@]}"; do on "$n" systemctl stop; kill "${holders[n]}"; done' EXIT

# A machine is a mount namespace, with this in the place of systemd.
cat >systemctl <<'END'
#!/usr/bin/env bash
if [[ $1 =~ ^(stop|restart)$ && -e /run/service ]]; then
    kill "$(</run/service)"
    flock /run/service rm /run/service
fi
if [[ $1 == *start && ! -e /run/service ]]; then
    exec 9>/run/service && flock 9
    setpriv --reuid pohmelfs --regid pohmelfs --clear-groups pohmelfs serve >>"${0%/*}/log" 2>&1 &
    echo $! >&9
fi
END
chmod +x systemctl
await() { for _ in $(seq 600); do "$@" && return; sleep 0.2; done; false; }
on() { nsenter --mount --target "${holders[$1]}" bash -ec "${*:2}"; }
plug() { on "$1" "mkdir -p /mnt/$2; mount -t tmpfs -o size=2g,mode=755 tmpfs /mnt/$2"; }
boot() {
    unshare --mount bash -ec 'for top in /run /mnt /var/lib; do mount -t tmpfs -o mode=755 tmpfs $top; done
        mkdir -p /run/{systemd/system,etc,work}
        mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
        rm -rf /etc/pohmelfs
        echo pohmelfs:x:4001:4001::/: >/etc/passwd; echo pohmelfs:x:4001: >/etc/group
        touch "booted-$0"; exec sleep 900' "$1" &
    holders[$1]=$!
    await test -e "booted-$1"
}
join() { on "$1" pohmelfs init --no-keys --join "$POHMELFS_CLUSTER" --this "127.0.0.$1" --start "${@:2}"; }
says() { told=$(trap - ERR; "${@:2}" 2>&1) || true; echo "$told"; [[ $told == *"$1"* ]]; }
lacks() { ! on "$1" grep -E "'$2'" $file; }
is_down() { pohmelfs cluster members | grep -E "$1 .*(suspect|down)"; }
has_all_disks() { pohmelfs health 127.0.0.2:7050 && ! says "[disk-" pohmelfs status >/dev/null; }
for n in 1 2 3 4; do boot "$n"; done
for disk in a b c ssd ssd2; do plug 2 "$disk"; done

echo "== blocks go only to chosen disks"
found="pohmelfs init --no-keys --hosts 127.0.0.1 --start"
says "with --data-dirs" on 1 "$found --fast-dirs /mnt"
on 1 "test ! -e $file; $found"
await pohmelfs health 127.0.0.1:7050
says "with --data-dirs" join 2 --fast-dirs /mnt/ssd
join 2 --meta --meta-dir /mnt/ssd --data-dirs /mnt/a --fast-dirs /mnt/ssd

echo "== a replacement gets the roles of the old machine"
join 3 --meta-only
says "give --fast-dirs" join 4 --replace 127.0.0.2
says "give --data-dirs" join 4 --replace 127.0.0.1 --meta-only
for _ in 1 2; do
    join 4 --replace 127.0.0.3
    lacks 4 '\[data|127.0.0.3|join = true'
done
on 3 systemctl stop
on 4 "systemctl stop; rm $file"
await join 4
lacks 4 '\[data'

echo "== a reinstalled machine finds the directories of all commands"
on 2 "pohmelfs disk add /mnt/b; pohmelfs disk add /mnt/c/blocks; systemctl stop; rm $file
    cp -a /mnt/c/blocks /mnt/c/aside; sed -i s/4001/4002/g /etc/passwd /etc/group"
await is_down data-2
await says "disk flags again" join 2
disks="--meta-dir /mnt/ssd --data-dirs /mnt/a,/mnt/b,/mnt/c --fast-dirs /mnt/ssd"
says "chown -R" join 2 "$disks"
on 2 "test ! -e $file; $(grep -o 'chown -R[^`]*' <<<"$told")"
join 2 "$disks"
says '["/mnt/a/data-2", "/mnt/b", "/mnt/c/blocks"]' on 2 grep directories $file

echo "== a path in an advice means itself, and a new SSD serves both of its servers"
on 2 "systemctl stop; sed -i 's|/mnt/b|&/data-2|' $file; install -d -o pohmelfs /mnt/b/data-2; umount /mnt/ssd"
plug 2 ssd
on 2 "systemctl start"
await says "meta-2 was on the old disk too" on 2 pohmelfs disk replace /mnt/ssd
await pohmelfs health 127.0.0.2:7050
on 2 pohmelfs disk add /mnt/b
lacks 2 /mnt/b/
await has_all_disks
await pohmelfs health 127.0.0.2:7010
await pohmelfs health 127.0.0.2:7060
says "meta-2 still uses" on 2 pohmelfs disk replace /mnt/ssd /mnt/ssd2

echo "== a removed server frees its disk"
pohmelfs cluster remove data-2-fast
await says "pohmelfs: this data server was removed" on 2 pohmelfs disk add --fast /mnt/ssd2
says "belongs to data server 10102" join 2 --fast-dirs /mnt/ssd2
join 2
on 2 umount /mnt/ssd2
lacks 2 '\[fast'

echo "== a machine that had no disk flags needs none after a reinstallation"
on 3 "rm -r $file /var/lib/pohmelfs/*"
await join 3
on 3 "systemctl stop; rm -r $file /var/lib/pohmelfs/*"
await join 3
