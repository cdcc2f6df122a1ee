#!/usr/bin/env bash
# Root adds, replaces and removes the disks of a server that has keys and runs as another user. Bad input
# changes nothing. Arguments: the program, and an empty directory. Needs its own mounts and network.
set -Eeuo pipefail
root=$2 port=23000 server=
unset POHMELFS_KEY POHMELFS_KEYS
umask 022
ip link set lo up
mount -t tmpfs -o mode=755 tmpfs "$root"
cd "$root"
touch pohmelfs && mount --bind "$1" pohmelfs
PATH=$root:$PATH
trap 'echo "FAILED in lines $LINENO ${BASH_LINENO[*]}"; pohmelfs status || true; tail -n 20 log' ERR
trap stop EXIT
stop() { [ -z "$server" ] || { kill "$server"; wait "$server"; server=; }; }
await() { for _ in $(seq 300); do "$@" && return; sleep 0.2; done; false; }
status_has() { [[ $(pohmelfs status --json 2>&1) == *"$1"* ]]; }
is_healthy() { status_has $'\n  "health": "ok"' && pohmelfs health "127.0.0.1:$((port + 50))"; }
start() { setpriv --reuid 65534 --regid 65534 --clear-groups pohmelfs serve --config "$file" >>log 2>&1 & server=$!; }
plug() { mkdir -p "$1" && mount -t tmpfs -o size=1g,mode=755 tmpfs "$1"; }
disk() { pohmelfs disk "$@" --config "$file"; }
state() { cat "$file"; find bay* etc -maxdepth 1 -not -name 'pohmelfs-data.*' -printf '%p %U %m\n' | sort; }
refused() { # CAUSE ARGUMENTS...
    local before told
    before=$(state)
    if told=$(trap - ERR; disk "${@:2}" 2>&1); then false; fi
    echo "$told"
    [[ $told == *"$1"* && $(state) == "$before" ]]
}
advice() { pohmelfs status --json | grep -o "pohmelfs disk $1[^\`]*" | tail -n 1; }

plug bay1
mkdir bay2 etc
install -d -o 65534 meta-1 bay1/data-1
pohmelfs init --hosts "127.0.0.1:$port" --out etc --meta-dir "$root" --data-dirs "$root/bay1"
rm etc/*.key && install -o 65534 -m 600 etc/pohmelfs-keys/127*.key etc/
file=$(echo "$root"/etc/*.toml)
export POHMELFS_CLUSTER=127.0.0.1:$port POHMELFS_KEY=$root/etc/pohmelfs-keys/admin.key
start
await is_healthy
head -c 300000 /dev/urandom >content
pohmelfs fs put content /file

refused "not mounted" add bay2
refused "mount its disk" add bay9/data
refused "not a directory of data-1" remove bay2
refused "cluster remove data-1" remove bay1
plug bay2
chown 1234 bay2 && refused "belongs to user 1234" add bay2
chown 0 bay2 && touch bay2/photo && refused "is not empty" add bay2
rm bay2/photo

for outcome in "done" "already so"; do [[ $(disk replace bay1 bay2) == "$outcome"* ]]; done
umount bay1
plug bay3
# An editor saves the configuration in UTF-16.
iconv -t UTF-16 "$file" >saved && cat saved >"$file"
for outcome in "done" "already so"; do [[ $(disk add bay3) == "$outcome"* ]]; done
pohmelfs workers pause shift

# The advice for a dead disk works as it is printed.
for verb in replace "remove --lost"; do
    stop
    umount bay3
    start
    await status_has "pohmelfs disk $verb"
    refused "not mounted" replace bay3
    refused "--lost" remove bay3
    [ "$verb" != replace ] || plug bay3
    eval "$(advice "$verb")"
    await is_healthy
done

stop
for role in meta data; do [[ $(timeout 60 pohmelfs $role --config "$file" 2>&1 || true) == *"belongs to user 65534"* ]]; done
[ -z "$(find meta-1 bay2 -user 0)" ]
start
await is_healthy
pohmelfs fs get /file copy
cmp content copy
