#!/usr/bin/env bash
# Builds fleetline so that it runs on every Linux with glibc 2.28 or later, and prints where the program is.
#
#   packaging/portable.sh ARCHITECTURE      x86_64, or aarch64 for ARM64
#
# Compiler and C library are those of Zig, from PyPI, whatever this system has: the program needs glibc and nothing else.
# PROFILE=dev builds as developers do, in a tenth of the time.
# LTO=1 adds thin link-time optimization. PGO=1 adds both that and profile-guided optimization (pgo.sh).
set -euo pipefail
cd "$(dirname "$0")/.."
architecture=${1:?for which processors? x86_64 or aarch64}
profile=${PROFILE:-release}
pgo=${PGO:-0}
lto=${LTO:-$pgo}
if [[ $pgo$lto != [01][01] ]]; then echo "PGO and LTO must be 0 or 1" >&2; exit 1; fi
if [ "$pgo$lto" != 00 ] && [ "$profile" != release ]; then echo "PGO and LTO need PROFILE=release" >&2; exit 1; fi
glibc=2.28
zigbuild=0.25.1
zig=0.17.1

target=$architecture-unknown-linux-gnu
kept=${XDG_CACHE_HOME:-$HOME/.cache}/fleetline-portable/$zigbuild-$zig
if [ ! -x "$kept/bin/cargo-zigbuild" ]; then
  echo "installing Zig's compiler" >&2
  python3 -m venv "$kept" || { echo "Python can't make a virtual environment: install python3-venv" >&2; exit 1; }
  "$kept/bin/pip" install --quiet --disable-pip-version-check "cargo-zigbuild==$zigbuild" "ziglang==$zig"
fi
if command -v rustup >/dev/null; then rustup --quiet target add "$target" >&2; fi

# RocksDB is made by its own script, with the compiler that it is told.
for tool in c++ ar; do
  options=
  if [ $tool = c++ ]; then options="-target $architecture-linux-gnu.$glibc"; fi
  printf '#!/bin/sh\nexec %q -m ziglang %s %s "$@"\n' "$kept/bin/python" "$tool" "$options" >"$kept/$architecture-$tool"
  chmod +x "$kept/$architecture-$tool"
done
export ROCKSDB_CXX=$kept/$architecture-c++ ROCKSDB_AR=$kept/$architecture-ar
ROCKSDB_LIB_DIR=$(.ci/rocksdb.sh --static)
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
export PATH=$kept/bin:$PATH
# Other programs can't take debug information away from a program for another processor.
export CARGO_PROFILE_RELEASE_STRIP=debuginfo CARGO_PROFILE_DEV_STRIP=debuginfo
if [ "$lto" = 1 ]; then export CARGO_PROFILE_RELEASE_LTO=thin; fi
build=(cargo zigbuild --locked --profile "$profile" --package fleetline --target "$target.$glibc")
folder=${profile/#dev/debug}
binary=${CARGO_TARGET_DIR:-target}/$target/$folder/fleetline
if [ "$pgo" = 1 ] && [ "$architecture" = "$(uname -m)" ]; then
  build=(packaging/pgo.sh "$binary" "${build[@]}")
elif [ "$pgo" = 1 ]; then
  echo "building for $architecture without PGO: this machine can't run its training" >&2
fi
"${build[@]}" >&2
echo "$binary"
