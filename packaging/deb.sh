#!/usr/bin/env bash
# Packs a binary as a Debian package, whose path it prints, and as an archive for other systems:
# `sudo tar -xzf fleetline-*.tar.gz -C /usr/local`.
#
#   packaging/deb.sh BINARY [FOLDER]      default: target/package
#
# Nothing is compiled. Completions and the manual come from the binary itself, or from TOOL, the same program for this
# machine when the binary is for another kind. VERSION names another version than its own.
set -euo pipefail

binary=$(realpath "$1")
"$(dirname "$0")/check-binary.sh" "$binary"
tool=$(realpath "${TOOL:-$binary}")
out=${2:-$(dirname "$0")/../target/package}
mkdir -p "$out"
out=$(cd "$out" && pwd)
cd "$(dirname "$0")"

version=${VERSION:-$("$tool" --version | cut -d' ' -f2)}
case $(LC_ALL=C readelf --file-header "$binary" | sed -n 's/^ *Machine: *//p') in
  *X86-64*) architecture=amd64 machine=x86_64 ;;
  *AArch64*) architecture=arm64 machine=aarch64 ;;
  *) echo "deb: packages are made for x86-64 and ARM64" >&2; exit 1 ;;
esac
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
root=$stage/root
place() { install -D -m "$1" "$2" "$root/$3"; } # MODE FILE PATH

place 755 "$binary" usr/bin/fleetline
# One for another machine comes without debug information (portable.sh).
if [ "$architecture" = "$(dpkg --print-architecture)" ]; then strip --strip-debug "$root/usr/bin/fleetline"; fi
place 644 fleetline.service usr/lib/systemd/system/fleetline.service
place 644 fleetline.toml etc/fleetline/fleetline.toml
place 644 ../LICENSE usr/share/doc/fleetline/copyright

# The manual names defaults: those of a machine that has no node yet.
(cd "$stage" && "$tool" manual manual)
for page in "$stage"/manual/*.1; do place 644 "$page" "usr/share/man/man1/${page##*/}"; done
gzip --no-name --best "$root"/usr/share/man/man1/*
for shell in bash:bash-completion/completions/fleetline zsh:zsh/vendor-completions/_fleetline fish:fish/vendor_completions.d/fleetline.fish; do
  (cd "$stage" && "$tool" completions "${shell%%:*}") >"$stage/completions"
  place 644 "$stage/completions" "usr/share/${shell#*:}"
done

# The service is for /usr/bin.
tar --sort=name --owner=0 --group=0 --numeric-owner -czf "$out/fleetline-$version-$machine.tar.gz" -C "$root/usr" bin share

# Which libraries it needs, and from which version on.
mkdir -p "$stage/debian" && touch "$stage/debian/control"
if prove/portable.sh "$binary" >/dev/null 2>&1; then
  needs="libc6 (>= 2.28)"
else
  needs=$(cd "$stage" && dpkg-shlibdeps --warnings=0 -O "root/usr/bin/fleetline" | sed 's/^shlibs:Depends=//') || {
    echo "hint: a library of the binary may not come from Debian. \`make package\` without BINARY needs only the C library." >&2
    exit 1
  }
fi

mkdir "$root/DEBIAN"
install -m 755 debian/* "$root/DEBIAN"
echo /etc/fleetline/fleetline.toml >"$root/DEBIAN/conffiles"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
cat >"$root/DEBIAN/control" <<TEXT
Package: fleetline
Version: $version
Architecture: $architecture
Maintainer: Fleetline
Section: net
Priority: optional
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f1)
Depends: $needs, adduser
Recommends: ca-certificates
Suggests: python3-venv, nodejs, npm
Description: self-hosted IoT hub
 Takes what devices say over MQTT, AMQP and HTTPS, keeps it durably and in order, and gives it to services, functions
 and browsers. The public Azure IoT SDKs work against it unmodified. Several machines make a cluster.
TEXT

package=$out/fleetline_${version}_$architecture.deb
# Before Debian 12, dpkg can't unpack zstd. xz would take minutes.
dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$package" >/dev/null
echo "$package"
