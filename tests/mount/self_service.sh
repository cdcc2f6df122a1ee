#!/usr/bin/env bash
# The stories of `self_service.rs`; the arguments choose them. The mount m shows all files. The key of the
# mount b is bound to ann and her directory. That of s is bound to /home, and squashes root.
set -eEu
export LC_ALL=C
trap 'echo "self_service.sh:$LINENO: $BASH_COMMAND failed" >&2' ERR

p() { "$PROGRAM" "$@"; }
equal() { [ "$1" = "$2" ] || { echo "line ${BASH_LINENO[0]}: '$1' is not '$2'" >&2; false; }; }
says() { local out; { out=$("${@:2}" 2>&1) && [[ $out == *"$1"* ]]; } || equal "${*:2}: $out" "$1"; }
fails() { local out; { ! out=$("${@:2}" 2>&1) && [[ $out == *"$1"* ]]; } || equal "${*:2}: $out" "$1"; }
lines() { local out; out=$("${@:2}" --json); equal "$(grep -c . <<<"$out" || true)" "$1"; }
# Users may not reach the directory of the program.
keyless() { env -u POHMELFS_KEY "$@" 9<"$PROGRAM"; }
own=/proc/self/fd/9
ann() { keyless setpriv --reuid 1001 --regid 1001 --groups 1000 "$@"; }
bob() { keyless setpriv --reuid 1002 --regid 1002 --clear-groups "$@"; }
listing() { (cd "$1" && find . -printf '%p %m %U %l\n' | sort && find . -type f -exec md5sum {} + | sort); }

chmod 755 .
a=$PWD/m/home/ann
mkdir -p "$a"/work/deep m/home/bob
echo old | tee "$a"/{text,work/deep/one,work/two} m/home/bob/text >/dev/null
head -c 5M /dev/urandom | dd of="$a/work/big" bs=1M seek=2 status=none
truncate -s 9M "$a/work/big"
ln -s two "$a/work/link"
chown -hR 1001:1001 "$a"
chown -R 1002:1002 m/home/bob
chmod 700 "$a" m/home/bob
night=$(listing "$a/work")
p snapshot create /home night
echo new | tee "$a"/{text,work/two} m/home/bob/text >/dev/null

reading() {
    equal "$(p fs cat /home/ann/text@night /home/ann/text | xargs)" 'old new'
    equal "$(p fs ls /home/ann@night | xargs)" 'text work'
    says 'link -> two' p fs ls -laR /home@night
    says '1 directories, 4 files' p fs tree /home/ann/work@night
    says 'size: 4' p fs stat /home/ann/text@night
    p fs get -rp /home/ann/work@night got
    equal "$(listing got)" "$night"
    fails '/home@night has no ann/none' p fs cat /home/ann/none@night
    fails 'snapshot ls' p fs cat /home/ann/text@day
    fails EISDIR p fs cat /home/ann@night
    echo live >m/home/bob/text@night
    says live p fs cat /home/bob/text@night
    mkdir past
    fails 'not a directory' p mount --snapshot /home/ann/text@night past
    p mount --snapshot /home/ann/work@night --log-file past.log past
    local shown
    shown=$(listing past) || true
    p umount past
    equal "$shown" "$night"
}

private_past() {
    # Opening a directory does not open what it hid before.
    chmod 755 "$a"
    local old=m/home/ann/work/.snapshot/night
    fails 'No such file' bob cat $old/two
    says old ann cat $old/two
    # A refusal does not take the name from others.
    mount -t tmpfs inner $old/deep
    fails 'two: ' bob cat $old/two
    umount $old/deep
    # Closing a directory of one's own opens nothing.
    chown 1002 "$a/work"
    fails 'No such file' bob sh -c 'cd m/home/ann/work/deep && chmod u-x .. && cat .snapshot/night/one'
    chown 1001 "$a/work"
    chmod u+x "$a/work"
    chmod 744 "$a"
    says work bob ls s/ann
    chmod 700 "$a"
    says work ann ls s/.snapshot/night/ann
    # A working directory does not lead past a directory that was closed behind it.
    (
        cd "$a/work"
        fails 'two: ' bob cat .snapshot/night/two
        equal "$(bob ls .snapshot)" ''
        if bob unshare -Urm true; then
            fails 'two: ' bob unshare -Urm sh -c 'mount -c --bind . /mnt && cat /mnt/.snapshot/night/two'
        fi
    )
    says old bob --inh-caps +dac_override --ambient-caps +dac_override cat $old/two
    # A mount point leads past a closed directory, also in snapshots.
    mkdir inner
    mount --bind "$a/work" inner
    says old bob cat inner/.snapshot/night/two
    says old bob cat inner/deep/.snapshot/night/one
    umount inner
}

