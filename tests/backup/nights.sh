#!/usr/bin/env bash
# Nights that go wrong. nights.rs runs this as root, with the program and the directory of the only data server.
set -Eeuo pipefail
trap 'echo "nights.sh: line $LINENO (${BASH_LINENO[*]}) failed: $BASH_COMMAND" >&2' ERR
trap 'umount -l m small 2>/dev/null || true' EXIT
export LC_ALL=C TZ=UTC PATH=$PWD/bin:$PATH
program=$1 blocks=$2 direct=pohmelfs://$POHMELFS_CLUSTER
p() { "$program" "$@"; }
user_p() { setpriv --reuid 1000 --regid 1000 --clear-groups /proc/self/fd/9 "$@" 9<"$program"; }
is() { [ "$1" = "$2" ] || { echo "'$1' instead of '$2'" >&2; return 1; }; }
ends() { # CODE PATTERN COMMAND...
    local code=0
    "${@:3}" >said 2>&1 || code=$?
    if [ "$code" != "$1" ] || ! grep -q -- "$2" said; then echo "exit code $code: $(cat said)" >&2 && return 1; fi
}
names() { p snapshot ls "$1" --json | sed 's/.*"name":"\([^"]*\)".*/\1/'; }
kinds() { names "$1" | sed 's/.*-incomplete/incomplete/; s/^backup.*/whole/' | xargs; }
mkdir bin m small
ln -s "$program" bin/pohmelfs
# The far /home is /far in this cluster, and the line breaks after $LEN bytes.
cat >bin/ssh <<'END'
#!/usr/bin/env bash
printf 'Welcome'
stdbuf -o0 head -c "${LEN:-1G}" | bash -c "${2/\/home//far}"
END
chmod +x bin/ssh
p mount -o separate --log-file "$PWD/m.log" m
far() { p backup /home --to far:/home "$@"; }
disk() { p backup /home --to disk "$@"; }

echo 'the command of the manual saves a first night'
mkdir -p m/home/a && echo first >m/home/a/text
sed -n '/^```bash/ { n; p; q }' "$(dirname "$0")/../../docs/reference/backup.md" | bash
is "$(cat m/far/a/text)" first
ends 0 'in full' disk

