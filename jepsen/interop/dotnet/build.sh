#!/usr/bin/env bash
# Builds the .NET cases, the apps in apps/ and the examples of docs/data/services.md#c-and-net into target/interop/dotnet. Does nothing if
# they are current. `build.sh APP OUT` only publishes the project in the absolute path APP, and prints the path of `dotnet`.
# `build.sh --basic` leaves out the examples and apps/functions, whose cases are in the tier `release`.
#
# The SDK is the installed .NET 10 SDK, or else comes from conda-forge. Packages come from NuGet, or only from the
# folder that FLEETLINE_NUGET_PACKAGES names.
#
# If the SDK or a package can't be had, the script writes the reason to the file `missing` and succeeds. run.py then
# reports the cases as skipped. A compiler error or an analyzer's warning is a failure.
set -euo pipefail
sdk_pin=dotnet=10.0.100 # Later builds on conda-forge lack ASP.NET Core, which Microsoft.Azure.SignalR needs.
# An unreachable package source must not hang the tests.
restore_limit_s=300

cd "$(dirname "$0")/../../.."
source=$PWD/jepsen/interop/dotnet page=$PWD/docs/data/services.md
mkdir -p target/interop/dotnet
home=$(realpath target/interop/dotnet)
built=$home/built

export DOTNET_CLI_TELEMETRY_OPTOUT=1 DOTNET_NOLOGO=1 DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE=1 DOTNET_CLI_UI_LANGUAGE=en
export DOTNET_GENERATE_ASPNET_CERTIFICATE=false DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1
# The compiler and MSBuild end before optimising their hot methods would pay.
export DOTNET_TC_CallCounting=0 DOTNET_TieredPGO=0 DOTNET_gcServer=0

is_basic=false
if [ "${1:-}" = --basic ]; then is_basic=true; shift; fi
only_app=${1:-}

skip() {
  if [ -n "$only_app" ]; then echo "$1" >&2; exit 1; fi
  rm -rf "$built"
  echo "setup: no .NET cases: $1" >&2
  echo "$1" >"$home/missing"
  exit 0
}

# Sets `dotnet` to the program of a suitable SDK.
find_sdk() {
  local reason
  if dotnet=$(type -P dotnet) && [[ $("$dotnet" --version 2>/dev/null) == 10.* ]] &&
    [[ $("$dotnet" --list-runtimes) == *"Microsoft.AspNetCore.App 10."* ]]; then
    return
  fi
  reason=$(.ci/conda-forge.sh "$home/sdk" "$sdk_pin") || skip "no .NET 10 SDK with ASP.NET Core is installed, and $reason"
  dotnet=$home/sdk/lib/dotnet/dotnet
  "$dotnet" --version >/dev/null || skip "the .NET SDK from conda-forge doesn't run on this machine"
}

# After the words "as `NAME.cs`", the code blocks of a section become NAME.cs, NAME.sh (its commands) and NAME.text (its output).
extract_examples() {
  awk -v folder="$built/examples" '
    /^```/ && file { file = ""; next }
    /^```/ && name { file = folder "/" name "." ($0 == "```csharp" ? "cs" : substr($0, 4)); next }
    file { print >file; next }
    /^##+ / { name = "" }
    match($0, /as `[a-z]+\.cs`/) { name = substr($0, RSTART + 4, RLENGTH - 8) }' "$page"
}

# restore PROJECT
restore() {
  local from=() place=NuGet said code=0
  if [ -n "${FLEETLINE_NUGET_PACKAGES:-}" ]; then
    place=$FLEETLINE_NUGET_PACKAGES
    [ -d "$place" ] || skip "FLEETLINE_NUGET_PACKAGES names $place, which is not a folder"
    from=(--source "$(realpath "$place")")
  fi
  said=$(timeout --foreground --kill-after 10 "$restore_limit_s" \
    "$dotnet" restore "$1" "${from[@]}" --verbosity quiet --disable-build-servers 2>&1 </dev/null) || code=$?
  case $code in
    0) return ;;
    124 | 137) said="no answer within $restore_limit_s s" ;;
    # NU11xx: a package wasn't found. NU13xx: a source can't be read. NU1603: the source lacks the exact version.
    *) said=$(grep -m1 -oE 'NU(1[13][0-9]{2}|1603):.*' <<<"$said") || { echo "$said" >&2; exit "$code"; } ;;
  esac
  skip "packages can't be had from $place ($said); FLEETLINE_NUGET_PACKAGES can name a folder that has them"
}

# compile PROJECT FOLDER
compile() { "$dotnet" build "$1" --no-restore --output "$2" --verbosity quiet --disable-build-servers >&2; }

# publish APP FOLDER
publish() {
  restore "$1"
  "$dotnet" publish "$1" --configuration Release --no-restore --output "$2" --verbosity quiet --disable-build-servers >&2
}

# Publishes each app that has changed. An app can include the binding attributes of apps/functions.
publish_apps() {
  local app name sum
  ln -sfn "$dotnet" "$built/dotnet"
  rm -rf "$built/apps"
  cp -r "$source/apps" "$built"
  for app in "$built"/apps/*/; do
    name=$(basename "$app")
    if $is_basic && [ "$name" = functions ]; then continue; fi
    sum=$(find "$app" "$dotnet" "$built/Directory.Build.props" "$built"/apps/{.editorconfig,functions/*Binding*.cs} -maxdepth 1 -type f -exec sha256sum {} + | sort | sha256sum)
    if [ "$(cat "$built/published/$name.made_of" 2>/dev/null)" = "$sum" ]; then continue; fi
    echo "setup: the C# app $name" >&2
    rm -rf "$built/published/$name"{,.made_of}
    publish "$app" "$built/published/$name"
    echo "$sum" >"$built/published/$name.made_of"
  done
}

compile_examples() {
  local example
  if $is_basic || [ -e "$built/examples/.compiled" ]; then return; fi
  echo "setup: the C# examples of the manual" >&2
  for example in "$built"/examples/*.cs; do
    restore "$example"
    compile "$example" "${example%.cs}"
  done
  touch "$built/examples/.compiled"
}

find_sdk
if [ -n "$only_app" ]; then
  publish "$only_app" "$2"
  echo "$dotnet"
  exit 0
fi
made_of=$({ echo "$dotnet"; cat "$source"/{build.sh,.editorconfig,Directory.Build.props} "$source"/cases/*.cs*; sed -n '/^```/,/^```/p' "$page"; } | sha256sum)
if [ "$(cat "$built/.made_of" 2>/dev/null)" = "$made_of" ]; then compile_examples; publish_apps; exit 0; fi

echo "setup: cases in C#" >&2
rm -rf "$built"/{.made_of,interop,bin,cases,examples} "$home/missing"
mkdir -p "$built/examples"
# The build works on a copy, because it writes next to the sources. The examples get the same analyzers as the cases.
cp -r "$source"/{.editorconfig,Directory.Build.props,cases} "$built"
extract_examples
restore "$built/cases/Cases.csproj"
compile "$built/cases/Cases.csproj" "$built/bin"

printf '#!/usr/bin/env bash\nDOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1 exec %q %q "$@"\n' "$dotnet" "$built/bin/Cases.dll" >"$built/interop"
chmod +x "$built/interop"
echo "$made_of" >"$built/.made_of"
compile_examples
publish_apps
