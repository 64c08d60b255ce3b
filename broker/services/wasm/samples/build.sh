#!/usr/bin/env bash
# Builds the sample functions as WebAssembly components: build.sh [OUT], by default target/wasm-samples.
#
# Needs Node 26 or later with npm. It installs Debian's packages if they are missing, unless INSTALL_PACKAGES=0.
# The tool comes from the npm registry in the versions of package-lock.json, into OUT/.tool (400 MB; it may be
# removed). What is built already isn't built again, and then nothing is fetched.
#
# package.json names preview2-shim because componentize-js 0.23 imports it without saying so.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../../../.." && pwd)
out=${1:-$root/target/wasm-samples}
wit=$here/../wit/fleetline.wit
tool=$out/.tool

sum() { cat "$@" | sha256sum | cut -d' ' -f1; }

have_tool() {
  if [ "${INSTALL_PACKAGES:-1}" != 0 ]; then "$root/.ci/setup.sh" node:nodejs npm:npm; fi
  command -v npm >/dev/null || { echo "building WebAssembly functions needs the packages nodejs and npm" >&2; exit 1; }
  "$here/check-node.sh"
  local wanted
  wanted=$(sum "$here/package.json" "$here/package-lock.json")
  if [ "$(cat "$tool/.done" 2>/dev/null || true)" != "$wanted" ]; then
    echo "fetching the component builder"
    rm -rf "$tool" && mkdir -p "$tool"
    cp "$here/package.json" "$here/package-lock.json" "$tool/"
    (cd "$tool" && npm ci --loglevel error --no-audit --no-fund --ignore-scripts)
    echo "$wanted" >"$tool/.done"
  fi
  # Modules are looked for beside the script.
  cp "$here/build.mjs" "$tool/build.mjs"
}

mkdir -p "$out"
# A second build would delete the tool of the first.
exec 9<"$out"
flock 9
cp "$here/host.json" "$out/host.json"
for source in "$here"/*/function.js; do
  name=$(basename "$(dirname "$source")")
  mkdir -p "$out/$name"
  cp "$here/$name/function.json" "$out/$name/function.json"
  # What the component depends on. The same sum: nothing to do.
  made_of=$(sum "$source" "$wit" "$here/build.mjs" "$here/package-lock.json")
  if [ "$(cat "$out/$name/.done" 2>/dev/null || true)" = "$made_of" ] && [ -s "$out/$name/function.wasm" ]; then
    continue
  fi
  have_tool
  echo "building $name"
  rm -f "$out/$name/.done"
  node "$tool/build.mjs" "$source" "$wit" "$out/$name/function.wasm"
  echo "$made_of" >"$out/$name/.done"
done
echo "samples are in $out"