cloning() {
    mkdir m/clones
    p fs clone /home/ann/work@night /clones/work
    p fs clone /home/ann/work/big@night /clones/file
    equal "$(listing m/clones/work)" "$night"
    cmp m/clones/file "$a/work/big"
    fails EEXIST p fs clone /home/ann/text@night /clones/file
    equal "$(p fs ls /clones | xargs)" 'file work'
}

rolling_back() {
    mv "$a/work/deep" "$a/out"
    mv "$a/out/one" "$a/work/in"
    says 'R deep/one -> in' p snapshot diff /home/ann/work@night
    says /home/ann/work@before-rollback-1 p snapshot rollback /home/ann/work@night
    equal "$(listing "$a/work")" "$night"
    equal "$(cat "$a/text" m/home/bob/text | xargs)" 'new new'
    rmdir "$a/out"

    # A file keeps its inode, and its directory stays as it is.
    chmod 710 "$a"
    local before
    before=$(stat -c '%i %a' "$a" "$a/text")
    equal "$(p snapshot diff /home/ann/text@night)" 'M text'
    p snapshot rollback /home/ann/text@night
    equal "$(cat "$a/text") $(stat -c '%i %a' "$a" "$a/text")" "old $before"
    p snapshot rollback /home/ann/text@before-rollback-1
    says new cat "$a/text"

    p quota set /home/ann/work --bytes 77M
    rm -r "$a/work"
    ln -s ../bob "$a/work"
    fails 'gone too' p snapshot rollback /home/ann/work/two@night
    p snapshot rollback /home/ann/work@night
    equal "$(listing "$a/work")" "$night"
    says 77 p quota get /home/ann/work
    rm "$a/work/big"
    p snapshot rollback /home/ann/work/big@night
    equal "$(listing "$a/work")" "$night"
    says new cat "$a/text"
}

bound_key() {
    says old p --key "$BOUND" fs cat /home/ann/text@night
    says work p --key "$BOUND" fs ls /home/ann@night
    fails 'bound to' p --key "$BOUND" fs cat /home/bob/text@night
    fails "'..'" p --key "$BOUND" fs ls /home/ann/..@night
    p --key "$BOUND" snapshot rollback /home/ann@night
    equal "$(cat "$a/text" m/home/bob/text | xargs)" 'old new'
}

control_requests() {
    p trash set / --keep 1d
    p quota set --user 1001 --bytes 50M
    p quota set --group 1000 --bytes 60M
    p quota set /home/ann --bytes 70M
    says $((70 << 20)) ann $own quota get "$a" --json
    says $((50 << 20)) ann env -C "$a" $own quota get --user 1001 --json
    says $((60 << 20)) ann env -C "$a" -u POHMELFS_CLUSTER $own quota get --group 1000 --json
    # Each quota that a write would meet, also through bound keys.
    p quota set /home --bytes 9G
    local dir limit
    for dir in "$a" "$PWD/b" "$PWD/s/ann"; do
        for limit in $((50 << 20)) $((70 << 20)) $((9 << 30)) "\"path\":\"$dir\""; do
            says "$limit" ann $own quota get "$dir/work/deep" --json
        done
    done
    lines 1 ann $own quota get "$a/work"
    says 'a directory above the mount' ann $own quota get b
    says $((50 << 20)) p --key "$BOUND" quota get /home/ann --json
    equal "$(ann $own quota get s | wc -l)" 2
    install -d -o 1001 -g 1000 -m 2755 "$a/team"
    says $((60 << 20)) ann $own quota get s/ann/team --json
    says "$a@night" ann env -C "$a" $own snapshot ls

    # The list is longer than one extended attribute.
    ann touch "$a/work/$(printf '\xff%0200d' 0)"{1..100}
    local before
    before=$(listing "$a")
    ann rm -r "$a/work"
    says "$a/work/deep/one" ann $own trash ls "$a"
    lines 106 ann $own trash ls "$a"
    says 'Restored 106' ann env -C "$a" $own trash restore work
    equal "$(listing "$a")" "$before"
    ann rm "$a/text"
    ann touch "$a/text"
    fails '--to gives' ann $own trash restore "$a/text"
    ann env -C "$a/work" $own trash restore ../text --to ./text
    says new cat "$a/work/text"
    ann rm "$a/work/two"
    bob rm m/home/bob/text
}

