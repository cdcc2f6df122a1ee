#!/usr/bin/env bash
# What users do to get files back. streams.rs runs this as root, with the program and a key bound to /src.
set -Eeuo pipefail
trap 'echo "streams.sh: line $LINENO (${BASH_LINENO[*]}) failed: $BASH_COMMAND" >&2' ERR
trap 'for dir in m past bound; do umount -l $dir 2>/dev/null || true; done' EXIT
export LC_ALL=C
program=$1 bound_key=$2
p() { "$program" "$@"; }
user() { setpriv --reuid 1000 --regid 1000 --clear-groups "$@"; }
# The user may have no way to the program but a descriptor.
user_p() { user /proc/self/fd/9 --key user.key "$@" 9<"$program"; }
mount_on() { mkdir "$1" && p mount -o separate --log-file "$PWD/$1.log" "$@"; }
is() { [ "$1" = "$2" ] || { echo "'$1' instead of '$2'" >&2; return 1; }; }
fails() {
    if "${@:2}" 2>error >/dev/null; then return 1; fi
    grep -q -- "$1" error || { cat error >&2; return 1; }
}
listing() (
    cd "$1"
    find . -printf '%p %M %U:%G %T@ %l' ! -type d -printf ' %n %s' , -printf '\n' | sort
    find . -type f -size -99M -print0 | sort -z | xargs -0 cksum
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m '^(user|system|trusted)'
    if [ -e sparse ]; then tail -c 9 sparse | cksum; fi
)
same() { listing "$1" >found && diff found "$2"; }
names() { p snapshot ls "$1" --json | grep -o '"name": *"[^"]*"' | cut -d'"' -f4 | xargs; }

chmod 755 .
install -o 1000 -m 600 "$POHMELFS_KEY" user.key
mount_on m
mkdir -p m/src/{docs,many,own/locked}
(
    cd m/src
    head -c 13M /dev/urandom >big
    echo one >docs/text && ln docs/text link && ln -s docs/text symlink && mkfifo fifo && mknod null c 1 3
    echo secret >secret && chmod 600 secret
    echo start >sparse && truncate -s 5G sparse && echo end >>sparse
    touch many/{1..150} $'odd\n\xff'
    cp /bin/true program && chown 7:8 program && chmod 6755 program
    setfattr -n user.a -v b big && setfacl -m u:9:r big && setfacl -d -m g:9:rx docs
    seq 9000 >own/locked/f && chmod -R a-w own/locked && chown -R 1000:1000 own
)
fails 'No such file' ls m/src/.snapshot
p snapshot create /src one
listing m/src >one
(
    cd m/src
    echo two >docs/text && chmod 644 secret && rm fifo && mv many docs/ && echo new >new && mv new docs/
    head -c 1M /dev/urandom | dd of=big bs=4k seek=700 conv=notrunc status=none
)
p snapshot create /src two
listing m/src >two

echo '.snapshot shows the past, and nothing changes it'
old=m/src/.snapshot/one
is "$(echo m/src/docs/.snapshot/*/text)" 'm/src/docs/.snapshot/one/text m/src/docs/.snapshot/two/text'
same $old one
is "$(cat m/src/docs/.snapshot/one/text)" one
[ ! $old/big -ef m/src/big ]
[ $old/link -ef $old/docs/text ]
$old/program
flock $old/big true
fails denied user cat $old/secret
for change in "touch $old/new" "rm $old/big" "tee $old/big" "chmod 0 $old" "rmdir $old" "mv m/src/big $old/x"; do
    fails Read-only sh -c "$change" </dev/null
done
fails cross-device ln $old/big m/x
cp $old/big $old/sparse m/
cmp $old/big m/big
[ "$(stat -c %b m/sparse)" -lt 9999 ]
mkdir -p m/real/.snapshot/mine && p snapshot create /real one
is "$(ls m/real/.snapshot)" mine
mount_on past --snapshot /src@one
same past one
is "$(stat -c %i past/big)" "$(stat -c %i m/src/big)"
fails Read-only touch past/new
is "$(p snapshot diff /src@one two | xargs)" 'M big R many -> docs/many/ + docs/new M docs/text - fifo M secret'

echo 'streams keep everything, and cost as much as the change'
p send /src@one --to full
p send /src@two --since one >step
echo "1048576 changed bytes: a stream of $(stat -c %s step)"
[ "$(stat -c %s step)" -lt 1060000 ]
p receive --verify full step
unpacked=$(p receive --unpack local full step)
grep ": $(find local -printf '%i\n' | sort -u | wc -l) inodes" <<<"$unpacked"
same local two
fails 'went away' bash -o pipefail -c "'$program' send /src@one | true"
head -c 9M full >again.partial
p send /src@one --to again --json | grep '"resumed":true'
p receive --unpack resumed <again
same resumed one
fails cut p receive /copy < <(head -c 9M full)
[ ! -e m/copy ]
p send /src@one --resume "$(p receive --token /copy)" >rest
[ "$(stat -c %s rest)" -lt 6000000 ]
fails 'new token' p receive /other rest
p receive /copy rest
p receive /copy full

