#!/usr/bin/env bash
# The stories of `space.rs`; the arguments choose them. The mounts a, b and c write back, and d does not.
set -eEu
export LC_ALL=C
trap 'echo "space.sh:$LINENO: $BASH_COMMAND failed" >&2' ERR

p() { "$PROGRAM" "$@"; }
equal() { [ "$1" = "$2" ] || { echo "line ${BASH_LINENO[0]}: '$1' is not '$2'" >&2; false; }; }
says() { local out; { out=$("${@:2}" 2>&1) && [[ $out == *"$1"* ]]; } || equal "${*:2}: $out" "$1"; }
fails() { local out; { ! out=$("${@:2}" 2>&1) && [[ $out == *"$1"* ]]; } || equal "${*:2}: $out" "$1"; }
soon() { for _ in {1..300}; do "$@" 2>/dev/null && return; sleep 0.2; done; "$@"; }
trash_has() { equal "$(p trash ls "$1" --json | wc -l)" "$2"; }
# The user may not reach the directory of the program.
as() { setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}" 9<"$PROGRAM"; }
# A key file is private, so each user gets a copy of the clients' key.
p_as() {
    install -o "$1" -m 600 client-usual.key "$1.key"
    POHMELFS_KEY=$PWD/$1.key as "$1" /proc/self/fd/9 "${@:2}"
}
listing() { (cd "$1" && find . -printf '%p %i %n %m %U %s %l\n' | sort && find . -type f -exec md5sum {} + | sort); }

