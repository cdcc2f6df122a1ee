#!/usr/bin/env bash
# The life of a mirror. mirrors.rs runs this as root, with the program, `ssh` or `direct`, and the address and
# the HTTP address of the near cluster and of the far one, and the process id of the near data server.
set -Eeuo pipefail
trap 'echo "mirrors.sh: line $LINENO (${BASH_LINENO[*]}) failed: $BASH_COMMAND" >&2; tail -n 5 ./*.said >&2' ERR
trap 'jobs -p | xargs -r kill -9 2>/dev/null || true; umount -l near far cut 2>/dev/null || true' EXIT
export LC_ALL=C PATH=$PWD/bin:$PATH NEAR=$3 FAR=$5 POHMELFS_CLUSTER=$3
transport=$2 near_http=$4 far_http=$6 near_data=$7
near() { pohmelfs "$@"; }
far() { POHMELFS_CLUSTER=$FAR pohmelfs "$@"; }
at() { # SIDE DIR
    local server=${1^^}
    if [ "$transport" = ssh ]; then echo "$1:$2"; else echo "pohmelfs://${!server}$2"; fi
}
is() { [ "$1" = "$2" ] || { echo "'$1' instead of '$2'" >&2; return 1; }; }
says() { "${@:2}" >last.said 2>&1 && grep -q -- "$1" last.said; }
fails() { ! "${@:2}" >last.said 2>&1 && grep -q -- "$1" last.said; }
lacks() { "${@:2}" >last.said 2>&1 && ! grep -q -- "$1" last.said; }
# Only something that is broken misses this deadline.
soon() {
    local deadline=$((SECONDS + 120))
    until "$@" >soon.said 2>&1; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 0.1
    done
}
mkdir bin near far cut
ln -s "$1" bin/pohmelfs
cat >bin/ssh <<'END'
#!/usr/bin/env bash
server=${1^^}
POHMELFS_CLUSTER=${!server} exec bash -c "$2"
END
# Release 0.6 answers the requests of a backup, and does not know those of a mirror.
cat >bin/older <<'END'
#!/bin/sh
sed -u 's/^{"Mirror/{"Unknown/' | pohmelfs "$@"
END
chmod +x bin/ssh bin/older
for side in near far; do $side mount -o separate,noatime --log-file "$PWD/$side.log" $side; done
listing() (cd "$1" && find . -printf '%p %M %U:%G %n %T@\n' | sort)
same() { diff <(listing near/home) <(listing far/home) && diff -r --no-dereference near/home far/home; }
snapshots() { for side in near far; do $side snapshot ls --json | sed 's/.*"name":"\([^"]*\)".*/\1/'; done; }
field() { "$1" mirror status /home --json | sed -n "s/^ *\"$2\": \"\?\([^\",]*\).*/\1/p"; }
roles() { is "$(field near role) $(field far role)" "$1"; }
forth() { near mirror run /home --to "$(at far /home)" --once "$@"; }
back() { far mirror run /home --to "$(at near /home)" --once "$@"; }
# A round does not wait long for a mount, so a busy machine may need another one.
brings() { "$1" && same; }
state() {
    for side in near far; do $side mirror status --json | grep -v 'lag_secs\|alarm'; done
    snapshots
    find near far -printf '%p %y\n' | sort
}
refused() { # PATTERN COMMAND...
    local before
    before=$(state)
    fails "$@"
    diff <(echo "$before") <(state)
}

echo 'bad input is refused with its cause, and changes nothing'
mkdir -p near/{home/a,other} far/{full,other}
echo first >near/home/a/text
ln near/home/a/text near/home/link
ln -s a/text near/home/symlink
echo mine >far/full/file
sync near/home/a/text near/{home,other} far/full/file far/{full,other}
refused 'not empty' near mirror setup /home --to "$(at far /full)"
refused 'needs another cluster' near mirror setup /home --to ./disk
refused 'no end of a mirror' forth
if [ "$transport" = ssh ]; then
    refused 'upgrade its program' near mirror setup /home --to far:/home --remote-program older
