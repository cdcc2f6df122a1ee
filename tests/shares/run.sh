#!/usr/bin/env bash
# NFS-Ganesha and Samba, configured as in docs/reference/nfs-smb.md, show at once what another mount has changed.
# Named streams work for ordinary users, and outlive a restart.
# Runs in namespaces of its own. POHMELFS_BIN names the program.
set -Eeuo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)

if [ $$ != 1 ]; then
    if ! hash ganesha.nfsd smbd smbclient nfs-ls; then
        echo "install nfs-ganesha nfs-ganesha-vfs libnfs-utils samba samba-vfs-modules smbclient;" \
            "an executable /usr/sbin/policy-rc.d that exits with 101 keeps their services from starting" >&2
        exit 1
    fi
    POHMELFS_BIN=$(realpath "${POHMELFS_BIN:-$("$root/scripts/static")}")
    export POHMELFS_BIN
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$work"
    exit
fi

cd "$1"
chmod 755 .
trap 'echo "failed in line $LINENO"; tail -n 20 ./*.log' ERR
pohmelfs() { "$POHMELFS_BIN" "$@"; }
await() { for _ in $(seq 120); do "$@" &>/dev/null && return; sleep 1; done; "$@"; }
configuration() {
    sed -n "/^\`\`\`$1/,/^\`\`\`\$/p" "$root/docs/reference/${2:-nfs-smb}.md" | sed "1d; \$d; s|/mnt/pohmelfs|$PWD/served|; s|192.0.2.0/24|127.0.0.1|"
}
nfs() { echo "nfs://127.0.0.1/pohmelfs/dir$1?version=4"; }
smb() { smbclient --configfile smb.conf --user "${2:-daemon}%secret" --directory dir --command "$1" //127.0.0.1/pohmelfs; }
# Starts Samba, with the recipe as changed by a script for sed.
start_samba() {
    { printf '[global]\ninterfaces = 127.0.0.1\nload printers = no\n'; configuration samba | sed "$1"; } >smb.conf
    for user in root daemon bin; do printf 'secret\nsecret\n' | smbpasswd -c smb.conf -s -a "$user"; done
    setsid smbd --foreground --no-process-group --debug-stdout --configfile "$PWD/smb.conf" &>>samba.log &
    samba=$!
    await smb ls
}
# Stops Samba, and mounts the cluster under another device number, as a reboot may.
remount() {
    local device
    device=$(stat -c %d served)
    kill -- "-$samba"
    wait "$samba" || true
    while [ "$(stat -c %d served)" = "$device" ]; do
        await pohmelfs umount served
        mount -t tmpfs tmpfs "$(mktemp -d -p .)"
        pohmelfs mount -o fence=file,log=served.log served
    done
}
has_stream() {
    rm -f got
    smb "get $1 got" bin
    cmp got "$2"
}
both_read() {
    nfs-cat "$(nfs "/$1")" | cmp - "other/dir/$1"
    smb "get $1 got"
    cmp got "other/dir/$1"
}
both_list() {
    [ "$(nfs-ls "$(nfs '')" | awk -v name="$1" '$0 ~ name { n++ } END { print n + 0 }')" = "$2" ]
    [ "$(smb ls | awk -v name="$1" '$0 ~ name { n++ } END { print n + 0 }')" = "$2" ]
}

ip link set lo up
# Without a second address, getaddrinfo(3) takes the machine for one without IPv4.
ip address add 127.0.0.2/8 dev lo
for directory in /run /var/lib /var/log /var/cache; do mount -t tmpfs tmpfs "$directory"; done
mkdir -p served other /run/ganesha /var/lib/nfs/ganesha /var/lib/samba/private /var/{log,cache}/samba
unset POHMELFS_KEY
export POHMELFS_CLUSTER=127.0.0.1:7000
pohmelfs init --hosts 127.0.0.1 --no-keys --meta-dir "$PWD" --data-dirs "$PWD" >/dev/null
pohmelfs serve --config 127.0.0.1.toml &>servers.log &
await pohmelfs status
pohmelfs mount -o fence=file,log=served.log served
pohmelfs mount -o separate,log=other.log other
mkdir -m 777 other/dir

{ configuration ganesha; echo 'NFSV4 { Graceless = true; }'; } >ganesha.conf
ganesha.nfsd -F -f "$PWD/ganesha.conf" -L "$PWD/ganesha.log" &
ganesha=$!
start_samba ''
await nfs-ls "$(nfs '')"

echo "== bytes go in and out unchanged"
head -c 5000000 /dev/urandom >large
head -c 3000 large >small
head -c 65535 large >stream
smb 'put large large; put stream large:stream; get large:stream got'
cmp stream got
nfs-cp small "$(nfs /small)"
chmod 644 other/dir/small
for name in large small; do
    cmp "$name" "other/dir/$name"
    both_read "$name"
done

echo "== appends, new names and renames of another mount show at once"
echo more >>other/dir/small
both_read small
both_list name- 0
touch other/dir/name-{1..300}
both_list name- 300
mv other/dir/small other/dir/large
both_list small 0
both_read large

echo "== both servers go on with the next program of the mount"
pohmelfs mount --replace served
echo again >>other/dir/large
both_read large
kill "$ganesha"
wait "$ganesha" || true

echo "== the streams of two users outlive a restart and a rename"
for user in daemon bin; do smb "put small $user; put stream $user:AFP_Resource" "$user"; done
remount
mv other/dir/bin other/dir/moved
start_samba ''
for name in daemon moved; do has_stream "$name:AFP_Resource" stream; done

echo "== streams come over from streams_depot, also those that a restart has hidden"
for commands in 'put small old; put small old:hidden; put small old:both' 'put stream old:both'; do
    remount
    start_samba s/streams_xattr/streams_depot/
    smb "$commands" root
done
remount
configuration python | (cd served && python3 -)
rm -r served/.streams
start_samba ''
has_stream old:hidden small
has_stream old:both stream

echo "== with fruit, a resource fork may be longer than an attribute"
remount
start_samba 's/streams_xattr/fruit &\nfruit:metadata = stream/'
smb 'put small font; put large font:AFP_Resource'
has_stream font:AFP_Resource large
has_stream old:both stream
echo "all held"
