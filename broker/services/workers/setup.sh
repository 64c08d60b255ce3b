#!/usr/bin/env bash
# Installs what Python, Node and Java workers run with. All packages are unmodified and pinned.
#
#   broker/services/workers/setup.sh [PREFIX]      default: target/workers of this checkout
#
#   PREFIX/python   a venv with azure-functions, grpcio and protobuf
#   PREFIX/node     a node_modules with @azure/functions 3 and 4, and @grpc/grpc-js
#   PREFIX/java     the compiled launcher, and the packages of launchers/java/pom.xml
#
# `fleetline functions workers install` runs this very text, without a checkout.
#
# Each language is installed by itself, and only if something has changed. A language whose tools are missing is
# skipped, unless you ask for it: by listing it in WORKER_LANGUAGES, or by naming its tool in PYTHON, NPM or MVN.
# A worker is built in a staging directory, and replaces the installed worker only when it is complete.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]:-.}")" && pwd)
prefix=${1:-"$here/../../../target/workers"}
# The binary passes a directory with the Java launcher's sources and the protocol's definition.
java_source=${2:-"$here/launchers/java"}
protocol=${2:-"$here/../../../protocol/worker/proto"}/worker.proto

# The exit status of an installation whose tools are missing.
readonly MISSING=69
missing() { echo "setup: $1" >&2; exit "$MISSING"; }

# is_current LANGUAGE STAMP
is_current() { [ -d "$prefix/$1" ] && [ "$(cat "$prefix/$1.stamp" 2>/dev/null)" = "$2" ]; }

# The exit status of an installation whose directory belongs to someone else.
readonly FOREIGN=73

exists() { [ -e "$1" ] || [ -L "$1" ]; }

# is_replaceable LANGUAGE: whether its directory is absent, empty, or made by this script, in any release.
is_replaceable() {
  local path=$prefix/$1 entries
  if ! exists "$path"; then return 0; fi
  if [ -d "$path" ] && entries=$(ls -A "$path") && [ -z "$entries" ]; then return 0; fi
  # A stamp alone proves nothing, because it stays when someone removes the directory.
  case $1 in
    python) [ -f "$path.stamp" ] && [ -f "$path/pyvenv.cfg" ] ;;
    node) grep -qsE '"name": ?"fleetline-workers"' "$path/package.json" ;;
    java) [ -f "$path.stamp" ] && [ -f "$path/worker.jar" ] ;;
  esac
}

# install_worker LANGUAGE: builds the worker in $directory, and moves it to $target. Needs its own subshell.
install_worker() {
  target=$prefix/$1
  staging=$prefix/.fleetline-staging-$1
  directory=$staging/$1
  # An earlier run may have been killed.
  clean_up
  trap clean_up EXIT
  "install_$1"
}

# begin LANGUAGE: creates the empty $directory.
begin() {
  if ! is_replaceable "$1"; then
    echo "setup: $target exists and is not an installed worker: move it away, or choose another directory" >&2
    exit "$FOREIGN"
  fi
  echo "setup: installing the $1 worker into $target"
  mkdir -p "$directory"
}

# finish STAMP: replaces the installed worker. A running node restarts its workers when the stamp changes.
finish() {
  echo "$1" >"$directory.stamp"
  chmod -R go+rX "$directory" "$directory.stamp"
  if exists "$target"; then mv -T "$target" "$staging/old"; fi
  mv -T "$directory" "$target"
  mv -fT "$directory.stamp" "$target.stamp"
}

# Completes or undoes an interrupted `finish`, and removes the staging directory.
clean_up() {
  if [ -e "$directory.stamp" ]; then
    if [ ! -e "$directory" ]; then
      mv -fT "$directory.stamp" "$target.stamp"
    elif exists "$staging/old" && ! exists "$target"; then
      mv -T "$staging/old" "$target"
    fi
    # Removed first, so that the next run doesn't use a partly deleted staging directory.
    rm -f "$directory.stamp"
  fi
  rm -rf "$staging"
}

install_python() {
  local python=${PYTHON:-} candidate stamp
  # A worker runs as another user when the node is root, so an interpreter below someone's home is the second choice.
  if [ -z "$python" ]; then
    for candidate in /usr/bin/python3 "$(command -v python3 || true)"; do
      if [ -x "$candidate" ] && "$candidate" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 10))' 2>/dev/null; then
        python=$candidate
        break
      fi
    done
  fi
  command -v "$python" >/dev/null || missing "Python functions need Python 3.10 or later with venv: install python3-venv, or set PYTHON"

  # Azure's worker has python-dateutil and six, and packages such as azure-iot-hub import them without declaring them.
  # Apps expect version 2 of python-dateutil, and version 4 needs Python 3.11.
  local packages=(grpcio==1.86.1 protobuf==7.37.1 python-dateutil==2.9.0.post0 six==1.17.0)
  if "$python" -c 'import sys; sys.exit(sys.version_info < (3, 13))'; then
    # From 3.13 on the request handlers are published as packages of their own. Version 1's brings a
    # top-level package `tests` along, which would hide an app's.
    packages+=(azure-functions==2.4.0 azure-functions-runtime==1.3.0 azure-functions-runtime-v1==1.2.0)
  else
    packages+=(azure-functions==1.26.0)
  fi
  stamp="$python $("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])') ${packages[*]}"
  if is_current python "$stamp"; then return; fi
  begin python
  "$python" -m venv "$directory"
  "$directory/bin/python" -m pip install --quiet --disable-pip-version-check "${packages[@]}"
  rm -rf "$directory"/lib/python*/site-packages/tests
  # The scripts of a venv, such as pip and activate, contain its absolute path.
  find "$directory" "$directory/bin" -maxdepth 1 -type f -exec sed -i "s|/${staging##*/}/|/|g" {} +
  finish "$stamp"
}

