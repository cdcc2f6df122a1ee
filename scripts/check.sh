#!/usr/bin/env bash
# The gate: formatting, lints, scripts, dependencies, the rules of the sources. Only reads; scripts/fix.sh writes.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ "${1:-}" = --help ] || [ "${1:-}" = -h ]; then
    cat <<'TEXT'
usage: scripts/check.sh [--no-tests]

Fails with the first rule that is broken; changes no file of the sources. --no-tests leaves out the rules that are tests: for
scripts/test, which runs those with all others.
TEXT
    exit 0
fi

step() { printf '\n== %s (%d s so far)\n' "$*" "$SECONDS" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }
[ -x "$HOME/.cargo/bin/cargo" ] && PATH=$PATH:$HOME/.cargo/bin

step formatting
cargo fmt --check

step scripts
if has shellcheck; then
    shellcheck scripts/* .ci/run tests/package/* packaging/pohmelfs-generator packaging/debian/p*
else
    echo "skipped: no shellcheck" >&2
fi

step "broken builds"
# All together, as scripts/simulate --broken builds them.
cat tests/simulation/broken/*.patch | git apply --check || { echo "a broken build does not fit the sources any more" >&2; exit 1; }

step lints
cargo clippy --all-targets --all-features --locked -- -D warnings
# What ships has no simulation in it. With the examples, the dependencies have the features above and are not checked again.
cargo clippy --lib --bins --examples --locked -- -D warnings
# The client alone, as programs embed it.
cargo clippy --lib --no-default-features --locked -- -D warnings

if [ "${1:-}" != --no-tests ]; then
    step "dependencies and rules of the sources"
    cargo test --locked --all-features --quiet --test dependencies --test tidy
fi
# Only cargo-deny knows the list of advisories, which is fetched. scripts/before-release installs it.
if cargo deny --version >/dev/null 2>&1; then
    if cargo deny --locked fetch db >/dev/null 2>&1; then
        cargo deny --locked check advisories
    else
        echo "advisories skipped: the list cannot be fetched" >&2
    fi
fi
