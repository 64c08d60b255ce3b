#!/usr/bin/env bash
# Unpacks a Debian package, and the libraries for it that this machine lacks, into a folder: unpack.sh FOLDER PACKAGE
#
# The package is not installed, so its system service is neither started nor enabled, and no root is needed. If the
# package can't be had, FOLDER/missing says why, and the cases that need it are skipped.
set -euo pipefail
folder=$(realpath --canonicalize-missing "$1")
name=$2
# An unreachable server must not hang the tests.
limit_s=300

if [ -e "$folder/.unpacked" ]; then exit 0; fi
rm -rf "$folder"
mkdir -p "$folder/packages"
cd "$folder/packages"

give_up() {
  echo "$1" >"$folder/missing"
  echo "setup: no $name: $1" >&2
  exit 0
}

command -v apt-get >/dev/null || give_up "its Debian package can't be downloaded without apt-get"
echo "setup: $name" >&2
plan=$(LC_ALL=C apt-get install --simulate --reinstall --no-install-recommends "$name" 2>/dev/null) ||
  give_up "apt doesn't offer the package $name; try apt-get update"
mapfile -t packages < <(awk '$1 == "Inst" { print $2 }' <<<"$plan")
timeout --foreground "$limit_s" apt-get download "${packages[@]}" >/dev/null 2>&1 ||
  give_up "apt can't download the package $name; try apt-get update"
for package in ./*.deb; do
  dpkg-deb --extract "$package" "$folder" || give_up "$package can't be unpacked"
done
rm -r "$folder/packages"
touch "$folder/.unpacked"
