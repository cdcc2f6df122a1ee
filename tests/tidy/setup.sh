#!/usr/bin/env bash
# Runs scripts/helpers/setup on a machine of stand-ins, on which nothing can be installed.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir -p bin scripts/helpers
cp "$root/scripts/helpers/setup" scripts/helpers
for tool in bash cat cut dirname env install mkdir mktemp rm sort uname; do ln -s "$(command -v "$tool")" bin; done

stand_in() { printf '#!/bin/sh\n%s\n' "$2" >"bin/$1"; chmod +x "bin/$1"; } # TOOL SCRIPT
setup() { # EXIT-CODE OPTION...
    local status=0
    env -i HOME="$work" PATH="$work/bin" scripts/helpers/setup "${@:2}" >said 2>&1 || status=$?
    [ "$status" = "$1" ] || { cat said; echo "exit code $status, not $1"; exit 1; }
}
says() { grep -q "$1" said || { cat said; echo "it did not say: $1"; exit 1; }; }

stand_in id 'echo 1000'
stand_in cc true
stand_in cargo true
stand_in rustc "cat $work/rust"

echo "== an update that does not reach the chosen toolchain fails"
echo 'rustc 1.95.0' >rust
stand_in rustup true
setup 1
says 'still Rust 1.95.0.*rustup override set stable'
stand_in rustup "echo 'rustc 1.100.0' >$work/rust"
setup 0

echo "== one run names all missing tools, but none that is only outside of a user's PATH"
setup 1 --test
says 'please install rsync'
says 'please install setfacl getfattr (on Debian: acl attr)'
if [ -x /usr/sbin/mkfs.exfat ] && [ -x /usr/sbin/mount.exfat-fuse ] && grep exfat said; then exit 1; fi

echo "== an installation that brings no tool fails"
rm bin/cc
stand_in sudo true
stand_in apt-get false
setup 1
says 'please install cc'
stand_in sudo "ln -sf cargo $work/bin/cc"
ln -s "$(command -v ln)" bin
setup 0
rm bin/sudo bin/apt-get

echo "== the Compose plugin is added, but never replaced"
plugin=$work/.docker/cli-plugins/docker-compose
stand_in docker "exec $plugin"
# shellcheck disable=SC2016 # The stand-in expands its own arguments.
stand_in micromamba 'install -D "$HOME/bin/cargo" "$5/bin/docker-compose"'
setup 1 --test
"$plugin"
echo 'exit 1' >"$plugin"
setup 1 --test
says "no 'docker compose'"
grep -qx 'exit 1' "$plugin"
