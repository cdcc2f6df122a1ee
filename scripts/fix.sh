#!/usr/bin/env bash
# Formats the sources, and applies the fixes that clippy knows. To check without changing any file, use
# scripts/check.sh.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ "${1:-}" = --help ] || [ "${1:-}" = -h ]; then
    echo "usage: scripts/fix.sh    formats the sources and applies the fixes that clippy knows"
    exit 0
fi

cargo clippy --fix --allow-dirty --allow-staged --workspace --all-targets --all-features
cargo fmt --all
