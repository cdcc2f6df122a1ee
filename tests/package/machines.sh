# shellcheck shell=bash
# Functions that make throw-away machines, each with its own root, network address, processes and systemd.
#
# The caller has mount, network and process namespaces of its own, so all machines end when the caller ends. A
# machine's /usr is an overlay in memory over the real /usr; its /etc and /var are new. No service of the real
# machine starts there, and the settings of the kernel are read-only.

: "${work:?a directory}" "${cgroup:?a control group}"
declare -A init_of

await() { # COMMAND...
    local until=$((SECONDS + 120))
    until "$@" >"$work/awaited" 2>&1; do
        [ "$SECONDS" -lt "$until" ] || { echo "waited in vain for: $*"; cat "$work/awaited"; return 1; }
        sleep 0.2
    done
}

on() { # HOST SCRIPT
    nsenter --target "${init_of[$1]}" --mount --net --pid --uts --ipc --root --wd \
        env -i PATH=/usr/sbin:/usr/bin HOME=/root bash -euo pipefail -c "cd /packages; $2" </dev/null
}

make_root() { # DIRECTORY
    local top=$1 name
    mkdir -p "$top" "$top.upper" "$top.work"
    mount --bind "$top" "$top"
    mkdir -p "$top"/{usr,proc,sys,dev,run,mnt,root,packages,etc/apt/{apt.conf.d,preferences.d,sources.list.d}}
    mkdir -p "$top"/var/{lib/dpkg/{info,updates},lib/apt/lists/partial,cache/apt/archives/partial,log/apt}
    mkdir -m 1777 "$top/tmp" "$top/var/tmp"
    mount -t overlay overlay -o "lowerdir=/usr,upperdir=$top.upper,workdir=$top.work" "$top/usr"
    for name in bin sbin lib lib64; do ln -s "usr/$name" "$top/$name"; done
    rm -rf "$top"/usr/lib/systemd/system/*.wants "$top/usr/local/lib/systemd" "$top/usr/sbin/policy-rc.d"
    find "$top/usr/lib/systemd/system-generators" -mindepth 1 ! -name systemd-fstab-generator -delete
    mount --bind -o ro "$work/packages" "$top/packages"
    cp -a /dev/{null,zero,full,random,urandom,tty,fuse} "$top/dev"
    echo 'Dpkg::Use-Pty "false";' >"$top/etc/apt/apt.conf"
    ln -s /proc/self/fd "$top/dev/fd"
    cp -a /etc/{alternatives,login.defs,os-release} "$top/etc"
    cp /usr/share/base-passwd/passwd.master "$top/etc/passwd"
    cp /usr/share/base-passwd/group.master "$top/etc/group"
    systemd-id128 new >"$top/etc/machine-id"
    printf '127.0.0.1 localhost\n10.0.0.1 host1\n10.0.0.2 host2\n10.0.0.3 host3\n10.0.0.4 host4\n10.0.0.5 host5\n' >"$top/etc/hosts"
    echo 'hosts: files' >"$top/etc/nsswitch.conf"
    # Write a dpkg database with only the packages that pohmelfs may depend on. List the common directories as
    # theirs, so that dpkg does not delete those directories when it removes pohmelfs.
    for name in passwd libc6 libgcc-s1; do
        dpkg-query --status "$name:$(dpkg --print-architecture)" | grep -E '^(Package|Status|Version|Architecture|Maintainer|Description):'
        echo
        printf '%s\n' /etc /usr/{bin,sbin,lib/systemd/*,share/{doc,{man,zsh,fish,bash-completion}/*}} >"$top/var/lib/dpkg/info/$name.list"
    done >"$top/var/lib/dpkg/status"
}

# Runs as the first process of a machine: mounts its filesystems, changes to its root, and executes systemd.
become_init() { # ROOT HOST
    cd "$1" || return
    mount -t proc proc proc
    echo "$2" >proc/sys/kernel/hostname
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount --bind dev dev
    mount -t tmpfs -o mode=755 tmpfs run
    pivot_root . mnt
    umount --lazy /mnt
    mount --make-rshared /
    exec env -i container=test setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio \
        /usr/lib/systemd/systemd --unit=multi-user.target
}

boot() { # NUMBER [NAME]
    local host=${2:-host$1} parent
    [ -d "$work/$host" ] || make_root "$work/$host"
    (
        echo 0 >"$(mktemp -d -p "$cgroup")/cgroup.procs"
        export -f become_init
        exec unshare --mount --net --pid --uts --ipc --cgroup --fork bash -ec 'become_init "$@"' init "$work/$host" "$host"
    ) &
    parent=$!
    await pgrep --parent "$parent" --exact systemd
    init_of[$host]=$(<"$work/awaited")
    ip link add "to$parent" type veth peer name eth0 netns "${init_of[$host]}"
    ip link set "to$parent" master switch up
    on "$host" "ip link set eth0 address 02:00:00:00:00:0$1 up; ip address add 10.0.0.$1/24 dev eth0; ip link set lo up"
    await on "$host" 'systemctl start systemd-journald'
}

is_off() { [ ! -e "/proc/${init_of[$1]}" ]; } # HOST

cut_power() { # HOST
    kill -KILL "${init_of[$1]}"
    await is_off "$1"
}

ip link add switch up type bridge
