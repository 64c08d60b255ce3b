#!/usr/bin/env bash
# Tests the upgrade from an earlier release, with its real binary. `make upgrade FROM=…` calls it.
# A recent release is upgraded one node at a time, and an older release with a full stop.
#
#   packaging/upgrade.sh VERSION      a release that packaging/releases/README.md lists
#   packaging/upgrade.sh all          each release from 0.2.0 on
#
# The release's binary is the first of these:
#
#   FLEETLINE_OLD_BIN=FILE            this file
#   FLEETLINE_RELEASES=FOLDER         FOLDER/fleetline-COMMIT.xz, if it exists
#   otherwise                         a build of the release's commit, which is kept outside the checkout
set -euo pipefail
# The tests need commands that release 0.1.0 lacks.
oldest_tested=0.2.0
# docs/operate/upgrade.md names this release too.
first_with_rolling_upgrade=0.5.0
# jepsen/interop/upgrade.py needs routes and Kafka.
first_with_routes=0.3.0
# jepsen/interop/upgrade_endpoints.py sets dataRules and timeRules.
last_with_lenient_endpoints=0.5.0
cache=${XDG_CACHE_HOME:-$HOME/.cache}/fleetline-releases
old=${FLEETLINE_OLD_BIN:+$(realpath -e "$FLEETLINE_OLD_BIN")}
archives=${FLEETLINE_RELEASES:+$(realpath -e "$FLEETLINE_RELEASES")}
cd "$(dirname "$0")/.."

usage() { echo "$1" >&2; exit 64; }
# Prints "VERSION COMMIT" for each release, oldest first.
releases() { sed -n 's/^| `\([0-9.]*\)` | `\([0-9a-f]*\)` |$/\1 \2/p' packaging/releases/README.md; }
releases_since() { releases | sed -n "/^$1 /,\$p"; }
# is_at_least VERSION FIRST
is_at_least() { printf '%s\n' "$2" "$1" | sort --version-sort --check=quiet; }
rocksdb_version() { grep -A 1 '^name = "librocksdb-sys"$' "$1/Cargo.lock"; }

# unpack ARCHIVE BINARY
unpack() {
  .ci/setup.sh xz:xz-utils
  xz --decompress --stdout "$1" >"$2.new"
  chmod +x "$2.new"
  mv "$2.new" "$2"
}

# build COMMIT BINARY
build() (
  work=$2.build
  echo "building the release at $1 once for this machine"
  mkdir -p "$work"
  git archive "$1" | tar -x -C "$work"
  if [ "$(rocksdb_version .)" = "$(rocksdb_version "$work")" ]; then
    .ci/rocksdb.sh >/dev/null
    . .ci/env.sh
  else
    unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
  fi
  cd "$work"
  CARGO_TARGET_DIR=target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo build --locked -p fleetline
  mv target/debug/fleetline "$2"
  rm -rf "$work"
)

# upgrade_from VERSION COMMIT
upgrade_from() {
  local binary=$old archive=$archives/fleetline-$2.xz
  mkdir -p "$cache/$1"
  if [ -z "$binary" ] && [ -n "$archives" ] && [ -e "$archive" ]; then
    binary=$cache/$1/unpacked
    if [ "$archive" -nt "$binary" ]; then unpack "$archive" "$binary"; fi
  elif [ -z "$binary" ]; then
    binary=$cache/$1/fleetline
    if [ ! -x "$binary" ]; then build "$2" "$binary"; fi
  fi
  local method=full-stop
  if is_at_least "$1" "$first_with_rolling_upgrade"; then method=rolling; fi
  echo "== a $method upgrade from $1"
  FLEETLINE_OLD_BIN=$binary FLEETLINE_OLD_RELEASE=$1 \
    .ci/run-tests.py -p fleetline-local-cluster --ignored --verbose "upgrade::${method/-/_}::"
  if ! is_at_least "$1" "$first_with_routes"; then return; fi
  echo "== routes, an app, a compacted topic and an upload in an upgrade from $1"
  jepsen/interop/setup.sh test
  target/interop/venv/bin/python jepsen/interop/upgrade.py "$method" "$1" "$binary" "${CARGO_TARGET_DIR:-target}/debug/fleetline"
  if [ "$method" != rolling ]; then return; fi
  echo "== policies, IP rules, CAs, OIDC groups and a hub file in an upgrade from $1"
  target/interop/venv/bin/python jepsen/interop/upgrade_access.py "$1" "$binary" "${CARGO_TARGET_DIR:-target}/debug/fleetline"
  .ci/setup.sh '/usr/lib/postgresql/*/bin/initdb:postgresql'
  if [ "$1" = "$last_with_lenient_endpoints" ]; then
    echo "== lenient endpoints of PostgreSQL, InfluxDB and Parquet in an upgrade from $1"
    jepsen/interop/setup.sh upgrade
    target/interop/venv/bin/python jepsen/interop/upgrade_endpoints.py "$1" "$binary" "${CARGO_TARGET_DIR:-target}/debug/fleetline"
  fi
  echo "== the waiting senders of a mixed fleet in an upgrade from $1"
  .ci/cargo build --quiet -p fleetline-jepsen --bins
  "${CARGO_TARGET_DIR:-target}/debug/fleetline-jepsen" routes --mixed-fleet --no-time-limits --devices 120 --seconds 50 --every 5 --upgrade-from "$binary"
}

version=${1:?which release? packaging/releases/README.md lists them}
if [ "$version" = all ]; then
  if [ -n "$old" ]; then usage "FLEETLINE_OLD_BIN is the binary of one release: name that release instead of all"; fi
  mapfile -t chosen < <(releases_since "$oldest_tested")
else
  mapfile -t chosen < <(releases | awk -v version="$version" '$1 "" == version')
fi
if [ ${#chosen[@]} = 0 ]; then usage "there is no release $version: packaging/releases/README.md lists them"; fi
if ! is_at_least "${chosen[0]% *}" "$oldest_tested"; then usage "the upgrade tests need release $oldest_tested or later"; fi

.ci/cargo build -p fleetline --bin fleetline
for release in "${chosen[@]}"; do upgrade_from "${release% *}" "${release#* }"; done
