#!/usr/bin/env bash
# Fails unless Node is installed in a version that the builder of WebAssembly components is tested with.
set -euo pipefail
if node -e 'process.exit(parseInt(process.versions.node, 10) >= 26 ? 0 : 1)' 2>/dev/null; then exit 0; fi
echo "building WebAssembly functions needs Node 26 or later. Found: $(node --version 2>/dev/null || echo none)" >&2
exit 1
