#!/usr/bin/env bash
# Makes all packages and runs each, from its installation to a device's first message: `make package`.
#
#   packaging/package.sh [BINARY]      into target/package, with SHA256SUMS
#
# Without a binary it builds one for x86-64 and one for ARM64, which run on any Linux of the last years (portable.sh).
# README.md describes the variables PGO and LTO, which add optimizations.
# Installing and running the packages needs root or sudo. Without them, those steps are reported as skipped.
set -euo pipefail
foreign=
setup=$(realpath "$(dirname "$0")/../.ci/setup.sh")
"$setup" readelf:binutils dpkg-shlibdeps:dpkg-dev /etc/ssl/certs/ca-certificates.crt:ca-certificates
if [ -n "${1:-}" ]; then
  if [ "${PGO:-0}${LTO:-0}" != 00 ]; then echo "PGO and LTO can't be applied to an existing binary" >&2; exit 1; fi
  binary=$(realpath "$1")
  "$(dirname "$0")/check-binary.sh" "$binary"
else
  here=$(uname -m)
  binary=$(realpath "$("$(dirname "$0")/portable.sh" "$here")")
  if [ "$here" = x86_64 ]; then foreign=$(realpath "$("$(dirname "$0")/portable.sh" aarch64)"); fi
fi
cd "$(dirname "$0")/.."
# `make test-release` sets the suffix, so that its packages don't replace those of a release.
out=$PWD/target/package${PACKAGE_SUFFIX:-}
rm -rf "$out"
mkdir -p "$out"
step() { printf '== %s  %s\n' "$(date +%T)" "$1"; }

step "Debian package, and an archive for other systems"
package=$(packaging/deb.sh "$binary" "$out")
if [ -n "$foreign" ]; then
  step "the same for ARM64"
  arm=$(TOOL=$binary packaging/deb.sh "$foreign" "$out")
fi
step "container image"
image=$(packaging/oci.sh "$binary" "$out")
(cd "$out" && sha256sum -- *.deb *.tar *.tar.gz >SHA256SUMS)
step "the chart, rendered"
packaging/prove/chart.sh "$binary"
if [ -n "$foreign" ]; then packaging/prove/portable.sh "$binary" "$foreign"; fi
as_root=()
if [ "$(id -u)" != 0 ]; then
  as_root=(sudo)
  if ! sudo true; then
    reason="only root can install them on a copy of this system"
    echo "skipped: running the packages ($reason)"
    printf 'skipped\trunning the packages\t%s\n' "$reason" >>"${TEST_RESULTS:-/dev/null}"
    exit 0
  fi
fi

step "the tools of the tests, the public SDK and the Python worker"
"$setup" jq:jq ip:iproute2 setpriv:util-linux pgrep:procps /lib/systemd/systemd:systemd adduser:adduser man:man-db curl:curl
sdk=$(realpath --canonicalize-missing target/interop/venv)/bin/python # `make interop` has it.
if ! "$sdk" -c 'import azure.iot.device, websocket' 2>/dev/null; then
  if [ ! -x target/sdk/bin/pip ]; then python3 -m venv target/sdk; fi
  sdk=$PWD/target/sdk/bin/python
  "$sdk" -m pip install --quiet --disable-pip-version-check "$(grep -o 'azure-iot-device==[0-9.]*' README.md)" websocket-client==1.9.2
fi
WORKER_LANGUAGES=python "$binary" functions workers install target/workers
newer=$(mktemp -d)
trap 'rm -rf "$newer"' EXIT
newest=$(VERSION=$("$binary" --version | cut -d' ' -f2)+upgrade packaging/deb.sh "$binary" "$newer")

step "the Debian package, installed"
"${as_root[@]}" packaging/prove/deb.sh "$package" "$newest" "$sdk" target/workers
step "the Debian package, on three machines"
"${as_root[@]}" packaging/prove/deb-cluster.sh "$package"
step "the image, run"
"${as_root[@]}" packaging/prove/oci.sh "$image" "$sdk"
# With qemu-user-static and libc6-arm64-cross.
if [ -n "$foreign" ] && command -v qemu-aarch64-static >/dev/null && [ -d /usr/aarch64-linux-gnu/lib ]; then
  step "the archive for ARM64, emulated"
  packaging/prove/arm.sh "$arm" "$binary" "$sdk"
fi
step "packages that work"
ls -sh "$out"