echo 'a stream that does not fit leaves the target as it was'
fails cut p receive /copy < <(head -c -1 step)
p receive --abort /copy
fails 'lacks the base one' p receive /other step
fails 'not the one' p receive /real full
fails 'new or empty' p receive /real/.snapshot full
fails 'needs the base' p receive --unpack other step
fails 'not empty' p receive --unpack local full
same m/copy one
mkdir -p outside "m$PWD/outside"
echo safe | tee outside/f >"m$PWD/outside/f"
for stream in escape-*; do
    fails 'invalid\|symlink' p receive /other "$stream"
    fails 'invalid\|symlink\|no regular' p receive --unpack other "$stream"
done
is "$(cat outside/* "m$PWD"/outside/* | xargs)" 'safe safe'
is "$(find . m -maxdepth 1 -name other -o -name '.pohmelfs*')" ''
rm -r m/copy/docs
fails 'has changed' p receive /copy step
p snapshot rollback /copy@one
same m/copy one
is "$(p snapshot diff /copy@one)" ''
# This is what a receiver leaves that is killed between its steps.
p snapshot create /copy unfinished-receive
mv m/copy/many m/copy/half
p receive /copy step
same m/copy two
rm m/copy/big
p snapshot create /src three
p send /src@three --since two | tee third | p receive --force /copy
fails 'needs the base two' p receive --verify full third
fails 'needs the base two' p receive --verify third full
same m/copy two
is "$(names /copy)" 'one before-rollback-1 before-rollback-2 two before-rollback-3 three'

echo 'clones share their blocks, also for a bound key; users stay within their rights'
blocks() { p locate --json "$1" | grep -o '"block": *"[^"]*"'; }
p fs clone /src /clone
same m/clone two
fails exists p fs clone /src@one /clone
fails 'make a device' p --key "$bound_key" fs clone /src@one /src/clone
mkdir m/src/tools && cp -a m/src/{big,program} m/src/tools
p --key "$bound_key" fs clone /src/tools /src/clone 2>said
grep 'left out' said
cmp m/src/{,clone/}big
is "$(stat -c %a:%u m/src/clone/program)" 755:7
blocks /src/big >shared
blocks /clone/big | diff - shared
mount_on bound --key "$bound_key"
same bound/.snapshot/one one
fails denied user_p fs clone /src@one /src/own/stolen
user_p snapshot create /src/own mine
listing m/src/own >own
user_p fs clone /src/own /src/own/clone
same m/src/own/clone own
user sh -c 'chmod u+w m/src/own/locked && rm -f m/src/own/locked/f && chmod u-w m/src/own/locked'
user_p snapshot rollback /src/own@mine
same m/src/own own
# The user cannot write next to this target, so the stream waits inside it.
install -d -o 1000 -g 1000 m/inside mine
user_p send /src/own@mine | user_p receive /inside
user_p send /src/own@mine | user_p receive --unpack mine
same m/inside own
same mine own
# An unpacked copy keeps the group if the user is in it. Otherwise the user's own group gets no rights.
mkdir m/team && touch m/team/{kept,closed} && chmod 640 m/team/*
chown 7:50 m/team/kept && chown 7:51 m/team/closed
p snapshot create /team one
install -d -o 1000 -g 1000 team
p send /team@one | setpriv --reuid 1000 --regid 1000 --groups 50 /proc/self/fd/9 receive --unpack team 9<"$program"
is "$(stat -c %a:%g team/{kept,closed} | xargs)" '640:50 600:1000'

echo 'a receive that meets a quota is taken back, and resumes without a byte'
mkdir m/small
listing m/small >empty
p quota set /small --bytes 6M
fails EDQUOT p receive /small full
same m/small empty
is "$(names /small)" before-rollback-1
p quota set /small --bytes 1T
p send /src@one --resume "$(p receive --token /small)" | tee rest | p receive /small
[ "$(stat -c %s rest)" -lt 200 ]
same m/small one

echo 'a removed snapshot is stale'
exec 3<m/src/.snapshot/three/big
p snapshot rm /src@three
fails 'Stale' dd status=none <&3
exec 3<&-
fails 'No such file' ls m/src/.snapshot/three
for dir in m past bound; do p umount $dir; done
p check
