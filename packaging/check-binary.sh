#!/usr/bin/env bash
# Refuses a binary whose packages would work only on this machine: packaging/check-binary.sh BINARY
set -euo pipefail
binary=${1:?which binary?}
if [ ! -f "$binary" ]; then echo "there is no file $binary" >&2; exit 1; fi
needed=$(LC_ALL=C readelf --dynamic "$binary" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p')
library=$(grep --max-count 1 -e / -e librocksdb <<<"$needed") || exit 0
cat >&2 <<TEXT
$binary can't be packaged: it loads $library, which other machines don't have.
hint: development builds link a shared RocksDB. Run \`make package\` without BINARY for a release build, or
\`make package BINARY="\$(WASM=1 packaging/development-binary.sh)"\` for a development build with a static RocksDB.
TEXT
exit 1
