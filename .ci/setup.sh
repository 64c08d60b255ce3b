#!/usr/bin/env bash
# Installs the Debian packages that are missing: .ci/setup.sh [NEED ...]
#
# A NEED is COMMAND:PACKAGE, or /PATH:PACKAGE for a file, which may be a glob. These packages are always needed:
#
#   build-essential   compiles the C libraries, and RocksDB (C++20: gcc 11 or later)
#   libclang-dev      generates the bindings of RocksDB
#   pkg-config        used by build scripts
#   git               tells the checks which files are ignored, also in a source archive
#   python3-venv      runs the tests and the Python functions
#
# Installed services are not started. Parallel calls wait for each other.
set -euo pipefail
# An ordinary user's PATH lacks the folders of `nft` and `mkfs.ext4`.
PATH=$PATH:/usr/sbin:/sbin

find_missing() {
  local need
  missing=()
  for need in g++:build-essential pkg-config:pkg-config git:git "$@"; do
    case $need in
      /*) compgen -G "${need%%:*}" ;;
      *) command -v "${need%%:*}" ;;
    esac >/dev/null || missing+=("${need#*:}")
  done
  python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3-venv)
  # The second pattern doesn't match libclang-cpp, which is another library.
  compgen -G '/usr/lib/llvm-*/lib/libclang.so*' >/dev/null || compgen -G '/usr/lib/*/libclang[.-][s0-9]*so*' >/dev/null ||
    missing+=(libclang-dev)
}

stop() { echo "setup: $1" >&2; exit 1; }

command -v cargo >/dev/null || stop "cargo is missing. Install a Rust toolchain (1.100 or later) first, then run this again."
find_missing "$@"
if [ ${#missing[@]} -eq 0 ]; then exit 0; fi
command -v apt-get >/dev/null || stop "please install: ${missing[*]} (no apt-get here to do it)"
as_root=()
if [ "$(id -u)" -ne 0 ]; then
  command -v sudo >/dev/null || stop "run this as root, or install: ${missing[*]}"
  as_root=(sudo)
fi

# The script itself is the lock file, because every user can open it.
exec 9<"$0"
flock 9
find_missing "$@"
if [ ${#missing[@]} -eq 0 ]; then exit 0; fi
echo "setup: installing ${missing[*]}" >&2

# Debian starts the services that it installs, unless policy-rc.d forbids it. One call of sudo creates and removes that
# file, so an expired password can't leave it behind. The marker identifies a file that a killed run has left.
"${as_root[@]}" bash -c '
  policy=/usr/sbin/policy-rc.d marker="# Temporary file of the Fleetline setup"
  if [ ! -e "$policy" ] || grep -qxF "$marker" "$policy"; then
    trap "rm -f $policy" EXIT
    printf "#!/bin/sh\n%s\nexit 101\n" "$marker" >"$policy" && chmod 755 "$policy"
  fi
  apt() { DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 "$@" >/dev/null; }
  add() { apt install -y --no-install-recommends "$@"; }
  add "$@" 2>/dev/null || { apt update && add "$@"; }' _ "${missing[@]}" 9<&- ||
  stop "could not install ${missing[*]}: is there a network, and a package source?"