bytes() {
    mkdir -p a/q/{a,b,c,d}
    p quota set /q --bytes 32M
    for m in a b c d; do
        for n in 1 2 3 4; do
            dd if=/dev/zero of=$m/q/$m/$n bs=128k count=400 2>dd.$m$n || true &
        done
    done
    wait
    equal "$(cat dd.* | grep -c 'error writing.*quota exceeded')" 16
    equal "$(grep closing dd.* || true)" ""
    equal "$(awk '/copied/ { sum += $1 } END { print sum }' dd.*)" $((32 << 20))
    equal "$(cat d/q/*/* | wc -c)" $((32 << 20))
    equal "$(df --output=size,avail -BM a/q/a | tail -1 | xargs)" "32M 0M"
    equal "$(p fs du -d 1 --json /q)" "$(p fs du -d 1 --json --walk /q)"

    echo outside >a/other
    fails 'quota exceeded' mv a/other a/q/
    fails 'quota exceeded' fallocate -l 1M a/q/a/more
    fails 'quota exceeded' dd if=/dev/zero of=a/q/a/1 bs=8k count=1 oflag=append conv=notrunc
    head -c 100k /dev/zero | fails EDQUOT p fs put - /q/put
    dd if=/dev/zero of="$(find a/q -size +100k | head -1)" bs=8k count=2 conv=notrunc status=none
    fails 'below what is used' p quota set /q --bytes 1M
    says 3200% p quota set /q --bytes 1M --force
    rm -r a/q/*
    echo again >b/q/file
}

inodes() {
    mkdir a/few
    p quota set /few --inodes 0.2k
    mkdir a/few/dir
    fails 'quota exceeded' touch a/few/dir/{1..205}
    equal "$(find b/few -mindepth 1 | wc -l)" 200
}

owners() {
    chmod 755 .
    p quota set --user 1001 --bytes 3M
    p quota set --group 1002 --inodes 2
    mkdir -m 777 a/all
    fails 'error writing' as 1001 dd if=/dev/zero of=a/all/big bs=128k count=40
    says '"bytes":3145728' p_as 1001 quota get --user 1001 --json
    fails EPERM p_as 1002 quota get --user 1001
    echo root >a/all/gift
    fails 'quota exceeded' chown 1001 a/all/gift
    fails "a/all/3': Disk quota" as 1002 touch a/all/{1,2,3}

    # The mount owns the directory, and has no reason to ask the cluster.
    as 1005 touch a/all/old{1..20}
    sync a/all
    p quota set --user 1005 --inodes 20
    fails 'quota exceeded' as 1005 touch a/all/new
}

trees() {
    install -d -o 1003 a/home
    says 'kept for 7d' p trash set /home --keep '1 week'
    as 1003 bash -c 'mkdir -p a/home/t/{x,y/z} && cd a/home/t && seq 9000 | tee {x,y/z}/{1..20} >top && ln -s x link'
    as 1003 ln a/home/t/x/1 a/home/t/y/twin
    as 1003 ln a/home/t/x/2 a/home/outside
    local before
    before=$(listing a/home/t)
    as 1003 rm -rf a/home/t
    fails 'No such' ls b/home/t
    fails 'nothing of yours' p_as 1004 trash restore /home/t
    says 'Restored 47 ' p_as 1003 trash restore /home/t
    for m in a b; do equal "$(listing $m/home/t)" "$before"; done

    # A file comes back with the directories above it, and into a tree that was made again.
    p fs rm -r /home/t
    mkdir d/home/t
    says 'Restored 3 ' p trash restore /home/t/y/z/7
    # A restore overwrites nothing, and follows no symlink.
    echo new >d/home/t/top
    mkdir d/elsewhere
    ln -s ../../elsewhere d/home/t/x
    fails '/home/t/top: file exists' p trash restore /home/t
    equal "$(cat d/home/t/top; ls d/elsewhere)" new
    p trash restore /home/t/top --to /home/old
    seq 9000 | cmp - b/home/old
    mv d/home/t/top d/home/old
    trash_has /home/old 1

    # A file is kept even if its blocks were still on their way.
    seq 900000 >a/home/long && rm a/home/long
    p trash restore /home/long
    seq 900000 | cmp - b/home/long

    p trash empty /home
    p trash set /home --keep 1s
    rm -r d/home/t
    soon trash_has / 0
}

ways_back() {
    install -d -o 1003 -g 1003 -m 777 a/ways
    p trash set /ways --keep 1d
    # The kernel never again looks into a directory that it has removed, and that a program still holds.
    mkdir a/ways/held && echo back >a/ways/held/file
    (
        exec 7<a/ways/held
        rm -r a/ways/held
        p trash restore /ways/held
        grep -q back a/ways/held/*
        touch a/ways/held/new
    )
    # The journal of a commit stays in the trash, whoever removes the tree.
    python3 - <<'PY'
import os, shutil, sqlite3
os.mkdir("a/ways/db")
db = sqlite3.connect("a/ways/db/file", isolation_level=None)
db.execute("create table t(x)")
db.executescript("begin; insert into t values(1)")
assert "file-journal" in os.listdir("a/ways/db")
db.commit()
db.close()
shutil.rmtree("a/ways/db")
PY
    says 'such as /ways/db/file-journal' p trash restore /ways/db
    equal "$(ls b/ways/db)" file

    # The remover gets all back; an owner gets the way to his files, and hears that the rest is missing.
    as 1003 mkdir -m 777 d/ways/team
    as 1004 touch d/ways/team/his
    for m in a d; do
        as 1003 sh -c "touch $m/ways/team/hers && rm -r $m/ways/team"
        fails 'restore is partial' p_as 1004 trash restore /ways/team
        equal "$(stat -c '%a %u' b/ways/team; ls b/ways/team)" $'777 1003\nhis'
        as 1003 rm $m/ways/team/his
        says 'Restored 2 ' p_as 1003 trash restore /ways/team
    done

    # A private directory that was made again takes no file while it is open.
    mkdir -m 700 a/ways/mail
    echo secret >a/ways/mail/letter
    p trash set /ways/mail --keep 9d
    rm -r a/ways/mail
    mkdir -m 755 a/ways/mail a/ways/mail/new
    fails 'had the mode 700' p trash restore /ways/mail/letter
    rmdir a/ways/mail/new
    says $'lacks the rule of the trash of the removed directory: set it anew\nRestored 1 file or' \
        p trash restore /ways/mail/letter
    equal "$(stat -c %a b/ways/mail)" 700
}

payers() {
    mkdir -p a/pay/{home,scratch/{one,two}}
    p quota set /pay/home --bytes 1M
    # The mount that has accepted the bytes refuses the move; another one cannot know of them.
    exec 5>a/pay/scratch/one/out 6>d/pay/scratch/two/out
    printf '%3000000s' '' >&5
    fails 'quota exceeded' python3 -c 'import os; os.rename("a/pay/scratch/one", "a/pay/home/one")'
    python3 - <<'PY'
import os
os.write(6, bytes(3_000_000))
try:
    os.rename("b/pay/scratch/two", "b/pay/home/two")
except OSError:
    pass
os.fsync(6)
PY
    exec 5>&- 6>&-
    equal "$(find c/pay -name out -printf '%s ')" '3000000 3000000 '
    rm -rf a/pay/home/two
    fails 'quota exceeded' ln a/pay/scratch/one/out a/pay/home/
}

meanings() {
    mkdir -p a/here/sub
    local line
    for line in 'trash empty .' 'quota set . --bytes 1M' 'fs mv /here/sub .' 'snapshot rm .@old'; do
        # shellcheck disable=SC2086
        (cd a/here && fails 'type /here' p $line)
    done
    (cd a/here/sub && rmdir ../sub && fails 'type /here/sub' p trash empty . && mkdir ../sub)
    fails 'type /here/new' p fs mkdir -p "$PWD/a/here/new"
    (cd a && says sub p fs ls ./here)
    fails 'minutes or months' p trash empty / --older-than 1M
    fails 'minutes or months' p trash set / --keep 1M
}

bad_input() {
    fails 'such as 500G' p quota set /q --bytes lots
    fails 'for no limit' p quota set /q --bytes 0
    fails 'no such user' p quota set --user 'no body' --bytes 1G
    fails ENOTDIR p quota set /other --bytes 1G
    fails 'with its unit' p trash set /home --keep 7
    fails 'trash is off' p trash restore /q/never
    for _ in 1 2; do p init --hosts localhost --no-keys --trash 24h >/dev/null; done
    says 'trash = "1d"' cat localhost.toml
    says 'pack_after = "10min"' cat localhost.toml
    sed -i 's/^trash = "1d"/trash = "1M"/' localhost.toml
    says 'minutes or months' p config check localhost.toml
    sed -i 's/"1M"/1/' localhost.toml
    fails 'trash must be a time' p config check localhost.toml
}

clear_all() {
    p fs rm -r /q /few /all /home /ways /pay /here
    p trash empty /
}

bound_key() {
    p fs mkdir /ann /bob
    p trash set / --keep 1d
    p quota set /ann --bytes 1M
    for file in /ann/mine /bob/secret; do
        echo text | p fs put - $file
        p fs rm $file
    done
    export POHMELFS_KEY=$BOUND
    trash_has /ann 1
    fails 'is bound to' p trash ls /
    fails 'is bound to' p trash restore /bob/secret --to /ann/secret
    fails 'is bound to' p quota ls
    fails "admin's key" p trash empty /ann
    fails "admin's key" p trash set /ann --keep off
    fails "admin's key" p quota set /ann --bytes none
    p trash restore /ann/mine
    says '"bytes":5' p quota get /ann --json
    says '"size":1048576' p fs df --json
}

short_space() {
    p trash set / --keep 1d
    for file in /older /newer; do
        head -c 16M /dev/zero | p fs put - $file
        p fs rm $file
    done
    fails 'No space' dd if=/dev/zero of="$DISK/filler" bs=1M count=200
    soon says 'gave way' p trash ls /
    trash_has /older 0
    p trash restore /newer
}

full_metadata() {
    p fs mkdir /past /past/dir /before /during
    p snapshot create /past monday
    p fs rm -r /before
    fallocate -l $(($(df --output=avail -k "$META" | tail -1) - 6000))k "$META/filler"
    soon says 'pass the trash by' p trash ls /
    p fs rm -r /during
    trash_has /during 0
    fails monday p fs rm -r /past/dir
    p snapshot rm /past@monday
    p fs rm -r /past/dir
    trash_has /before 1
    rm "$META/filler"
    soon p trash restore /before
}

for story in "$@"; do
    "$story"
    echo "$story: done after $SECONDS s"
done
