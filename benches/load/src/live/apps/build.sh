#!/usr/bin/env bash
# Lints and compiles the benchmark's function apps. Java needs the worker that broker/services/workers/setup.sh installs.
#
#   build.sh csharp|java|go OUT FUNCTION...   compiles into the absolute path OUT; for C#, prints the folder of .NET
#   build.sh check                            compiles each app whose tools the interop tests have, if a source has changed
set -euo pipefail
cd "$(dirname "$0")"
root=$(realpath ../../../../..)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Uses the packages and the analyzers of an app of the interop tests, but the runtime's default optimizations.
build_csharp() {
  local interop=$root/jepsen/interop/dotnet app=$work/csharp name dotnet
  mkdir "$app"
  cp "$interop"/{.editorconfig,apps/functions-hub/Program.cs} "$app"
  grep -v TieredPGO "$interop/Directory.Build.props" >"$app/Directory.Build.props"
  grep -v '<Compile ' "$interop/apps/functions-hub/functions-hub.csproj" >"$app/bench.csproj"
  for name in "${@:2}"; do cp "${name^}.cs" "$app"; done
  dotnet=$("$interop/build.sh" "$app" "$1")
  dirname "$(realpath "$dotnet")"
}

build_java() {
  local worker=$root/target/workers/java jdk=${JAVA_HOME:+$JAVA_HOME/bin/}
  "${jdk}javac" --release 25 -proc:none -Xlint:all -Werror -cp "$worker/lib/*:$worker/annotations/*" -d "$work/classes" Functions.java
  "${jdk}jar" --create --file "$1/bench.jar" -C "$work/classes" .
}

build_go() {
  diff /dev/null <(gofmt -d handler.go) >&2
  go vet handler.go
  go build -ldflags=-s -o "$1/handler" handler.go
}

check() {
  local interop=$root/target/interop sum
  sum=$(cat ./* | sha256sum)
  if [ "$(cat "$interop/bench-apps.checked" 2>/dev/null)" = "$sum" ]; then return; fi
  build_java "$work"
  if [ ! -e "$interop/go/missing" ]; then build_go "$work"; fi
  if [ ! -e "$interop/dotnet/missing" ]; then build_csharp "$work/published" hello take >/dev/null; fi
  echo "$sum" >"$interop/bench-apps.checked"
}

case ${1:-} in
  csharp | java | go) "build_$1" "${@:2}" ;;
  check) check ;;
  *) echo "usage: build.sh csharp|java|go OUT FUNCTION..., or build.sh check" >&2; exit 2 ;;
esac
