# shellcheck shell=bash
# Functions with which a script starts itself again in the namespaces that machines.sh needs.

skip() { echo "skipped: it needs $*"; exit 77; }
needs() { for tool in "$@"; do command -v "$tool" >/dev/null || skip "$tool"; done; } # TOOL...

# Runs the calling script as process 1, with the variables `work`, `cgroup` and POHMELFS_BIN.
run_apart() { # ARGUMENT...
    needs dpkg-deb apt ip pgrep /usr/lib/systemd/systemd
    { [ -e /dev/fuse ] && [ -L /bin ] && unshare --mount --net true; } || skip "root, /dev/fuse and a merged /usr"
    POHMELFS_BIN=${POHMELFS_BIN:-$("${root:?}/scripts/static")}
    export POHMELFS_BIN
    # The packages take licence notices from the sources of the crates, and the namespaces have no network.
    PATH=$PATH:$HOME/.cargo/bin cargo fetch --quiet --locked --manifest-path "$root/Cargo.toml" \
        --target "$(uname -m)-unknown-linux-gnu"
    own=$(findmnt --first-only --noheadings --types cgroup2 --output TARGET) || skip "cgroup2"
    cgroup=$(mktemp -d -p "$own$(sed -n 's/^0:://p' /proc/self/cgroup)" pohmelfs-XXXXXX) || skip "a control group"
    work=$(mktemp -d)
    trap 'rmdir "$work"; find "$cgroup" -depth -type d -delete' EXIT
    work=$work cgroup=$cgroup unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$@"
}
