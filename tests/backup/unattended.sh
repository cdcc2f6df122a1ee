#!/usr/bin/env bash
# Backups that nobody watches. nights.rs runs this as root, with the program.
set -Eeuo pipefail
trap 'echo "unattended.sh: line $LINENO (${BASH_LINENO[*]}) failed: $BASH_COMMAND" >&2' ERR
trap 'umount -l m disk small 2>/dev/null || true' EXIT
export LC_ALL=C PATH=$PWD/bin:$PATH
p() { pohmelfs "$@"; }
is() { [ "$1" = "$2" ] || { echo "'$1' instead of '$2'" >&2; return 1; }; }
fails() { ! "${@:2}" 2>said && grep -- "$1" said; }
mkdir bin m disk
ln -s "$1" bin/pohmelfs
cat >bin/ssh <<'END'
#!/bin/sh
echo >>logins
eval "$2"
END
cat >bin/saver <<'END'
#!/bin/sh
exec setpriv --reuid 1000 --regid 1000 --clear-groups /proc/self/fd/9 "$@" 9<bin/pohmelfs
END
chmod +x bin/ssh bin/saver
p mount -o separate --log-file "$PWD/m.log" m
listing() (
    cd "m/$1"
    find . -printf '%p %M %U:%G %T@\n' | sort
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m -
)
same() { diff <(listing home) <(listing "$1"); }
night() { p backup /home --to far:/saved/home --remote-program "$@"; }
restore() { "$1" send "/saved/home@$(p snapshot ls /saved/home | grep -o 'backup-[^ ]*' | sort | tail -1)" | p receive "/$2"; }

echo 'a receiver that is not root completes a chain, and gives all attributes back'
install -d -o 1000 -g 1000 m/saved
mkdir -p m/home/ann/sub
(
    cd m/home/ann
    touch text sub/program && ln text sub/link && ln -s text symlink && mkfifo fifo
    chown -hR 7:8 . && chmod 6755 sub/program && chmod 2750 .
    setfacl -m u:9:r text fifo && setfacl -d -m g:9:rx sub
    for name in trusted.a trusted.b user.c user.pohmelfs.original.000; do setfattr -n $name -v "$(seq 700)" text; done
)
p snapshot create /home first
p send /home@first | saver receive /saved/home
install -m 0 /etc/passwd m/home/closed
night saver --json | grep '"base":"first".*"complete":true'
restore saver one
same one
night saver --compare
chown -h 5:6 m/home/ann/symlink
rm logins
night saver --keep-last 1 --json | grep '"inodes":2,'
is "$(wc -l <logins)" 1

echo 'root takes no privileges from the records of that user, and can take the chain over'
restore p two
is "$(stat -c %u:%a m/two/ann/{symlink,sub/program} | xargs)" '5:777 7:755'
head -c 6M /dev/urandom >m/home/film
p snapshot create /home second
p send /home@second --to stream
fails cut saver receive /saved/other < <(head -c 5M stream)
p backup /home --to far:/saved/other
rm m/home/film
night pohmelfs
same saved/home

echo 'a disk that is not mounted is missed, and a new one is taken'
for to in disk/home disk; do
    for _ in 1 2; do
        mount -t tmpfs none disk
        p backup /home --to $to
        umount disk
        fails 'disk is not mounted' p backup /home --to "$PWD/$to/"
    done
done
is "$(ls disk)" ''

echo 'an override holds for one run'
p backup /home --to disk/home --force
fails 'disk is not mounted' p backup /home --to disk/home
mount -t tmpfs none disk
p backup /home --to disk/home
umount disk
for _ in 1 2; do fails 'disk is not mounted' p backup /home --to disk/home; done
p backup /home --to disk/home --forget-disk
fails 'disk is not mounted' p backup /home --to disk

echo 'a full disk names the streams that may go, and a smaller --keep makes room'
mkdir small m/films
mount -t tmpfs -o size=1M none small
head -c 400K /dev/urandom >m/films/one
full() { p backup /films --to small --full-every 1 "$@"; }
for _ in 1 2; do full; done
fails 'chains before 0002-' full --keep-last 2
is "$(echo small/*.stream | wc -w)" 2
full --keep-last 1
p receive --verify small/0003-*
cp m/films/one m/films/two
fails 'Remove none of 0003-' full --keep-last 1
umount small

echo 'what a failed run has left stops no later one'
install -o 7 stream disk/home/next.partial
printf '\xff\0' >disk/home/target-id
p backup /home --to disk/home
p receive --verify disk/home/*.stream

echo 'a chain can still be received after an earlier night was restored into its source'
mkdir m/work
for name in a b; do touch m/work/$name; p backup /work --to nights; done
rm m/work/*
fails 'pohmelfs receive' p restore nights/0001-0000-*
p receive /work nights/0001-0000-*
touch m/work/c
p backup /work --to nights
p receive /again nights/0001-*
is "$(echo m/again/*)" 'm/again/a m/again/c'

echo 'a second rollback brings back no setting that an admin has unset since the first'
p quota set /home/ann/sub --bytes 77777
p snapshot create /home limited
p fs rm -r /home/ann/sub && p fs mkdir /home/ann/sub
p snapshot rollback /home@limited
p quota get /home/ann/sub --json | grep 77777
p quota set /home/ann/sub --bytes none
for part in /home /home/ann /home/ann/sub; do
    p snapshot rollback $part@limited
    is "$(p quota get /home/ann/sub --json | grep -c 77777 || true)" 0
done

echo 'hourly dumps rotate, and end the note of the status'
is "$(p status | grep -c dump-overdue)" 1
touch disk/hourly-{2998Z.dump,2999Z.dump,2000Z.dump.7.tmp}
DUMP_DIR=disk DUMP_KEEP=2 "$(dirname "$0")/../../packaging/rotate-dumps"
rm disk/hourly-2999Z.dump
p dump --verify disk/hourly-*
is "$(p status | grep -c dump-overdue || true)" 0
p umount m
p check