install_node() {
  local npm=${NPM:-npm}
  local packages=(@azure/functions@4.17.1 azure-functions-v3@npm:@azure/functions@3.5.1 @grpc/grpc-js@1.14.7 @grpc/proto-loader@0.8.1)
  command -v "$npm" >/dev/null || missing "Node functions need npm: install nodejs and npm, or set NPM"
  if is_current node "${packages[*]}"; then return; fi
  begin node
  echo '{"name":"fleetline-workers","private":true}' >"$directory/package.json"
  "$npm" install --prefix "$directory" --loglevel error --no-audit --no-fund --ignore-scripts --save-exact "${packages[@]}"
  finish "${packages[*]}"
}

install_java() {
  local mvn=${MVN:-mvn} jdk=${JAVA_HOME:+$JAVA_HOME/bin/} stamp lints
  local javac=("${jdk}javac" -J-XX:TieredStopAtLevel=1 --release 17 -encoding UTF-8 -proc:none)
  { command -v "$mvn" && "${javac[@]}" --version; } >/dev/null 2>&1 ||
    missing "Java functions need JDK 17 or later and Maven: install default-jdk-headless and maven, or set JAVA_HOME and MVN"
  # The tests set JAVAC_LINTS. A newer compiler's new warning must not stop a user's installation.
  read -ra lints <<<"${JAVAC_LINTS:-}"
  stamp="$(cat "$java_source"/*.java "$java_source/pom.xml" "$protocol" | sha256sum) ${lints[*]}"
  if is_current java "$stamp"; then return; fi
  begin java
  mkdir "$directory"/{build,annotations}
  cp "$java_source"/*.java "$java_source/pom.xml" "$protocol" "$directory/build"
  "$mvn" --quiet --batch-mode --file "$directory/build/pom.xml" \
    org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies \
    -Dprotoc.platform="linux-$(uname -m | sed s/aarch64/aarch_64/)" -DoutputDirectory="$directory/lib"
  cd "$directory/build"
  mv ../lib/azure-functions-java-library-*.jar ../annotations
  mv ../lib/protoc-*.exe protoc
  chmod +x protoc

  "${jdk}jar" --extract --file ../lib/protobuf-javalite-*.jar google/protobuf
  echo 'option java_package = "fleetline.worker"; option java_outer_classname = "Rpc";' >>worker.proto
  ./protoc --java_out=lite:. worker.proto
  "${javac[@]}" -nowarn -cp '../lib/*' -d classes fleetline/worker/Rpc.java
  "${javac[@]}" "${lints[@]}" -cp 'classes:../lib/*' -d classes ./*.java

  printf 'Premain-Class: fleetline.worker.NetworkAgent\nCan-Retransform-Classes: true\n' >manifest
  "${jdk}jar" --create --file ../boot.jar -C classes fleetline/worker/NetworkFilter.class
  "${jdk}jar" --create --no-compress --file ../worker.jar --manifest manifest -C classes .
  cd "$prefix"
  rm -r "$directory/build"
  finish "$stamp"
}

declare -A named_tool=([python]=${PYTHON:-} [node]=${NPM:-} [java]=${MVN:-})
IFS=', ' read -ra languages <<<"${WORKER_LANGUAGES:-python,node,java}"
for language in "${languages[@]}"; do
  case $language in
    python | node | java) ;;
    *) echo "setup: WORKER_LANGUAGES has \"$language\", but the languages are python, node and java" >&2; exit 1 ;;
  esac
done
mkdir -p "$prefix"
prefix=$(cd "$prefix" && pwd)
# A second installation would delete the files of the first. Some network file systems can't lock a directory.
exec 9<"$prefix"
flock 9 2>/dev/null || true

# may_skip LANGUAGE STATUS: whether a failed installation is not an error.
may_skip() {
  if [ -n "${WORKER_LANGUAGES:-}${named_tool[$1]}" ]; then return 1; fi
  # Users of Python and Node need no access to Maven Central, even if their machine has Maven.
  [[ $2 = "$MISSING" || ($1 = java && $2 != "$FOREIGN" && ! -f $prefix/java/worker.jar) ]]
}

installed=() failed=()
for language in "${languages[@]}"; do
  # Not in a condition, where bash would ignore `set -e`.
  set +e
  (set -e; install_worker "$language")
  status=$?
  set -e
  if [ "$status" = 0 ]; then
    installed+=("$language")
  elif may_skip "$language" "$status"; then
    echo "setup: skipped: $language" >&2
  else
    failed+=("$language")
  fi
done

# Readable for the user that workers run as, whatever this shell's umask is. Other files keep their permissions.
chmod go+rX "$prefix"
for language in "${installed[@]}"; do
  [ -L "$prefix/$language" ] || chmod -R go+rX "$prefix/$language" "$prefix/$language.stamp"
done
echo "setup: workers for: ${installed[*]:-no language}"
[ ${#failed[@]} = 0 ] || { echo "setup: failed: ${failed[*]}" >&2; exit 1; }
[ ${#installed[@]} != 0 ]
