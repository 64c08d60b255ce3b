#!/usr/bin/env bash
# Provides RocksDB as a library outside the checkout, where every clone finds it, and prints the library's folder.
#
#   .ci/rocksdb.sh              for development: conda-forge's shared library, or else the result of --compiled
#   .ci/rocksdb.sh --where      the same folder, but installs nothing, and fails if there is no library yet
#   .ci/rocksdb.sh --compiled   a static library with little optimization, which compiles faster
#   .ci/rocksdb.sh --static     the optimized static library of packages and benchmarks
#
# PREBUILT_ROCKSDB=0 keeps development builds from using conda-forge. ROCKSDB_CXX and ROCKSDB_AR name the tools of a
# cross build (packaging/portable.sh). Without this script (plain `cargo build`, `cargo install --git`), the crate
# librocksdb-sys compiles its own library, which takes three times as long as --static.
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."
PARTS=16 # Each takes up to 1.5 GB to compile.
FLAGS=(-std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint -DNDEBUG=1 -DLZ4=1 -DZSTD=1
  -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
  -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
  -DROCKSDB_RANGESYNC_PRESENT)
DEVELOPMENT_LEVEL=-Og

# Version of a crate in Cargo.lock.
version() { sed -n "/^name = \"$1\"\$/{n;s/^version = \"\\(.*\\)\"\$/\\1/p}" Cargo.lock; }
# The crate's version ends with the version of its RocksDB, as in 0.19.0+11.8.1.
release=$(version librocksdb-sys)
release=${release#*+}
# Root can run a node as another user, who can't load a library from root's home.
cache=/var/cache/fleetline-rocksdb
if [ ! -w "$cache" ] && [ ! -w /var/cache ]; then cache=${XDG_CACHE_HOME:-$HOME/.cache}/fleetline-rocksdb; fi
prefix=$cache/$release
cxx=${ROCKSDB_CXX:-g++}

# One process at a time installs or compiles.
lock() {
  mkdir -p "$cache"
  exec 9>"$prefix.lock"
  flock 9
}

has_prebuilt() { [ "${PREBUILT_ROCKSDB:-1}" != 0 ] && [ -e "$prefix/link/librocksdb.so" ]; }

# Installs conda-forge's library, and checks that a program can use it.
download() {
  local work=$prefix/link.new library=$prefix/lib/librocksdb.so.${release%%.*}
  .ci/conda-forge.sh "$prefix" "rocksdb=$release" patchelf >&2 || return
  rm -rf "$work" && mkdir "$work" || return
  # The linker copies the name of this file into each program. As an absolute path, it needs no LD_LIBRARY_PATH or rpath.
  cp -L "$library" "$work/librocksdb.so" || return
  "$prefix/bin/patchelf" --set-rpath "$prefix/lib" "$work/librocksdb.so" || return
  "$prefix/bin/patchelf" --set-soname "$library" "$work/librocksdb.so" || return
  # The library needs a newer C++ runtime than Debian 12 has.
  ln -s "$prefix/lib/libstdc++.so.6" "$work/libstdc++.so" || return
  echo 'void *rocksdb_options_create(void); int main(void) { return !rocksdb_options_create(); }' |
    cc -x c - -o "$work/probe" -L"$work" -Wl,--as-needed -lrocksdb -lstdc++ || return
  "$work/probe" && rm "$work/probe" && mv -T "$work" "$prefix/link"
}

# folder_of LEVEL: where the static library with this optimization level is kept.
folder_of() {
  local key
  # Clang has no -dumpfullversion. Zig prints its target, and then fails.
  key=$({
    echo "$1" "${FLAGS[@]}"
    "$cxx" -dumpmachine 2>/dev/null || true
    "$cxx" -dumpfullversion 2>/dev/null || "$cxx" --version 2>/dev/null | head -n 1
    for crate in librocksdb-sys lz4-sys zstd-sys; do version "$crate"; done
  } | sha256sum | cut -c1-12)
  echo "$prefix-$key"
}

# Where cargo keeps a crate's sources. Cargo fetches them if necessary.
sources() {
  cargo metadata --locked --format-version 1 --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" |
    grep -o "\"manifest_path\":\"[^\"]*/$1-[^\"]*/Cargo.toml\"" | head -n 1 | sed 's/.*:"\(.*\)\/Cargo.toml"/\1/'
}

# compile LEVEL FOLDER. The crate compiles some 340 files one by one, each with the same headers. Here a few files include
# many of them, with the crate's sources and defines.
compile() {
  local crate lz4 zstd free jobs
  crate=$(sources librocksdb-sys) lz4=$(sources lz4-sys) zstd=$(sources zstd-sys)
  work=$(mktemp -d "$2.XXXXXX")
  export work
  trap 'rm -rf "$work"' EXIT
  local flags=("$1" "${FLAGS[@]}" -I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$crate" -I"$lz4/liblz4/lib" -I"$zstd/zstd/lib")
  # xxHash forces inlining, which gcc refuses at -Og.
  if [ "$1" = -Og ]; then flags+=(-DXXH_NO_INLINE_HINTS=1); fi
  # Neighbors in the list stay together, because they share the most headers.
  grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" | sed "s|.*|#include \"$crate/rocksdb/&\"|" >"$work/all"
  split --number="l/$PARTS" --numeric-suffixes --additional-suffix=.cc "$work/all" "$work/part"
  ln -s "$crate/build_version.cc" "$work/version.cc"
  free=$(awk '/^MemAvailable/ { print int($2 / 1500000) }' /proc/meminfo)
  jobs=$(nproc)
  if [ "$free" -lt "$jobs" ]; then jobs=$((free > 0 ? free : 1)); fi
  echo "building RocksDB $release once for this machine: $((PARTS + 1)) parts, $jobs at a time"
  printf '%s\n' "$work"/*.cc | xargs -d '\n' -P "$jobs" -I{} bash -ec '
    cxx=$1 source=$2; shift 2
    "$cxx" "$@" -c "$source" -o "${source%.cc}.o"
    echo "  $(ls "$work"/*.o | wc -l) parts"' _ "$cxx" {} "${flags[@]}"
  "${ROCKSDB_AR:-ar}" crs "$work/librocksdb.a" "$work"/*.o
  mkdir -p "$2"
  mv "$work/librocksdb.a" "$2/librocksdb.a"
}

# link_runtime_statically FOLDER: programs that link this folder's RocksDB then include GCC's runtime libraries. A newer
# compiler's shared libraries belong to no package of the system, so a program that needs them can't be packaged.
# The linker searches this folder first, and follows these linker scripts. Flags in RUSTFLAGS would rebuild every crate.
link_runtime_statically() {
  if [ -n "${ROCKSDB_CXX:-}" ] || [ -e "$1/libgcc_s.so" ] || [ ! -f "$("$cxx" -print-file-name=libstdc++.a)" ]; then return; fi
  echo 'INPUT(-l:libstdc++.a)' >"$1/libstdc++.so"
  echo 'GROUP(-l:libgcc_eh.a -l:libgcc.a)' >"$1/libgcc_s.so"
}

# static LEVEL: compiles the library unless it is there, and prints its folder.
static() {
  local folder
  folder=$(folder_of "$1")
  if [ ! -e "$folder/librocksdb.a" ]; then lock; fi
  if [ ! -e "$folder/librocksdb.a" ]; then compile "$1" "$folder" >&2; fi
  link_runtime_statically "$folder"
  echo "$folder"
}

where() {
  if has_prebuilt; then echo "$prefix/link"; return; fi
  local folder
  folder=$(folder_of "$DEVELOPMENT_LEVEL")
  [ -e "$folder/librocksdb.a" ] && echo "$folder"
}

development() {
  if where; then return; fi
  if [ "${PREBUILT_ROCKSDB:-1}" != 0 ]; then
    lock
    if has_prebuilt || download; then where; return; fi
    echo "setup: there is no prebuilt RocksDB, so it is compiled instead" >&2
  fi
  static "$DEVELOPMENT_LEVEL"
}

case ${1:-} in
  '') development ;;
  --where) where ;;
  --compiled) static "$DEVELOPMENT_LEVEL" ;;
  --static) static -O2 ;;
  *) echo "usage: .ci/rocksdb.sh [--where | --compiled | --static]" >&2; exit 64 ;;
esac
