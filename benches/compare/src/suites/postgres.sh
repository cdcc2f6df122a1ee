# shellcheck shell=sh
# Works on the database in DIR/postgres. databases.rs runs this in mount and IPC namespaces of its own.
# Arguments: DIR create SCALE | DIR copy OTHER_DIR | DIR bench PGBENCH_OPTION...
set -eu
dir=$1 step=$2
shift 2

# PostgreSQL refuses to run as root, and another user may be unable to reach DIR by its own path.
mount -n -t tmpfs tmpfs /run
mount -n -t tmpfs tmpfs /dev/shm
mkdir /run/side
mount -n --bind "$dir" /run/side
chmod 755 /run/side
cd /run
export PGDATA=/run/side/postgres PGHOST=/run PGUSER=nobody PGDATABASE=postgres

as_user() { setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups "$@"; }
control() { as_user pg_ctl --timeout=600 --log=/run/log -o '-k /run --listen_addresses=' "$1" || { cat /run/log; false; }; }

case $step in
    create)
        install -d -o nobody "$PGDATA"
        as_user initdb --no-sync --no-locale --auth=trust
        control start
        pgbench --initialize --quiet --scale="$1"
        psql -X -c 'create extension pg_prewarm'
        control stop
        ;;
    copy)
        cp -a "$1/postgres" "$PGDATA"
        as_user initdb --sync-only
        ;;
    bench)
        control start
        psql -X -c "select pg_prewarm(oid) from pg_class where relname like 'pgbench%'"
        pgbench --no-vacuum --protocol=prepared "$@"
        control stop
        ;;
esac
