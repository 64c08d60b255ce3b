#!/usr/bin/env bash
# Builds the function apps that need a compiler or packages into target/interop/apps, with the tools that their authors
# would use, and installs the Java worker. Called by setup.sh; does nothing for an app that hasn't changed.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# build APP COMMAND...: runs the command in a copy of the app.
build() {
  local source=jepsen/interop/functions/apps/$1 copy=target/interop/apps/$1 made_of
  made_of=$(cd "$source" && find . -type f -exec sha256sum {} + | sort | sha256sum)
  if [ "$(cat "$copy/.made_of" 2>/dev/null)" = "$made_of" ]; then return; fi
  echo "setup: the function app $1"
  rm -rf "$copy"
  mkdir -p "$copy"
  cp -r "$source/." "$copy"
  (cd "$copy" && "${@:2}")
  echo "$made_of" >"$copy/.made_of"
}

compile_typescript() {
  npm install --loglevel error --no-audit --no-fund --ignore-scripts
  npm run --silent build
  npm prune --loglevel error --no-audit --no-fund --omit=dev
}

compile_go() {
  diff /dev/null <(gofmt -d .)
  go vet .
  go build -buildvcs=false -ldflags=-s -o handler .
}

WORKER_LANGUAGES=java JAVAC_LINTS="-Xlint:all -Werror" broker/services/workers/setup.sh
build typescript compile_typescript
# Compiled packages must fit the worker's Python, which can differ from the Python of the cases.
python=$PWD/target/workers/python/bin/python
version=$("$python" --version)
for app in python_sdk python_durable; do
  stamp=target/interop/apps/$app.python
  [ "$(cat "$stamp" 2>/dev/null)" = "$version" ] || rm -rf "target/interop/apps/$app"
  build "$app" "$python" -m pip install --quiet --disable-pip-version-check --no-compile \
    --find-links "$PWD/target/interop/wheels" --requirement requirements.txt --target .python_packages/lib/site-packages
  echo "$version" >"$stamp"
done
build node_durable npm install --loglevel error --no-audit --no-fund --ignore-scripts
build java mvn --quiet --batch-mode package
if [ ! -e target/interop/go/missing ]; then build go_handler compile_go; fi
