#!/usr/bin/env bash
# Runs the browser test: ./run.sh [FOLDER FOR SCREENSHOTS]
#
# Installs what it needs, at fixed versions, into target/console-browser, and Debian's headless Chromium by apt when
# there is none. Does nothing of that when it is there already.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../../../../..
home=$root/target/console-browser
pins="playwright-core@1.66.1 ws@8.23.4"

needs=(node:nodejs npm:npm)
if [ -z "${CHROMIUM:-}" ]; then needs+=(chromium-headless-shell:chromium-headless-shell); fi
"$root/.ci/setup.sh" "${needs[@]}"
mkdir -p "$home"
home=$(cd "$home" && pwd)
if [ ! -f "$home/.pins" ] || [ "$(cat "$home/.pins")" != "$pins" ]; then
  # shellcheck disable=SC2086
  npm install --prefix "$home" --ignore-scripts --no-audit --no-fund --loglevel error $pins >&2
  echo "$pins" >"$home/.pins"
fi
FLEETLINE_BROWSER="$home" exec node "$here/test.mjs" "$@"
