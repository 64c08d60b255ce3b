#!/usr/bin/env bash
# Installs a package from conda-forge into a folder of its own: conda-forge.sh FOLDER NAME=VERSION
#
# The tests use it for programs that Debian lacks: the .NET SDK, and a Python for the current Home Assistant. It needs
# micromamba, mamba or conda, and installs none of them. It does nothing if the package is already there. If it fails,
# it prints the reason in one line on standard output.
set -euo pipefail
folder=$(realpath --canonicalize-missing "$1") package=$2
# An unreachable server must not hang the tests.
limit_s=900

if [ "$(cat "$folder/.pins" 2>/dev/null)" = "$package" ]; then exit 0; fi
client=$(type -P micromamba || type -P mamba || type -P conda || true)
if [ -z "$client" ]; then
  echo "$package can't be installed from conda-forge without micromamba, mamba or conda"
  exit 1
fi
echo "setup: $package from conda-forge" >&2
rm -rf "$folder"
if ! timeout --foreground --kill-after 10 "$limit_s" \
  "$client" create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge "$package" >&2 </dev/null; then
  rm -rf "$folder"
  echo "${client##*/} could not install $package from conda-forge"
  exit 1
fi
echo "$package" >"$folder/.pins"
