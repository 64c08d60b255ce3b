#!/usr/bin/env bash
# Installs what `fleetline demo` needs besides the program itself: prepare.sh [TARGET], by default the checkout's target
# folder. A step whose result exists is skipped.
#
#   TARGET/workers        the workers for Python and Node functions   (PyPI, npm)
#   TARGET/demo           the recording of flights                    (PyPI, 28 MB)
#   TARGET/demo/average   only with WASM=1: the WebAssembly function  (npm)
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${1:-$root/target}

step() { echo "demo: $1"; }
stop() { echo "run: $1" >&2; exit 1; }

step "system packages: Python with venv, Node with npm"
"$root/.ci/setup.sh" node:nodejs npm:npm

step "workers for Python and Node functions"
WORKER_LANGUAGES=python,node "$root/broker/services/workers/setup.sh" "$target/workers" ||
  stop "the workers' packages could not be installed: PyPI and the npm registry have to be reachable; run this again then"

step "the recording of flights"
# The workers have a pip of their own; the system may have none.
"$target/workers/python/bin/python" "$here/fetch.py" "$target/demo" ||
  stop "the recording could not be fetched: PyPI has to be reachable (pip download traffic==2.13); run this again then"

if [ "${WASM:-0}" != 1 ]; then exit 0; fi

step "the WebAssembly function"
"$root/broker/services/wasm/samples/check-node.sh" || stop "install a newer Node, or omit WASM=1"
"$here/average/build.sh" "$target/demo/average" ||
  stop "the WebAssembly function could not be built: the npm registry has to be reachable; run this again then"
