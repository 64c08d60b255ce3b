#!/usr/bin/env bash
# Makes a copy of the development build that has RocksDB linked in, so that it can be packaged, and prints its path.
#
#   make package BINARY="$(packaging/development-binary.sh)"      WASM=1 includes WebAssembly, as for .ci/cargo
#
# Giving cargo another RocksDB would rebuild every crate that depends on it. So cargo only builds the final program
# again, and its link command runs a second time with the static library. target/debug/fleetline stays as it is.
set -euo pipefail
cd "$(dirname "$0")/.."
debug=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/debug")
export SELF_CONTAINED=$debug/self-contained/fleetline
work=${SELF_CONTAINED%/*}
build() { .ci/cargo build -p fleetline --bin fleetline >&2; }

build
rm -rf "$work"
mkdir -p "$work/linker"
if packaging/check-binary.sh "$debug/fleetline" 2>/dev/null; then
  cp "$debug/fleetline" "$SELF_CONTAINED"
  echo "$SELF_CONTAINED"
  exit 0
fi

STATIC_ROCKSDB=$(.ci/rocksdb.sh --compiled)
SYSTEM_CC=$(command -v cc)
export STATIC_ROCKSDB SYSTEM_CC
# Cargo rebuilds everything for another linker, but not for another wrapper.
cat >"$work/rustc" <<'END'
#!/usr/bin/env bash
if [ "${CARGO_BIN_NAME:-}" = fleetline ]; then PATH=${0%/*}/linker:$PATH; fi
exec "$@"
END
# The group lets RocksDB use the compression libraries, which come before it.
cat >"$work/linker/cc" <<'END'
#!/usr/bin/env bash
set -e
"$SYSTEM_CC" "$@"
"$SYSTEM_CC" -Wl,--start-group "${@/#"$ROCKSDB_LIB_DIR"/"$STATIC_ROCKSDB"}" -Wl,--end-group -o "$SELF_CONTAINED"
END
chmod +x "$work/rustc" "$work/linker/cc"
# Cargo builds a program whose file in its build directory is missing.
find "$debug/build/fleetline" -samefile "$debug/fleetline" -delete
RUSTC_WRAPPER=$work/rustc build
packaging/check-binary.sh "$SELF_CONTAINED"
echo "$SELF_CONTAINED"
