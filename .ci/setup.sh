#!/usr/bin/env bash
# Installs the system packages that a build needs, when they are missing. Debian and its kin.
#
#   build-essential   C and C++ compiler for RocksDB (C++20: gcc 11 or later)
#   libclang-dev      RocksDB's bindings are made at build time
#   ccache            keeps RocksDB's objects outside the checkout: the second build is quick
#   pkg-config        used by build scripts
#   git               tells the checks which files are ignored, also in a source archive
#   python3           runs the tests
set -euo pipefail

missing=()
command -v g++ >/dev/null || missing+=(build-essential)
command -v pkg-config >/dev/null || missing+=(pkg-config)
command -v git >/dev/null || missing+=(git)
command -v python3 >/dev/null || missing+=(python3)
command -v ccache >/dev/null || missing+=(ccache)
# Not libclang-cpp, which is something else.
compgen -G '/usr/lib/llvm-*/lib/libclang.so*' >/dev/null || compgen -G '/usr/lib/*/libclang[.-][s0-9]*so*' >/dev/null ||
  missing+=(libclang-dev)
# What else the caller needs, as COMMAND:PACKAGE.
for need in "$@"; do
  command -v "${need%%:*}" >/dev/null || missing+=("${need#*:}")
done

if ! command -v cargo >/dev/null; then
  echo "setup: cargo is missing. Install a Rust toolchain (1.95 or later) first, then run this again." >&2
  exit 1
fi
if [ ${#missing[@]} -eq 0 ]; then
  exit 0
fi
if ! command -v apt-get >/dev/null; then
  echo "setup: please install: ${missing[*]} (no apt-get here to do it)" >&2
  exit 1
fi
as_root=()
if [ "$(id -u)" -ne 0 ]; then
  command -v sudo >/dev/null || { echo "setup: run this as root, or install: ${missing[*]}" >&2; exit 1; }
  as_root=(sudo)
fi
echo "setup: installing ${missing[*]}"
install() { DEBIAN_FRONTEND=noninteractive "${as_root[@]}" apt-get install -y --no-install-recommends "${missing[@]}" >/dev/null; }
install 2>/dev/null || { "${as_root[@]}" apt-get update >/dev/null && install; }
