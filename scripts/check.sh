#!/usr/bin/env bash
# Checks formatting, lints, scripts, dependencies and the rules of the sources. This script
# changes no source file; scripts/fix.sh applies fixes.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ "${1:-}" = --help ] || [ "${1:-}" = -h ]; then
    cat <<'TEXT'
usage: scripts/check.sh [--no-build | --no-tests | --release]

Stops at the first rule that is broken, and changes no source file.

  --no-build   check only the formatting, the scripts and the patches of the broken builds
  --no-tests   skip the rules that are written as tests; scripts/test --all runs them with the other tests
  --release    also lint the program with the features that it ships with, and check the links of cargo doc
TEXT
    exit 0
fi

step() { printf '\n== %s (%d s so far)\n' "$*" "$SECONDS" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }
[ -x "$HOME/.cargo/bin/cargo" ] && PATH=$PATH:$HOME/.cargo/bin

step formatting
cargo fmt --all --check

step scripts
if has shellcheck; then
    find scripts -type f -exec shellcheck {} +
    shellcheck .ci/run tests/kubernetes/*.sh tests/{guide,package,tidy}/*.sh benches/compare/src/suites/*.sh tests/shares/* packaging/*-generator packaging/{activate,rotate-dumps} packaging/debian/p*
else
    echo "skipped: no shellcheck" >&2
fi

step "broken builds"
# Check that all patches apply together, because scripts/simulate --broken builds them into one program.
cat tests/simulation/broken/*.patch | git apply --check || { echo "a broken build does not fit the sources any more" >&2; exit 1; }

[ "${1:-}" != --no-build ] || exit 0

step lints
# The development build runs clippy (scripts/helpers/rustc-for-tests), and cargo repeats the warnings of finished crates.
messages=$(scripts/dev build --all-targets --quiet --color never 2>&1) || { echo "$messages" >&2; exit 1; }
if grep -q '^warning' <<<"$messages"; then echo "$messages" >&2; exit 1; fi
# Lint the client alone, as other programs embed it.
cargo clippy --lib --no-default-features --locked --quiet -- -D warnings

step "borders of the crates"
# The body of an async function has a symbol such as <CRATE::Type>::name::{closure#0}.
for library in "${CARGO_TARGET_DIR:-target}"/debug/libpohmelfs*.rlib; do
    name=$(basename "$library" .rlib)
    nm --demangle --print-size --radix=d "$library" 2>/dev/null | awk -v own="${name#lib}" -v kb_max=350 '
        $4 ~ /^<?pohmelfs/ && $5 != "as" && /[{]closure#[0-9]+[}]$/ {
            match($4, /pohmelfs[a-z0-9_]*/)
            kb[substr($4, RSTART, RLENGTH)] += $2 / 1000
        }
        END {
            if (own == "pohmelfs_client" && !(own in kb)) {
                print "nm shows no async code in the client: adapt this check to the symbols of the compiler"
                exit 1
            }
            for (other in kb) if (other != own && kb[other] > kb_max) {
                printf "%s compiles %d KB of async code of %s: mark its entries #[macros::boxed]\n", own, kb[other], other
                exit 1
            }
        }' >&2
done

if [ "${1:-}" = --release ]; then
    step "the program as it ships, and its documentation"
    cargo clippy --locked -- -D warnings
    RUSTDOCFLAGS='-D warnings' cargo doc --workspace --exclude pohmelfs-python --no-deps --lib --locked
fi

if [ "${1:-}" != --no-tests ]; then
    step "dependencies and rules of the sources"
    scripts/dev test --quiet --test dependencies --test tidy
fi
# Check security advisories if cargo-deny is installed and can fetch their list. No other tool here knows that
# list. scripts/before-release installs cargo-deny.
if cargo deny --version >/dev/null 2>&1; then
    if cargo deny --locked fetch db >/dev/null 2>&1; then
        cargo deny --locked check advisories
    else
        echo "advisories skipped: the list cannot be fetched" >&2
    fi
fi
