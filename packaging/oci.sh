#!/usr/bin/env bash
# Writes a container image as an OCI layout, without a daemon, and prints its folder.
#
#   packaging/oci.sh BINARY [FOLDER]      default: target/package
#
#   FOLDER/fleetline-VERSION.oci          podman, skopeo and containerd take it as it is: skopeo copy oci:FOLDER docker://…
#   FOLDER/fleetline-VERSION.oci.tar      for `podman load` and `docker load`
#
# Two layers: the libraries that the binary needs, from this system, with certificates of public authorities; and the
# binary. There is no shell in it. The same files give the same image.
#
# The creation date is SOURCE_DATE_EPOCH, or the time of the last commit, or that of the binary. The source label is
# SOURCE_URL, or the checkout's origin if that is on another machine.
set -euo pipefail

binary=$(realpath "$1")
"$(dirname "$0")/check-binary.sh" "$binary"
out=${2:-$(dirname "$0")/../target/package}
mkdir -p "$out"
out=$(cd "$out" && pwd)
version=${VERSION:-$("$binary" --version | cut -d' ' -f2)}
layout=$out/fleetline-$version.oci
user=10001
# A new volume takes the owner and mode of its mount point. Group 0 lets a container with any other user id write there.
mount_points=(./backups ./certs ./keys ./var/lib/fleetline)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
umask 022

case $(uname -m) in
  x86_64) architecture=amd64 ;;
  aarch64) architecture=arm64 ;;
  *) echo "oci: images are made on x86-64 and ARM64" >&2; exit 1 ;;
esac

checkout() { git -C "$(dirname "$0")" "$@" 2>/dev/null; }
epoch=${SOURCE_DATE_EPOCH:-$(checkout log -1 --no-show-signature --format=%ct || stat -c %Y "$binary")}
created=$(date --utc --date "@$epoch" +%FT%TZ)
revision=$(checkout rev-parse --verify HEAD || true)
# A CI job's origin often contains a token, which must not reach the label.
source_url=$(sed -nE 's#^[^/@]+@([^/:]+):#https://\1/#; s#^([a-z+]+://)([^/]*@)?([^/])#\1\3#p' \
  <<<"${SOURCE_URL:-$(checkout remote get-url origin || true)}")

rm -rf "$layout"
mkdir -p "$layout/blobs/sha256"
# blob FILE: moves a file to where its digest says, and prints digest and size.
blob() {
  local sum size
  sum=$(sha256sum "$1" | cut -d' ' -f1)
  size=$(stat -c %s "$1")
  mv "$1" "$layout/blobs/sha256/$sum"
  echo "sha256:$sum $size"
}

# layer NAME: packs the folder NAME, owned by root except for the mount points, and sets NAME_id, NAME_digest and NAME_size.
layer() {
  local tar=(tar --sort=name --mtime=@0 --numeric-owner --format=ustar --directory "$stage/$1") found
  "${tar[@]}" --owner=0 --group=0 "${mount_points[@]/#/--exclude=}" -cf "$stage/$1.tar" .
  if [ -d "$stage/$1/var/lib/fleetline" ]; then
    "${tar[@]}" --owner=$user --group=0 --mode=770 -rf "$stage/$1.tar" "${mount_points[@]}"
  fi
  declare -g "$1_id=sha256:$(sha256sum "$stage/$1.tar" | cut -d' ' -f1)"
  gzip --no-name "$stage/$1.tar"
  found=$(blob "$stage/$1.tar.gz")
  declare -g "$1_digest=${found% *}" "$1_size=${found#* }"
}

