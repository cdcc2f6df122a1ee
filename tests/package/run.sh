#!/usr/bin/env bash
# Tests the packages on throw-away machines with systemd.
# shellcheck disable=SC2016  # the shells of the machines expand the scripts in single quotes
set -Eeuo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)

usage() {
    cat <<'TEXT'
usage: tests/package/run.sh [OLDER]

Sets up clusters as a new user would, on machines that have only a package. Then upgrades, removes and
purges the package, and checks that the files of the cluster stay.

With OLDER, the program or the Debian package of the last release, it upgrades a running cluster of that
release instead, under writers and SQLite databases that hold locks.

POHMELFS_BIN names the new program. Exit code 77 means that the test cannot run on this machine.
TEXT
}

if [ $$ != 1 ]; then
    case $#:${1:-} in
        0:) ;;
        1:-h | 1:--help) usage; exit 0 ;;
        1:*) [ -f "$1" ] || { echo "$1 is neither a program nor a package" >&2; exit 2; } ;;
        *) usage >&2; exit 2 ;;
    esac
    # shellcheck source=tests/package/apart.sh
    . "$root/tests/package/apart.sh"
    needs rpmbuild tc
    [ $# = 0 ] || /usr/bin/python3 -c 'import sqlite3' || skip "Python with sqlite3"
    run_apart "$@"
    exit
fi

mount -t tmpfs -o mode=755 tmpfs "${work:?}"
# shellcheck source=tests/package/machines.sh
. "$root/tests/package/machines.sh"
trap 'echo "FAILED in lines $LINENO ${BASH_LINENO[*]}"; for host in "${!init_of[@]}"; do on "$host" "journalctl -n 25" || true; done' ERR
step() { printf '\n== %s (%d s so far)\n' "$*" "$SECONDS"; }
fails() { ! on "$@"; }
says() { [[ $(on "$1" "$2 2>&1 || true") == *"$3"* ]]; }
is_healthy() { [[ $(on host2 'pohmelfs status --json') == *$'\n  "health": "ok"'* ]]; }

# Reads the first code block below a heading of docs/reference/installation.md into `commands`. Fails unless
# the block has COUNT commands.
read_commands() { # HEADING COUNT
    mapfile -t commands < <(sed -n "/^## $1\$/,/^\`\`\`\$/p" "$root/docs/reference/installation.md" | sed '1,/^```sh/d; $d; s/ *#.*//; s/^sudo //')
    [ "${#commands[@]}" = "$2" ]
}

step "packages and machines"
mkdir -m 755 "$work/packages"
head -c 9000000 /dev/urandom >"$work/packages/file"
for number in 1 2 3; do boot "$number"; done
# shellcheck source=tests/package/old_level.sh
. "$root/tests/package/old_level.sh"

if [ $# != 0 ]; then
    "$root/scripts/package" --quick --out "$work/packages" deb
    case $1 in
        *.deb) install -D -t "$work/packages/before" "$1" ;;
        *) POHMELFS_BIN=$1 "$root/scripts/package" --quick --out "$work/packages/before" --revision 0 deb ;;
    esac
    waits_for_the_level 'before/*.deb' 'pohmelfs_*.deb'
    # shellcheck source=tests/package/upgrade.sh
    . "$root/tests/package/upgrade.sh"
    step "all held"
    exit
fi

"$root/scripts/package" --quick --out "$work/packages" deb rpm tar
"$root/scripts/package" --quick --out "$work/packages/next" --revision 2 deb rpm
# shellcheck source=tests/package/formats.sh
. "$root/tests/package/formats.sh"
waits_for_the_level 'pohmelfs_*.deb' 'next/*.deb'

step "one machine: from the package to a mounted directory"
on host1 'apt install ./pohmelfs_*.deb'
on host1 'pohmelfs try' >"$work/try" &
await grep 'Stop it' "$work/try"
mount=$(grep -o 'pohmelfs mount .*' "$work/try")
on host1 "$mount; cp file ${mount##* }; cmp file ${mount##* }/file"

step "a user who is not root can try it too; stopping leaves nothing behind"
on host1 "$(grep -o 'kill [0-9]*' "$work/try")"
wait $!
as_user() { on host1 "HOME=/tmp setpriv --reuid=nobody --regid=nogroup --clear-groups bash -ec ${1@Q}"; }
as_user 'pohmelfs try' >"$work/user" &
await grep 'Stop it' "$work/user"
as_user "$(grep export "$work/user"); pohmelfs fs put file /file; $(grep -o 'kill [0-9]*' "$work/user")"
wait $!
fails host1 'ls -d /tmp/pohmelfs-try-* || grep fuse.pohmelfs /proc/mounts'

step "three machines: one command for the keys, then one file and three commands for each"
init='pohmelfs init --hosts host1,host2,host3 --start --key HOST.key'
for host in host1 host2 host3; do on "$host" 'apt install ./pohmelfs_*.deb'; done
on host1 'cd; pohmelfs keys init --hosts host1,host2,host3'
for host in host1 host2 host3; do cp "$work/host1/root/pohmelfs-keys/$host.key" "$work/$host/root/"; done
fails host2 "${init% --key*}"
says host2 "cd; mkdir /unmounted; ${init/HOST/host2} --data-dirs /unmounted" 'mount its disk'
for command in "$init" 'pohmelfs mount /mnt'; do
    for host in host1 host2 host3; do on "$host" "cd; ${command/HOST/$host}"; done
done
on host1 'cp file /mnt/'
on host3 'cmp file /mnt/file'

