#!/usr/bin/env bash
# Fails unless Node is installed in a version that the builder of WebAssembly components supports.
set -euo pipefail
if node -e 'const [a, b] = process.versions.node.split(".").map(Number);
  process.exit(a > 22 || (a === 22 && b >= 12) || (a === 20 && b >= 19) ? 0 : 1)' 2>/dev/null; then exit 0; fi
echo "building WebAssembly functions needs Node 20.19, 22.12 or later, as in Debian 13. Found: $(node --version 2>/dev/null || echo none)" >&2
exit 1
