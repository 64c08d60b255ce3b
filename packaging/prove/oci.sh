#!/usr/bin/env bash
# Unpacks an image as a container runtime does and runs it: as its user, with its files alone, in a network namespace of its
# own. A device in another namespace then sends its first message, as it would through a published port.
#
#   packaging/prove/oci.sh LAYOUT SDK      SDK: a Python that has azure-iot-device
#
# Processes, network and mounts are its own and gone afterwards. Needs root, jq and veth interfaces.
set -euo pipefail

stop() { echo "prove: $1" >&2; exit 1; }

if [ "${1:-}" != --inside ]; then
  [ $# = 2 ] || stop "usage: packaging/prove/oci.sh LAYOUT SDK"
  [ "$(id -u)" = 0 ] || stop "only root can run it"
  exec unshare --mount --net --pid --fork --kill-child bash "$0" --inside "$(realpath "$1")" "$2"
fi
layout=$2
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=first-message.sh
. "$here/first-message.sh"
export README=$here/../../README.md SDK=$3 START
START=$(date +%s%N)
mount --make-rprivate /
mount -t proc proc /proc
work=$(mktemp -d)
mount -t tmpfs tmpfs "$work"
root=$work/root
mkdir "$root"

# read_blob DIGEST: its path, once it is what its name says.
read_blob() {
  local file=$layout/blobs/sha256/${1#sha256:}
  echo "${1#sha256:}  $file" | sha256sum --check --quiet >&2 || stop "$1 is damaged"
  echo "$file"
}
manifest=$(read_blob "$(jq -r '.manifests[0].digest' "$layout/index.json")")
config=$(read_blob "$(jq -r .config.digest "$manifest")")
number=0
for digest in $(jq -r '.layers[].digest' "$manifest"); do
  layer=$(read_blob "$digest")
  [ "sha256:$(gzip -dc "$layer" | sha256sum | cut -d' ' -f1)" = "$(jq -r ".rootfs.diff_ids[$number]" "$config")" ] ||
    stop "layer $number isn't the one that the image's configuration names"
  tar --numeric-owner -xpzf "$layer" -C "$root"
  number=$((number + 1))
done

# What every runtime gives.
mkdir -p "$root"/{proc,dev/shm}
mount -t proc proc "$root/proc"
for device in null zero full random urandom; do
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
echo "127.0.0.1 localhost" >"$root/etc/hosts"

# The container's network. This script stays outside, where "localhost" leads to the container's own address.
address=10.0.0.2
mkdir -p /run/netns
mount -t tmpfs tmpfs /run/netns
ip netns add container
ip link add outside type veth peer name inside netns container
ip address add 10.0.0.1/30 dev outside
ip link set outside up
ip link set lo up
ip -netns container address add $address/30 dev inside
ip -netns container link set inside up
ip -netns container link set lo up
enter=("$(command -v nsenter)" --net=/run/netns/container)
"${enter[@]}" sh -c 'echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start'
echo "$address localhost" >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts

mapfile -t environment < <(jq -r '.config.Env[]' "$config")
mapfile -t entrypoint < <(jq -r '.config.Entrypoint[]' "$config")
mapfile -t arguments < <(jq -r '.config.Cmd[]' "$config")
user=$(jq -r .config.User "$config")
# The command `fleetline` is the image's.
mkdir "$work/bin" "$work/here"
{
  echo '#!/bin/bash'
  printf 'exec env -i'
  printf ' %q' "${environment[@]}" "${enter[@]}" /usr/sbin/chroot --userspec="$user" "$root" "${entrypoint[@]}"
  echo ' "$@"'
} >"$work/bin/fleetline"
chmod +x "$work/bin/fleetline"
export PATH=$work/bin:$PATH
fleetline "${arguments[@]}" 2>"$work/log" &
node=$!
trap '[ $? = 0 ] || tail -n 20 "$work/log" >&2' EXIT
cd "$work/here"
# Without a pause, as in the manual: the first command has to wait for the node.
first_message "$root/var/lib/fleetline/client"
for port in 8883 443 5671 9093 4434; do
  (: <>"/dev/tcp/$address/$port") || stop "port $port can't be reached from outside the container"
done
if (: <>"/dev/tcp/$address/4480") 2>/dev/null; then stop "the operations port can be reached from outside the container"; fi
mapfile -t health_check < <(jq -r '.config.Healthcheck.Test[2:][]' "$config")
fleetline "${health_check[@]}" || stop "the health check fails although the node runs"
fleetline backup create /backups || stop "the image's user can't write a backup"
kill -TERM $node
wait $node || stop "the node did not stop in good order"
if fleetline "${health_check[@]}" 2>/dev/null; then stop "the health check passes although the node has stopped"; fi
echo "the image runs"