system=$stage/system
mkdir -p "$system"/{etc/ssl/certs,tmp} "${mount_points[@]/#/"$system"/}"
chmod 1777 "$system/tmp"
# Each library under the name by which it is asked for.
ldd "$binary" | grep -o '/[^ ]*' | sort -u | while read -r library; do install -D -m 755 "$library" "$system$library"; done
cp -L /etc/ssl/certs/ca-certificates.crt "$system/etc/ssl/certs/"
echo "fleetline:x:$user:$user::/var/lib/fleetline:/" >"$system/etc/passwd"
echo "fleetline:x:$user:" >"$system/etc/group"
echo "hosts: files dns" >"$system/etc/nsswitch.conf"
install -D -m 755 "$binary" "$stage/program/usr/bin/fleetline"
strip --strip-debug "$stage/program/usr/bin/fleetline"
install -D -m 644 "$(dirname "$0")/../LICENSE" "$stage/program/usr/share/doc/fleetline/copyright"
layer system
layer program

second=1000000000 # Health checks count nanoseconds.
# Published ports arrive at the container's own address, not at its loopback address: the node listens on all interfaces.
cat >"$stage/config" <<JSON
{
  "created": "$created",
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "User": "$user:$user",
    "Env": [
      "PATH=/usr/bin",
      "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt",
      "FLEETLINE_DATA=/var/lib/fleetline",
      "FLEETLINE_CONTEXT=/var/lib/fleetline/client",
      "FLEETLINE_ALL_INTERFACES=true"
    ],
    "Entrypoint": ["/usr/bin/fleetline"],
    "Cmd": ["serve"],
    "WorkingDir": "/var/lib/fleetline",
    "Volumes": {"/var/lib/fleetline": {}},
    "ExposedPorts": {"8883/tcp": {}, "8883/udp": {}, "443/tcp": {}, "5671/tcp": {}, "9093/tcp": {}, "4433/udp": {}, "4434/tcp": {}},
    "StopSignal": "SIGTERM",
    "Healthcheck": {
      "Test": ["CMD", "fleetline", "ready"],
      "Interval": $((5 * second)), "Timeout": $((10 * second)), "StartPeriod": $((300 * second)), "Retries": 3
    },
    "Labels": {
      "org.opencontainers.image.title": "fleetline",
      "org.opencontainers.image.description": "A self-hosted IoT hub",
      "org.opencontainers.image.licenses": "Apache-2.0",
      "org.opencontainers.image.version": "$version",
      "org.opencontainers.image.source": "$source_url",
      "org.opencontainers.image.revision": "$revision",
      "org.opencontainers.image.created": "$created"
    }
  },
  "rootfs": {"type": "layers", "diff_ids": ["$system_id", "$program_id"]}
}
JSON
read -r config_digest config_size < <(blob "$stage/config")
kind=application/vnd.oci.image
cat >"$stage/manifest" <<JSON
{
  "schemaVersion": 2,
  "mediaType": "$kind.manifest.v1+json",
  "config": {"mediaType": "$kind.config.v1+json", "digest": "$config_digest", "size": $config_size},
  "layers": [
    {"mediaType": "$kind.layer.v1.tar+gzip", "digest": "$system_digest", "size": $system_size},
    {"mediaType": "$kind.layer.v1.tar+gzip", "digest": "$program_digest", "size": $program_size}
  ]
}
JSON
read -r manifest_digest manifest_size < <(blob "$stage/manifest")
echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
cat >"$layout/index.json" <<JSON
{
  "schemaVersion": 2,
  "manifests": [
    {
      "mediaType": "$kind.manifest.v1+json",
      "digest": "$manifest_digest",
      "size": $manifest_size,
      "platform": {"architecture": "$architecture", "os": "linux"},
      "annotations": {
        "org.opencontainers.image.ref.name": "$version",
        "io.containerd.image.name": "localhost/fleetline:$version"
      }
    }
  ]
}
JSON
# What `docker load` reads instead.
mkdir "$stage/docker"
cat >"$stage/docker/manifest.json" <<JSON
[
  {
    "Config": "blobs/${config_digest/://}",
    "RepoTags": ["fleetline:$version"],
    "Layers": ["blobs/${system_digest/://}", "blobs/${program_digest/://}"]
  }
]
JSON
tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -cf "$layout.tar" \
  -C "$layout" oci-layout index.json blobs -C "$stage/docker" manifest.json
echo "$layout"