echo 'a lost file is left out, also by a stream that is resumed, and the last complete night stays'
head -c 5000K /dev/urandom >lost && p fs put lost /home/a/lost && ln m/home/a/lost m/home/link
block=$(find "$blocks" -type f -size +900k -size -950k)
mv "$block" block
head -c 9M /dev/urandom >m/home/z
LEN=13M ends 1 cut far
LEN=6M ends 3 '/home/a/lost is not saved' far --keep-last 1
is "$(kinds /far)" 'whole incomplete'
is "$(cut -d' ' -f2 m/far/.pohmelfs-missing-* | sort | xargs)" 'a/lost link'
is "$(echo m/far/* m/far/a/*)" 'm/far/a m/far/z m/far/a/text'
ends 3 'not saved' disk
mv m/home/a m/home/b
ends 3 'b/lost is not saved' disk --keep-last 1
[ "$(stat -c %s disk/0001-0002-*-incomplete.stream)" -lt 5000000 ]
for to in far disk; do ends 3 equal $to --compare; done
ends 3 'lacks files' p receive --verify disk/*.stream
p receive /partly disk/0001-000[01]-* || is $? 3
ends 3 'lacks files' p receive /partly disk/*.stream
is "$(kinds /partly)" 'whole incomplete incomplete'

echo 'the file arrives once it can be read'
mv block "$block"
for to in far disk; do ends 0 since $to --keep-last 1; ends 0 equal $to --compare; done
is "$(kinds /far) $(kinds /home)" 'whole whole whole'
p receive --unpack back disk/*.stream
diff -r m/home back
diff -r m/home m/far
install -d -o 1000 -g 1000 m/own m/own-copy
echo secret >m/own/f
for night in '644 0 f' '600 3' '600 3' '644 0 f'; do
    read -r mode code name <<<"$night"
    chmod "$mode" m/own/f
    ends "$code" saved user_p backup /own --to "$direct/own-copy"
    is "$(ls m/own-copy)" "$name"
done

echo 'an unreadable directory is left out, whatever changes in it'
install -d -o 1000 -g 1000 m/mixed m/mixed-copy
mkdir -p m/mixed/d/sub && echo both >m/mixed/f && ln m/mixed/f m/mixed/d/link
for mode in 700 700 755 711 744 755; do
    chmod "$mode" m/mixed/d
    echo "$mode" | tee -a m/mixed/f m/mixed/d/sub/new >m/mixed/d/leaves
    mv m/mixed/d/leaves m/mixed/
    if [ "$mode" = 755 ]; then
        ends 0 saved user_p backup /mixed --to "$direct/mixed-copy"
        diff -r m/mixed m/mixed-copy
    else
        ends 3 '/mixed/d is not saved' user_p backup /mixed --to "$direct/mixed-copy"
        is "$(diff -r -x '.pohmelfs-missing-*' m/mixed m/mixed-copy || true)" 'Only in m/mixed: d'
    fi
done

echo 'a closed directory does not lock out a receiver that is not root'
install -d -o 1000 -g 1000 m/shut-copy
mkdir -p m/shut/d && chmod 600 m/shut/d m/shut
for text in one two; do
    echo $text >m/shut/d/f
    p backup /shut --to far:/shut-copy \
        --remote-program 'setpriv --reuid 1000 --regid 1000 --clear-groups /proc/self/fd/9 9<bin/pohmelfs'
done
is "$(cat m/shut-copy/d/f)" two

echo 'such a receiver names a device, and goes on once that is removed'
mknod m/own/null c 1 3
ends 1 'null: .*only root can make a device' user_p backup /own --to "$direct/own-copy"
p backup /own --to devices
install -d -o 1000 -g 1000 unpacked
ends 1 'only root can make a device' user_p receive --unpack unpacked < <(cat devices/*.stream)
rm m/own/null
ends 0 since user_p backup /own --to "$direct/own-copy"

echo 'what a killed night has left is pruned with the next one'
p snapshot create /far unfinished-receive && echo half >m/far/half
ends 0 undone-backup-1 far --keep-last 1
is "$(kinds /far)" 'undone-backup-1 whole'
far --keep-last 1
is "$(kinds /far)" whole
mkdir m/killed && p snapshot create /killed unfinished-receive && echo half >m/killed/half
ends 0 undone-backup-1 p backup /own --to "$direct/killed"

echo 'bad targets are named, and nothing changes'
before=$(p snapshot ls | grep -o '/.*' && ls -A m disk)
for to in '' far: far:home far:7000/home far:22:/home -oX:/home s3://bucket/x pohmelfs://far:1; do
    ends 2 'give HOST' p backup /home "--to=$to"
done
ends 2 keep-daily far --keep-daily 0
for to in far:/home disk; do ends 1 'another source' p backup /own --to $to; done
ends 1 'new or empty' p backup /home --to "$direct/far/b"
for to in "$direct" m; do ends 1 'lies in' p backup /home --to "$to/home/b/new"; done
ends 1 ENOTDIR p backup /home/z --to new
ends 1 'No such file' p backup /home --to unmounted/home
ends 1 'cannot reach' far --ssh "sh -c 'exit 255'"
SSH_ORIGINAL_COMMAND="pohmelfs backup-target '/other'" ends 1 'confined to /far' far
SSH_ORIGINAL_COMMAND='pohmelfs send /far@x' ends 1 'only serves' p backup-target /far </dev/null
ends 1 'earlier release' far --remote-program 'pohmelfs unknown'
ends 1 'another backup' flock disk/target-id "$program" backup /home --to disk
mount -t tmpfs -o size=1M none small
ends 1 'No space' p backup /home --to small
is "$(ls small)" target-id
p quota set /far --bytes 16M
head -c 4M /dev/urandom >m/home/much
ends 1 EDQUOT far
is "$(p snapshot ls | grep -o '/.*' && ls -A m disk)" "$before"
rm m/home/much
# A second backup starts before the third request of the first one.
cat >bin/meanwhile <<'END'
{
    for count in 1 2 3; do
        while read -r line && [ -z "$line" ]; do :; done
        [ $count != 3 ] || pohmelfs backup /home --to far:/home >second 2>&1 </dev/null
        echo "$line"
    done
    cat
} | ssh "$@"
END
far --ssh 'bash bin/meanwhile'
grep 'another backup' second
odd="it's \$(a) ; b"
p backup /own --to "far:/$odd"
is "$(cat "m/$odd/f")" secret

echo 'a comparison finds changes and damage; what precedes the damage is saved'
echo other >m/far/b/text
ends 1 'b/text" has changed' far --compare
ends 1 'has changed' far
far --force
ends 0 pruned disk --full-every 1 --keep-last 1
stream=$(echo disk/*.stream)
mv "$block" block
ends 1 'link" cannot be read on the source' disk --compare
mv block "$block"
printf damage | dd of="$stream" bs=1M seek=13 conv=notrunc status=none
ends 1 damaged disk --compare
ends 1 salvage p receive --unpack rest "$stream"
ends 3 'may lack bytes' p receive --unpack --salvage rest "$stream"
# Names come in the order of their hashes: the first long file is whole, and the damage lies in the second.
is "$(diff -rq -x 'partial-*' m/home rest | grep -v '^Only in m/home' || true)" ''
is "$(find rest -name 'partial-*' | wc -l)" 1
[ "$(find rest -size +4M ! -name 'partial-*' -printf '%i\n' | sort -u | wc -l)" = 1 ]
truncate -s 1M "$stream"
ends 0 'cannot be restored' disk
ends 0 whole p receive --verify disk/0003-*

echo 'disks that take turns have a base each, and a restored source continues'
mv disk away
disk --json | grep '"base":null'
mv disk second-disk && mv away disk
ends 0 since disk
p send "/far@$(names /far | tail -1)" | p receive /restored
ends 0 since p backup /restored --to far:/home

echo 'a restored copy does not prune what the living source has saved since'
p backup /home --to forked
p receive /fork forked/*.stream
p backup /home --to forked
p backup /fork --to forked --keep-daily 1
ends 0 whole p receive --verify forked/0001-0000-* forked/0001-0001-*

echo 'a comparison ignores expired uploads, reads a read-only disk, and names the nights that it skips'
mkdir -p m/bucket/.s3-uploads/id
for to in "$direct/bucket-copy" small small; do p backup /bucket --to "$to"; done
rmdir m/bucket-copy/.s3-uploads/id
mount -o remount,ro small
for to in "$direct/bucket-copy" small; do ends 0 equal p backup /bucket --to "$to" --compare; done
p receive /older small/0001-0000-*
ends 1 'is newer' p backup /older --to small --compare

echo 'rules keep the last night of each period'
p snapshot hold /aged-copy@backup-1970-01-01-000000-00000058
p backup /aged --to "$direct/aged-copy" --keep-daily 2 --keep-weekly 3 --keep-monthly 3
is "$(names /aged-copy | sed -n 's/^backup-1970.*-0*//p' | xargs)" '58 61 63 67'

echo 'a directory or file of a snapshot is sent'
p snapshot create /home one
echo second >m/home/b/text && mv m/home/b/lost m/home/out && mv m/home/z m/home/b/
p snapshot create /home two
ends 0 '"size":5120006[,}]' p fs du --json /home/b@one
for part in b b/text; do
    p send /home/$part@one | p receive "/part-${part#b/}"
    ends 1 'lacks the base' p receive "/part-${part#b/}" <(p send /home@two --since one)
    p send /home/$part@two --since one | p receive "/part-${part#b/}"
done
diff -r m/home/b m/part-b
is "$(cat m/part-text/*)" second
p umount m