fi
says 'do not travel.*quotas' near mirror setup /home --to "$(at far /home)"
near mirror setup /home --to "$(at far /home)"
roles 'source target'
refused 'from 1s to 1d' forth --interval 0s
refused 'target of another mirror' near mirror setup /other --to "$(at far /home)"
refused 'source of another mirror' near mirror setup /home --to "$(at far /second)"
refused 'target of another mirror.*mirror switch' far mirror setup /home --to "$(at near /home)"
refused 'source of another mirror' far mirror setup /other --to "$(at near /home)"
refused 'cannot be nested' near mirror setup /home/a --to "$(at far /second)"
refused 'cannot be nested' near mirror setup / --to "$(at far /second)"
refused 'cannot be nested' far mirror setup /other --to "$(at near /home/inside)"
refused 'no complete round' far mirror promote /home

echo 'rounds keep hard links, and the latest one has a stable path'
latest=far/home/.snapshot/mirror-latest
linked() { is "$(stat -c %i "$@" | sort -u | wc -l) $(stat -c %h "$1")" "1 $#"; }
soon brings forth
linked far/home/{a/text,link}
soon says '^first$' cat $latest/link
echo second >near/home/link
mv near/home/a near/home/b
ln near/home/link near/home/b/third
soon brings forth
linked far/home/{b/text,b/third,link}
soon says '^second$' cat $latest/b/third
[ ! -e $latest/a ]

echo 'the target refuses root'
for change in 'touch new' 'mkdir new' 'rm link' 'mv link new' 'ln link new' 'chmod 600 link' 'echo x >>link'; do
    fails 'Read-only file system' bash -c "cd far/home && $change"
done
fails EROFS far fs mkdir /home/new
same

echo 'an idle round takes no snapshot, and resets the lag'
soon says '"snapshot":null' forth --json
before=$(snapshots) as_of=$(field far as_of_ns)
says '"snapshot":null' forth --json
is "$(snapshots)" "$before"
[ "$(field far as_of_ns)" -gt "$as_of" ]

echo 'of two commands one works, and the other takes over'
home=$(at far /home)
pohmelfs mirror run /home --to "$home" --interval 1s >first.said 2>&1 &
first=$!
soon grep 'is current' first.said
pohmelfs mirror run /home --to "$home" --interval 1s >second.said 2>&1 &
second=$!
soon grep 'works: waiting' second.said
kill -9 $first
wait $first || true
echo later >near/home/later
soon says '^later$' cat $latest/later
soon grep 'is current' second.said

echo 'a full target raises an alarm on both sides, until it has room'
status() { "$1" status || true; }
trouble() { says "^pohmelfs_mirror_trouble{.*} $2\$" curl -sS --noproxy '*' "http://$1/metrics"; }
far quota set /home --bytes 1M
head -c 12M /dev/urandom >near/home/film
for side in near far; do
    soon says 'ALARM: .*\(quota\|room\)' $side mirror status
    soon says mirror-trouble status $side
done
for http in "$near_http" "$far_http"; do soon trouble "$http" 1; done
is "$(cat $latest/later)" later
far quota set /home --bytes 1G
soon cmp near/home/film $latest/film
for side in near far; do
    soon lacks ALARM $side mirror status
    soon lacks mirror-trouble status $side
done
for http in "$near_http" "$far_http"; do soon trouble "$http" 0; done
rm near/home/film

echo 'a source that has left its path raises an alarm'
mv near/home near/away
soon says 'ALARM: the source is no longer at /home' near mirror status
mv near/away near/home
soon lacks ALARM near mirror status

echo 'a switch under a writer loses no write that has returned'
mkdir near/home/made
touch appended created
(
    exec 8>>near/home/log
    for ((n = 1; ; n++)); do
        echo $n >&8 || break
        echo $n >>appended
        echo $n >near/home/made/$n || break
        echo $n >>created
        sleep 0.02
    done
    touch stopped
) 2>writer.said &
soon grep -x 10 created
says '^switched' near mirror switch /home --to "$home"
roles 'target source'
soon test -e stopped
grep 'Read-only file system' writer.said
is "$(head -n "$(wc -l <appended)" far/home/log)" "$(cat appended)"
is "$(sed 's|^|far/home/made/|' created | xargs cat)" "$(cat created)"
soon same
says 'nothing was changed' near mirror switch /home --to "$home"
soon grep 'is the target: waiting' second.said
says "mirror $second on" near clients
kill $second
wait $second || true
lacks "mirror $second on" near clients
echo switched >far/home/switched
soon brings back