strangers() {
    lines 1 bob $own trash ls m
    fails 'their own quota' bob env -C m $own quota get --user 1001
    fails 'their own quota' bob env -C m $own quota get --group 1000
    fails EACCES bob $own quota get "$a"
    fails EACCES bob $own snapshot ls "$a"
    fails 'nothing of yours' bob $own trash restore "$a"
    fails EACCES ann $own trash restore "$a/work/two" --to m/home/two
    fails 'not on the mount' ann $own trash restore "$a/work/two" --to two
    lines 2 keyless -u POHMELFS_CLUSTER $own trash ls m
    fails capabilities keyless -u POHMELFS_CLUSTER setpriv --bounding-set -all --inh-caps -all $own trash ls m
    fails 'user namespace' keyless -u POHMELFS_CLUSTER unshare --map-root-user $own trash ls m
    # The cluster would take bob for ann.
    fails 'is for user 1001' bob $own trash ls b
    says "$PWD/b/work/two" ann $own trash ls b
    says "$PWD/b@night" ann $own snapshot ls b
    says $((70 << 20)) ann $own quota get b --json
    ann $own trash restore b/work/two
    ann rm "$a/work/two"
}

narrow_mounts() {
    mkdir narrow
    mount --bind -o ro "$a" narrow
    lines 1 keyless -u POHMELFS_CLUSTER $own trash ls narrow
    fails read-only ann $own trash restore narrow/work/two
    mount -o remount,bind,rw narrow
    mount -t tmpfs none narrow/work
    lines 0 ann $own trash ls narrow
    fails 'another mount covers' ann $own trash restore narrow
    umount narrow/work
    ann $own trash restore narrow/work/two
    says new cat "$a/work/two"
}

# The mount relies on nothing that the command checks.
bad_requests() {
    ln -s ../bob "$a/bob"
    python3 - <<'PYTHON'
import errno, json, os

top = os.path.abspath("narrow")

def send(text: str, at: str = top) -> str:
    for start in range(0, len(text), 200):
        os.getxattr(at, f"system.pohmelfs.1.add.{text[start:start + 200]}")
    for _ in range(200):
        try:
            result = os.getxattr(at, "system.pohmelfs.1.read.0")
        except BlockingIOError:
            continue
        os.getxattr(at, f"system.pohmelfs.1.read.{len(result)}")
        return result.decode()
    raise TimeoutError

def request(path: str, wish: object) -> str:
    return json.dumps({"mount_point": {"Unix": list(top.encode())}, "path": {"Unix": list(path.encode())}, "wish": wish})

for expected, result in [
    ("another release", send("{")),
    ("not on the mount", send(request(f"{top}/../bob", "Trash"))),
    ("not on the mount", send(request("/home/bob", "Trash"))),
    ('"items":[]', send(request(f"{top}/bob/text", "Trash"))),
    ("ENOTDIR", send(request(f"{top}/bob", {"Quota": None}))),
    ("their own", send(request(top, {"Quota": {"Dir": 1}}))),
    ("read-only", send(request(top, {"Restore": {}}))),
    ("cannot find", send(request(top, "Trash"), f"{top}/work")),
]:
    assert expected in result, (expected, result)
try:
    raise AssertionError(send(" " * 70_000))
except OSError as error:
    assert error.errno == errno.ENAMETOOLONG, error
PYTHON
}

for story; do "$story"; done
