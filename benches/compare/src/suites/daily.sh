# shellcheck shell=bash
# Without an argument, lists the tasks of nfs.rs in their order. With one, runs that task in the current
# directory, and prints its milliseconds. A cold task needs a new mount. The inputs are in TMPDIR.
set -euo pipefail
export LC_ALL=C

unpack() { mkdir tree && tar -xf "$TMPDIR/tree.tar" -C tree && sync tree; }
cold_list() { ls -lR tree; }
cold_search() { grep -rc word tree || [ $? = 1 ]; }
warm_search() { cold_search; }
cold_copy() { cp -a tree copy && sync copy; }
small_syncs() { dd if="$TMPDIR/noise" of=small bs=4K count=100 oflag=dsync status=none; }
large_syncs() { dd if="$TMPDIR/noise" of=large bs=256K count=50 oflag=dsync status=none; }
saves() {
    perl -MIO::Handle -e 'for my $version (1 .. 50) {
        open my $draft, ">", "draft" or die $!;
        print $draft "$version " x 8000;
        $draft->flush && $draft->sync && close $draft && rename "draft", "letter" or die $!;
    }'
}
commits() { { echo 'create table notes(body);' && seq -f 'insert into notes values (%g);' 50; } | sqlite3 notes; }
cold_remove() { rm -r tree && sync .; }

if [ $# = 0 ]; then
    printf '%s\n' unpack cold_list cold_search warm_search cold_copy small_syncs large_syncs saves commits cold_remove
    exit
fi
began=${EPOCHREALTIME/./}
"$1" >/dev/null
echo $(((${EPOCHREALTIME/./} - began) / 1000))