echo 'a promotion supersedes the source, whose demotion lists what it never sent'
echo lost >far/home/never-sent
sync far/home/never-sent
says '"moment_ns": [1-9]' near mirror promote /home --json
roles 'source source'
parted=$(date +%s%N)
echo promoted >near/home/promoted
fails 'was promoted' back
[ ! -e near/home/never-sent ]
says 'ALARM: .*demote' far mirror status
far mirror demote /home --to "$(at near /home)" --json >demote.said
is "$(grep -c '"path": ".*never-sent"' demote.said) $(grep -c '"path": ".*switched"' demote.said || true)" '1 0'
kept=$(sed -n 's/.*"kept": "\([^"]*\)".*/\1/p' demote.said)
roles 'source target'
fails 'Read-only file system' touch far/home/new

echo 'a demoted side that is promoted before any round has only the moment at which the two have parted'
far mirror promote /home --json >promote.said
[ "$(sed -n 's/.*"moment_ns": \([0-9]*\).*/\1/p' promote.said)" -lt "$parted" ]
far mirror demote /home --to "$(at near /home)" >/dev/null
roles 'source target'

echo 'the way back makes both sides equal, and a snapshot keeps the rest'
soon brings forth
is "$(cat far/home/promoted "far/home/.snapshot/$kept/never-sent" | xargs)" 'promoted lost'
[ ! -e far/home/never-sent ]

echo 'a switch waits for a mount that was cut off, until that has stored its changes'
pohmelfs mount --foreground -o separate,writeback,session_ttl=3 cut >cut.said 2>&1 &
cut=$!
soon mkdir cut/home/cut
for n in {1..20}; do echo "$n" >"cut/home/cut/$n"; done
head -c 300K /dev/urandom >unstored
kill -STOP "$near_data"
# A close would wait for the data server.
tail -c +1 -f unstored >cut/home/cut/unstored &
writer=$!
soon says 307200 stat -c %s cut/home/cut/unstored
kill -STOP $cut
soon fails 'is cut off' near mirror switch /home --to "$home"
kill -CONT $cut
soon grep 'under a new number' cut.said
# The mount has time to make the cluster forget its old session, which it must not do yet.
sleep 1
fails 'is cut off' near mirror switch /home --to "$home"
kill -CONT "$near_data"
soon near mirror switch /home --to "$home"
soon cmp unstored far/home/cut/unstored
is "$(cat far/home/cut/{1..20})" "$(seq 20)"
kill $writer
wait $writer || true
soon brings back

echo 'an idle mount that has slept stops no switch, also after its unmount'
for ending in true 'near umount cut'; do
    soon says 'mount at.*/cut' near clients
    kill -STOP $cut
    soon says 'lapsed.*mount at' near clients
    kill -CONT $cut
    $ending
    soon lacks 'lapsed.*mount at' near clients
done
pohmelfs mount -o separate,session_ttl=3 --log-file "$PWD/cut.log" cut
cut=$(pohmelfs mount --replace cut | grep -oP 'process \K\d+')
kill -STOP "$cut"
soon says 'lapsed.*mount at' near clients
kill -CONT "$cut"
near umount cut
soon lacks 'lapsed.*mount at' near clients

echo 'the mirror of a removed source says so, and ends before that of a new directory with its path'
near fs mkdir /again
near mirror setup /again --to "$(at far /first)" >/dev/null
near mirror run /again --to "$(at far /first)" --once
rmdir near/again
fails 'source of this mirror was removed' near mirror run /again --to "$(at far /first)" --once
near fs mkdir /again
fails 'source of this mirror was removed' near mirror switch /again --to "$(at far /first)"
near mirror setup /again --to "$(at far /second)" >/dev/null
says 'Another mirror with that path goes on' near mirror end /again
near mirror run /again --to "$(at far /second)" --once

for side in near far; do
    lacks ALARM $side mirror status
    $side umount $side
    $side check
done
