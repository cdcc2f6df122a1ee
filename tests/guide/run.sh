#!/usr/bin/env bash
# Prepares the machines or containers on which the examples of the guide and the README run.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)

usage() {
    cat <<'TEXT'
usage: tests/guide/run.sh [--write] tasks | repairs | readme | upgrade OLDER | all OLDER

Runs the commands of docs/guide, and compares their output with the pages. With --write, it replaces the outputs
that differ. tests/guide/pages.py describes how to write an example.

  tasks     the everyday tasks, on throw-away machines with systemd; the gate runs this part
  repairs   maintenance, growth and troubleshooting, on such machines
  upgrade   the upgrade of a cluster from OLDER, which is the program of the last release
  readme    the README's failover, in Docker, on the ports of docker-compose.yml

POHMELFS_BIN names the program. Exit code 77 means that the test cannot run on this machine.
TEXT
}

flags=()
if [ "${1:-}" = --write ]; then flags=(--write); shift; fi
case $#:${1:-} in
    1:tasks | 1:repairs | 1:readme | 2:upgrade) part=$1 ;;
    2:all)
        for part in tasks repairs readme; do "$0" "${flags[@]}" "$part"; done
        exec "$0" "${flags[@]}" upgrade "$2"
        ;;
    1:-h | 1:--help) usage; exit 0 ;;
    *) usage >&2; exit 2 ;;
esac
follow() { PYTHONPATH=$root/tests python3 -B -u -m guide "${flags[@]}" "$part" "$@"; }
# shellcheck source=tests/package/apart.sh
. "$root/tests/package/apart.sh"

if [ "$part" = readme ]; then
    needs curl jq python3
    docker compose version >/dev/null || skip "docker compose"
    # The page leaves out the progress, whose order varies. Errors still show.
    export COMPOSE_PROGRESS=quiet
    export COMPOSE_PROJECT_NAME=pohmelfs-readme-$$ POHMELFS_IMAGE=pohmelfs:readme-$$
    "$root/scripts/image" --program "$(realpath "${POHMELFS_BIN:-$("$root/scripts/static")}")" "$POHMELFS_IMAGE"
    cd "$root"
    work=$(mktemp -d)
    trap 'docker compose down --volumes; docker rmi "$POHMELFS_IMAGE"; rm -r "$work"' EXIT
    follow "$work"
    exit
fi
if [ $$ != 1 ]; then
    needs python3 /usr/bin/{curl,jq,rclone,sqlite3}
    run_apart "${flags[@]}" "$@"
    exit
fi

mount -t tmpfs -o mode=755 tmpfs "$work"
# shellcheck source=tests/package/machines.sh
. "$root/tests/package/machines.sh"
POHMELFS_BIN=${2:-$POHMELFS_BIN} "$root/scripts/package" --quick --out "$work/packages" deb
[ "$part" != upgrade ] || "$root/scripts/package" --quick --out "$work/packages/new" --revision 2 deb

names=(host1 host2 host3 host4 host5 admin client lab) machines=()
for index in "${!names[@]}"; do
    name=${names[index]}
    boot $((index + 1)) "$name"
    machines+=("$name=${init_of[$name]}")
    # The disks are in memory, and take only what is written to them.
    on "$name" 'ln -s /packages/* /root/; mkdir /ssd /disk1 /disk2 /disk3 /backup
        mount -t tmpfs -o mode=755,size=200G ssd /ssd'
    for disk in disk1 disk2 disk3 backup; do on "$name" "mount -t tmpfs -o mode=755,size=4T $disk /$disk"; done
done
follow "$work" "${machines[@]}"