step "nobody gets in without a key, and servers keep theirs out of core files"
says host3 'pohmelfs fs ls / --cluster 10.0.0.1:7000' 'needs a key'
says host3 'setpriv --reuid=nobody pohmelfs fs ls /' 'run this as root'
says host3 'exec 3<>/dev/tcp/host1/7010; printf "GET /lookup?path=/ HTTP/1.0\r\n\r\n" >&3; cat <&3' 'only over TLS'
# Check that the server has turned core files off: the kernel then makes root the owner of its files in /proc.
says host3 'stat -c %U "/proc/$(pgrep --full "^pohmelfs meta")/mem"' root

step "the audit log and the hourly dump are off until they are enabled"
fails host1 'systemctl is-enabled pohmelfs-audit'
on host1 'systemctl start pohmelfs-audit; log=/var/log/pohmelfs-audit/audit.jsonl
    timeout 60 sh -c "until test -s $log.cursor; do sleep 0.2; done"; mkdir /mnt/audited; rmdir /mnt/audited
    timeout 60 sh -c "until grep -q /audited $log; do sleep 0.2; done"; systemctl stop pohmelfs-audit'
fails host1 'systemctl is-enabled pohmelfs-dump.timer'
on host1 'systemctl enable --now pohmelfs-dump.timer; systemctl start pohmelfs-dump.service
    systemctl disable --now pohmelfs-dump.timer; set -- /var/backups/pohmelfs/*.dump; pohmelfs dump --verify "$1"'

step "the user, the helper of mount(8), completions and pages"
on host1 'test "$(pgrep --count --uid pohmelfs --full "^pohmelfs (serve|meta|data)")" -ge 2'
on host1 'umount /mnt; mount -t pohmelfs host2:/ /mnt; cmp file /mnt/file; umount /mnt'
on host1 '. /usr/share/bash-completion/completions/pohmelfs; set +u; COMP_WORDS=(pohmelfs ser) COMP_CWORD=1
    _pohmelfs pohmelfs ser pohmelfs; test "${COMPREPLY[*]}" = serve'
on host1 'zgrep -c EXAMPLES /usr/share/man/man1/pohmelfs-config-check.1.gz; test -z "$(dpkg --verify pohmelfs)"'
has_notices host1 /usr/share/doc/pohmelfs
if command -v logrotate; then
    on host1 'logrotate --force --state /tmp/rotated /etc/logrotate.d/pohmelfs; test -s /var/log/pohmelfs/mount-mnt.log.1.gz'
fi

step "an upgrade restarts the servers, and replaces the program of the mount under an open file"
before=$(on host2 'systemctl show --value -p MainPID pohmelfs')
on host2 "exec 7</mnt/file; dpkg -i next/*.deb >/tmp/upgraded; grep '/mnt is served by' /tmp/upgraded
    systemctl is-active pohmelfs; test ! -e /proc/$before; cmp file - <&7"
await is_healthy

step "a disk is added and removed while the service runs"
on host2 'mkdir -p /srv/new; mount -t tmpfs -o mode=755 tmpfs /srv/new; pohmelfs disk add /srv/new
    systemctl show -p Wants pohmelfs | grep srv-new.mount; pohmelfs disk remove /srv/new; umount /srv/new'

step "the service does not start without the disk of its metadata"
on host1 'systemctl stop pohmelfs; mkdir /disks
    for name in meta-1 data-1; do
        mv /var/lib/pohmelfs/$name /disks/
        echo "/disks/$name /srv/a\040disk/$name none bind,noauto" >>/etc/fstab
    done
    sed -i "s|/var/lib/pohmelfs|/srv/a disk|" /etc/pohmelfs/pohmelfs.toml
    sed -i.good "1s/none bind,/ext4 /" /etc/fstab; systemctl daemon-reload'
fails host1 'systemctl start pohmelfs'
step "without a disk of blocks, the metadata server runs"
on host1 'sed "2s/none bind,/ext4 /" /etc/fstab.good >/etc/fstab; systemctl daemon-reload; systemctl start pohmelfs'
await on host1 'pohmelfs health host1:7010'
step "after a power cut it starts by itself, and mounts its disks first"
on host1 'mv /etc/fstab.good /etc/fstab'
cut_power host1
boot 1
await on host1 'pohmelfs health host1:7010; pohmelfs health host1:7050'
on host1 'mountpoint "/srv/a disk/meta-1"; mountpoint "/srv/a disk/data-1"'

# shellcheck source=tests/package/shutdown.sh
. "$root/tests/package/shutdown.sh"

step "removing keeps the configuration, and purging keeps the files"
on host2 'pohmelfs umount /mnt'
on host3 'pohmelfs umount /mnt'
on host1 'systemctl stop pohmelfs'
for host in host2 host3; do
    on "$host" 'dpkg --remove pohmelfs; test -s /etc/pohmelfs/pohmelfs.toml; test ! -e /usr/bin/pohmelfs'
    fails "$host" 'systemctl is-active pohmelfs'
    on "$host" 'dpkg --purge pohmelfs; test -z "$(find /etc /var/log -name "*pohmelfs*")"'
done
for host in host2 host3; do on "$host" "dpkg -i next/*.deb; cd; ${init/HOST/$host}"; done
await on host3 'pohmelfs fs cat /file | cmp - file'

# shellcheck source=tests/package/replace.sh
. "$root/tests/package/replace.sh"

step "servers without keys say that they are open"
for host in host2 host3; do
    on "$host" 'sed -i "s/^key_file.*/allow_keyless = true/" /etc/pohmelfs/pohmelfs.toml; systemctl restart pohmelfs'
done
await says host3 'pohmelfs status' 'data-2, data-3: '
says host3 'pohmelfs status' 'no-keys'
says host3 'journalctl -u pohmelfs' 'no-keys'
step "all held"
