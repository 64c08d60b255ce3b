#!/usr/bin/env bash
# Installs packages from conda-forge into a folder of their own: conda-forge.sh FOLDER NAME=VERSION ...
#
# It provides what Debian lacks, such as a recent RocksDB or the .NET SDK. It needs micromamba, mamba or conda, and
# installs none of them. It does nothing if the packages are already there. If it fails, it prints the reason in one line
# on standard output.
set -euo pipefail
folder=$(realpath --canonicalize-missing "$1")
shift
# An unreachable server must not hang the tests.
limit_s=900

if [ "$(cat "$folder/.pins" 2>/dev/null)" = "$*" ]; then exit 0; fi
client=$(type -P micromamba || type -P mamba || type -P conda || true)
if [ -z "$client" ]; then
  echo "$* can't be installed from conda-forge without micromamba, mamba or conda"
  exit 1
fi
echo "setup: $* from conda-forge" >&2
rm -rf "$folder"
if ! timeout --foreground --kill-after 10 "$limit_s" \
  "$client" create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge "$@" >&2 </dev/null; then
  rm -rf "$folder"
  echo "${client##*/} could not install $* from conda-forge"
  exit 1
fi
echo "$*" >"$folder/.pins"
