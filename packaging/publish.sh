#!/usr/bin/env bash
# Publishes the files that release.sh has left in target/dist: IMAGE=REGISTRY/NAME packaging/publish.sh vX.Y.Z
#
# It pushes the image as IMAGE:X.Y.Z and the chart to IMAGE/charts. It creates the GitHub release last, so you can repeat
# a run in which a push failed. It needs gh, skopeo and helm, each logged in.
set -euo pipefail
stop() { echo "publish: $1" >&2; exit 1; }
if [ $# != 1 ] || [ -z "${IMAGE:-}" ]; then echo "usage: IMAGE=REGISTRY/NAME packaging/publish.sh vX.Y.Z" >&2; exit 64; fi
cd "$(dirname "$0")/.."
tag=$1 version=${1#v} image=${IMAGE,,}
files=target/dist/files
chart=$files/fleetline-$version.tgz

for tool in gh skopeo helm; do command -v "$tool" >/dev/null || stop "$tool is not installed"; done
if [ "$tag" != "v$version" ] || [ ! -f "$chart" ]; then stop "$files has no release '$tag': run packaging/release.sh first"; fi
(cd "$files" && sha256sum --check --quiet SHA256SUMS) || stop "the files in $files don't match their checksums"
values=$(tar -xzOf "$chart" fleetline/values.yaml)
grep -qxF "  repository: $image" <<<"$values" || stop "the chart was packaged for another image than $image"
# A registry would let a second run replace the image of a published release.
if answer=$(gh release view "$tag" 2>&1); then stop "the release $tag already exists"; fi
[[ $answer == *"release not found"* ]] || stop "can't tell whether the release $tag exists: $answer"

skopeo copy "oci-archive:$files/fleetline-$version.oci.tar" "docker://$image:$version"
helm push "$chart" "oci://$image/charts"
gh release create "$tag" --verify-tag --title "Fleetline $version" --notes-file target/dist/notes.md "$files"/*
