#!/usr/bin/env bash
# Builds and tests the files of a release. It publishes nothing: publish.sh does that.
#
#   packaging/release.sh vX.Y.Z [BINARY]       into target/dist
#   packaging/release.sh --trial [BINARY]      into target/dist-trial; the changelog may still say "Unreleased"
#
# The result is the release notes, and files/ with the packages of package.sh, the Helm chart and SHA256SUMS.
#
#   IMAGE         The image's name in its registry, without a tag. The chart uses it. A trial defaults to `fleetline`.
#   SOURCE_URL    The repository's address on GitHub, if it has one. The links in the notes lead there.
set -euo pipefail
stop() { echo "release: $1" >&2; exit 1; }
if [ $# -lt 1 ] || [ $# -gt 2 ] || [[ $1 == -* && $1 != --trial ]]; then
  echo "usage: packaging/release.sh vX.Y.Z|--trial [BINARY]" >&2
  exit 64
fi
tag=$1 binary=
if [ -n "${2:-}" ]; then binary=$(realpath --canonicalize-existing "$2"); fi
cd "$(dirname "$0")/.."

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
heading=$(sed -n '/^## /{s///p;q}' CHANGELOG.md)
image=${IMAGE:-} out=target/dist
if [ "$tag" = --trial ]; then
  tag=v$version image=${IMAGE:-fleetline} out=target/dist-trial
  if [[ ${heading,,} == unreleased || ${heading,,} == "$version (unreleased)" ]]; then heading=$version; fi
fi
# Registries accept only lower case, and a repository's name on GitHub may have capitals.
image=${image,,}

# expect SUBJECT VERSION
expect() { [ "v$2" = "$tag" ] || stop "the release is $tag, but $1 is '$2'"; }
[[ $tag =~ ^v[0-9]+\.[0-9]+\.[0-9]+$ ]] || stop "the tag '$tag' doesn't have the form vX.Y.Z"
expect "the version in Cargo.toml" "$version"
for field in version appVersion; do
  expect "the chart's $field" "$(sed -n "s/^$field: //p" packaging/chart/Chart.yaml | tr -d '"')"
done
expect "the first section of CHANGELOG.md" "$heading"
if [ -n "$binary" ]; then expect "the binary's version" "$("$binary" --version | cut -d' ' -f2)"; fi
[ ! -e "packaging/releases/$version" ] || stop "$version is already recorded in packaging/releases: raise the version"
[[ $image =~ ^([a-z0-9.-]+:[0-9]+/)?[a-z0-9][a-z0-9._/-]*$ ]] || stop "IMAGE must be an image name without a tag, but is '$image'"
notes=$(awk '/^## / { section++; next } section == 1' CHANGELOG.md | sed '/./,$!d')
[ -n "$notes" ] || stop "the first section of CHANGELOG.md is empty"

# A failed run must not leave the files of an earlier run, or half a release.
rm -rf "$out"
mkdir -p target
stage=$(mktemp -d target/dist.XXXXXX)
trap 'rm -rf "$stage"' EXIT
mkdir -p "$stage/dist/files"
cp -r packaging/chart "$stage/chart"
sed -i "/^image:/,/^[^ ]/s|^  repository: .*|  repository: $image|" "$stage/chart/values.yaml"
grep -qxF "  repository: $image" "$stage/chart/values.yaml" || stop "packaging/chart/values.yaml has no image.repository"

VERSION='' PACKAGE_SUFFIX='' packaging/package.sh "$binary"
cp target/package/*.{deb,tar.gz,oci.tar} "$stage/dist/files"

# The chart's tests in package.sh have installed Helm there, unless the system has it.
PATH=$PATH:$PWD/target/chart/helm/bin
command -v helm >/dev/null || stop "helm is needed to package the chart: install it, or install micromamba"
helm package "$stage/chart" --destination "$stage/dist/files" >/dev/null

(cd "$stage/dist/files" && sha256sum -- * >../SHA256SUMS && mv ../SHA256SUMS .)
if [ -n "${SOURCE_URL:-}" ]; then notes=$(sed -E "s|\]\(([^):#][^):]*)\)|]($SOURCE_URL/blob/$tag/\1)|g" <<<"$notes"); fi
printf '%s\n' "$notes" >"$stage/dist/notes.md"
mv "$stage/dist" "$out"
echo "the files of $tag are in $out/files:"
ls -sh "$out/files"
