#!/usr/bin/env bash
# A rolling upgrade from an earlier release, with its real binary: packaging/upgrade.sh 0.2.0. `make upgrade FROM=…`
# calls it.
#
# The release's commit is built once for a machine, outside the checkout. FLEETLINE_OLD_BIN names a binary that is there.
set -euo pipefail
cd "$(dirname "$0")/.."
. .ci/env.sh
version=${1:?which release? packaging/releases/README.md lists them}
commit=$(sed -n "s/^| \`$version\` | \`\([0-9a-f]*\)\` |\$/\1/p" packaging/releases/README.md)
if [ -z "$commit" ]; then echo "there is no release $version: packaging/releases/README.md lists them" >&2; exit 64; fi

if [ -z "${FLEETLINE_OLD_BIN:-}" ]; then
  kept="${XDG_CACHE_HOME:-$HOME/.cache}/fleetline-releases/$version"
  if [ ! -x "$kept/fleetline" ]; then
    echo "building release $version ($commit) once for this machine"
    mkdir -p "$kept/source"
    git archive "$commit" | tar -x -C "$kept/source"
    (cd "$kept/source" && CARGO_TARGET_DIR="$kept/target" cargo build --locked -p fleetline)
    mv "$kept/target/debug/fleetline" "$kept/fleetline"
    rm -rf "$kept/source" "$kept/target"
  fi
  export FLEETLINE_OLD_BIN=$kept/fleetline
fi
# The test runs in the folder of its package.
FLEETLINE_OLD_BIN=$(realpath -e "$FLEETLINE_OLD_BIN")
.ci/run-tests.py --only jepsen/local-cluster --filter upgrade:: --ignored --verbose -- \
  --workspace --features fleetline-state/rocks --test cli --test processes
