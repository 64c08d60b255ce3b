#!/usr/bin/env bash
# Installs the tools and the pinned packages of the interop cases into target/interop: setup.sh [test|upgrade|all|wasm|release]
# With a second argument `--system`, it installs only the Debian packages, which may ask for a password.
#
# A tier includes the tiers before it, and the default is `release`. harness/tiers.py assigns the cases to tiers. The
# functions install_test, install_all and install_release, at the end of this file, list what each tier adds.
# `wasm` is the tier `all` and the WebAssembly functions of the tier `release`.
# `upgrade` is the tier `test`, and InfluxDB and the readers of files for upgrade_endpoints.py.
# Anything that is already installed is reused.
set -euo pipefail
cd "$(dirname "$0")/../.."
tier=${1:-release}
home=target/interop
mkdir -p "$home"
# These runs are too short for the optimising compiler of the JVM.
export MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}"

# The tier `test` has the first part of the Python, Node and SignalR packages.
# paho-mqtt is the version that azure-iot-device asks for; the raw MQTT cases use the same one.
# websocket-client is what azure-eventhub needs for WebSocket and doesn't ask for, as ws (Node) for @azure/event-hubs.
test_python_pins="azure-iot-device==2.14.0 paho-mqtt==1.6.1 requests==2.34.2 azure-eventhub==5.15.1 websocket-client==1.9.2"
test_python_pins+=" azure-iot-deviceprovisioning==1.0.0b1 azure-eventgrid==4.22.1 aiosmtpd==1.4.6"
# For upgrade.py and upgrade_access.py, so that `make upgrade` needs only this tier.
test_python_pins+=" confluent-kafka==2.16.2 cryptography==51.0.1"
test_node_pins="azure-iot-device@1.18.4 azure-iot-device-mqtt@1.16.4 azure-iot-device-http@1.14.4 azure-iot-device-amqp@1.14.4 azure-iothub@1.16.6 kafkajs@2.2.4"
test_realtime_pins="@microsoft/signalr@11.0.0 @microsoft/signalr-protocol-msgpack@11.0.0"

# six is imported by azure-iot-hub but not declared by it. amqtt is a broker that speaks only MQTT 3.1.1. python-qpid-proton is compiled here, with OpenSSL.
# Later releases of aiomqtt need paho-mqtt 2.
python_pins="$test_python_pins azure-iot-hub==2.7.0 six==1.17.0 azure-eventhub-checkpointstoreblob==1.2.0 python-qpid-proton==0.40.0"
python_pins+=" debugpy==1.8.23 amqtt==0.12.2 aiomqtt==2.0.1 gmqtt==0.10.0 pysparkplug==0.6.1 aioquic==1.12.0"
python_pins+=" standardwebhooks==1.4.2 cloudevents==2.2.0 azure-mgmt-iothub==5.0.0 azure-mgmt-logic==10.0.0"
# For azure-iot-hub. It is compiled here, because its wheels end with Python 3.13.
uamqp_pin="uamqp==1.6.11"
node_pins="$test_node_pins @azure/event-hubs@6.0.4 ws@8.23.4 @azure/eventgrid@5.12.0 @azure/arm-logic@8.2.0"
node_pins+=" azure-iot-provisioning-device@1.9.1 azure-iot-provisioning-device-mqtt@1.8.1 azure-iot-provisioning-device-http@1.9.1 azure-iot-provisioning-device-amqp@1.9.1 azure-iot-provisioning-service@1.11.2 azure-iot-security-symmetric-key@1.8.2 azure-iot-security-x509@1.7.12"
# playwright-core drives Chromium.
realtime_pins="$test_realtime_pins playwright-core@1.66.1"
realtime_python_pins="signalrcore==1.0.2 pysignalr==1.3.3"

# Each of the following has its own folder, so that the SDKs get the dependencies that they ask for.
moto_pins="moto[s3]==5.2.7 flask==3.1.3 flask-cors==6.1.0"
# Installed without scripts: they would compile a binding that only Windows uses.
tpm_pins="azure-iot-security-tpm@1.9.3 tss.js@2.0.0"
azurite_pins="azurite@3.38.0"
minio_pin="minio-server=2025.01.20.14.49.07"
storage_client_pins="@azure/storage-blob@12.35.0 @azure/storage-queue@12.32.0 @azure/data-tables@13.3.2"
# Vouches for people and services.
issuer_pins="oidc-provider@9.17.0"
node_red_pins="node-red@5.0.12"
# Home Assistant, with the packages that it would install by itself at its first start. It chooses their versions.
# It asks for infrared-protocols 10.11.0, which is not available yet; the cases use no infrared.
home_assistant_python_pin="python=3.14.8"
home_assistant_pins="homeassistant==2027.1.0 home-assistant-frontend==20261230.4 paho-mqtt==2.1.0 aiohasupervisor==0.12.0 gazetteer-matcher==1.1.0 ha-ffmpeg==3.2.2 hassil==3.13.1 home-assistant-intents==2026.12.28 infrared-protocols==10.9.0 isal==1.9.1 mutagen==1.48.1 pymicro-vad==1.0.1 pyspeex-noise==1.0.2 PyTurboJPEG==1.8.3 rf-protocols==4.3.0"
# Makes images for SWUpdate.
swugenerator_pins="swugenerator==0.10 libconf==2.0.1"
# Read the files that routes write.
file_reader_pins="fastavro==1.16.0 duckdb==2.0.1"
# spark/pom.xml has the Kafka connector of the same version.
pyspark_pins="pyspark==4.3.0 py4j==0.10.9.9"
# Installed without dependencies: the others drive the pins of a board.
adafruit_pins="adafruit-circuitpython-azureiot==3.0.5 adafruit-circuitpython-minimqtt==8.1.0 adafruit-circuitpython-logging==5.6.4"
adafruit_pins+=" adafruit-circuitpython-binascii==2.0.10 adafruit-circuitpython-connectionmanager==3.1.8 adafruit-circuitpython-ticks==1.1.7"
adafruit_pins+=" adafruit-circuitpython-typing==1.13.0 Adafruit-Blinka==10.6.0 typing-extensions==4.16.0"
# The Azure CLI's core, and the packages that its IoT extension needs. The versions match the extension's wheel.
azure_cli_pins="azure-cli-core==2.66.2 azure-mgmt-iothub==3.0.0 azure-mgmt-iothubprovisioningservices==1.1.0 azure-core==1.41.0"
azure_cli_pins+=" azure-identity==1.25.2 azure-storage-blob==12.31.1 azure-iot-device==2.14.0 msrest==0.7.1 msrestazure==0.6.4.post1"
azure_cli_pins+=" jsonschema==3.2.0 tomli==2.5.0 tomli-w==1.2.0 tqdm==4.70.2 treelib==1.8.0 setuptools==79.0.1 azure-mgmt-iotcentral==10.0.0b1"
# Installed without dependencies, which are the clients of all other Azure services.
azure_cli_pin="azure-cli==2.66.2"
azure_iot_extension_wheel=azure_iot-0.25.0-py3-none-any.whl
uv_pin="uv==0.14.1"

installed() { [ -f "$1" ] && [ "$(cat "$1")" = "$2" ]; }

# has_pins FOLDER PINS: whether the folder has at least these packages.
has_pins() {
  local present pin pins
  present=$(cat "$home/$1/.pins" 2>/dev/null) || return
  read -ra pins <<<"$2"
  for pin in "${pins[@]}"; do [[ " $present " == *" $pin "* ]] || return; done
}

# begin FOLDER: keeps the packages of a completed installation, and removes those of an interrupted one.
begin() {
  if [ -e "$home/$1/.pins" ]; then rm "$home/$1/.pins"; else rm -rf "${home:?}/$1"; fi
  mkdir -p "$home/$1"
}

# Removes the virtual environments that another Python has made. Home Assistant chooses its own Python.
remove_outdated_environments() {
  local folder version
  version=$(python3 --version)
  for folder in "$home"/*; do
    [[ -f $folder/pyvenv.cfg && $folder != */home-assistant-current ]] || continue
    [ "$("$folder/bin/python" --version 2>/dev/null)" = "$version" ] || rm -rf "$folder"
  done
}

# python_packages FOLDER PINS [PIP OPTION ...]. Only the folder `venv` gets a pip, which also fills the others.
python_packages() {
  local folder=$home/$1 pins options=(--without-pip)
  has_pins "$1" "$2" && return
  echo "setup: Python packages ($1)" >&2
  begin "$1"
  if [ "$1" = venv ]; then options=(); fi
  [ -e "$folder/bin/python" ] || python3 -m venv "${options[@]}" "$folder"
  read -ra pins <<<"$2"
  # A package without a wheel for this Python is compiled, and the cases don't need the optimizer.
  CFLAGS=-O0 CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off \
    "$home/venv/bin/pip" --python "$folder/bin/python" install --quiet --disable-pip-version-check "${@:3}" "${pins[@]}" >&2
  echo "$2" >"$folder/.pins"
}

# Compiles uamqp into the folder `wheels`. Its C sources predate CMake 4 and C23, and the cases don't need the optimiser.
uamqp_wheel() {
  local folder=$home/wheels made_of
  made_of="$uamqp_pin $(python3 --version)"
  installed "$folder/.made_of" "$made_of" && return
  echo "setup: compiling uamqp" >&2
  rm -rf "$folder"
  CMAKE_POLICY_VERSION_MINIMUM=3.5 CFLAGS="-std=gnu17 -O0 -fpermissive -w" \
    "$home/venv/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$folder" "$uamqp_pin" >&2
  echo "$made_of" >"$folder/.made_of"
}

# install_home_assistant PYTHON. It has so many packages that pip takes minutes to choose them, so uv does it.
install_home_assistant() {
  local folder=$home/home-assistant-current pins
  echo "setup: Home Assistant (${home_assistant_pins%% *})" >&2
  read -ra pins <<<"$home_assistant_pins"
  if "$1" -m venv "$folder" && "$folder/bin/pip" install --quiet --disable-pip-version-check "$uv_pin" >&2 &&
    "$folder/bin/uv" pip install --quiet --python "$folder/bin/python" "${pins[@]}" >&2; then
    echo "$home_assistant_pins" >"$folder/.pins"
  else
    rm -rf "$folder"
    return 1
  fi
}

# Each release supports one version of Python. If it can't be installed, the file home-assistant.missing says why, and
# its cases are skipped.
home_assistant() {
  local python=python3.14 reason=
  installed "$home/home-assistant-current/.pins" "$home_assistant_pins" && return
  rm -rf "${home:?}/home-assistant-current" "$home/home-assistant.missing"
  if ! "$python" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 14, 2))' 2>/dev/null; then
    python=$home/home-assistant-python/bin/python
    reason=$(.ci/conda-forge.sh "$home/home-assistant-python" "$home_assistant_python_pin") || reason="it needs Python 3.14, and $reason"
  fi
  if [ -z "$reason" ]; then
    install_home_assistant "$python" && return
    reason="its packages can't be installed"
  fi
  echo "$reason" >"$home/home-assistant.missing"
  echo "setup: no Home Assistant: $reason" >&2
}

# The IoT extension isn't on PyPI. Without its wheel in FLEETLINE_AZURE_IOT_EXTENSION, the cases of the Azure CLI are skipped.
azure_cli() {
  local wheel=${FLEETLINE_AZURE_IOT_EXTENSION:-} extensions=$home/azure-cli-extensions
  local install=("$home/venv/bin/pip" --python "$home/azure-cli/bin/python" install --quiet --disable-pip-version-check --no-compile --no-deps)
  [ -n "$wheel" ] || return 0
  if [ "${wheel##*/}" != "$azure_iot_extension_wheel" ]; then
    echo "setup: FLEETLINE_AZURE_IOT_EXTENSION must name the file $azure_iot_extension_wheel" >&2
    return 1
  fi
  python_packages azure-cli "$azure_cli_pins" --no-compile --no-warn-conflicts
  "${install[@]}" "$azure_cli_pin" >&2
  installed "$extensions/.pins" "$azure_iot_extension_wheel" && return
  rm -rf "$extensions"
  "${install[@]}" --target "$extensions/azure-iot" "$wheel" >&2
  echo "$azure_iot_extension_wheel" >"$extensions/.pins"
}

# node_packages FOLDER PINS [NPM OPTION ...]
node_packages() {
  local folder=$home/$1 pins
  has_pins "$1" "$2" && return
  echo "setup: Node packages ($1)" >&2
  begin "$1"
  echo '{"private":true}' >"$folder/package.json"
  read -ra pins <<<"$2"
  (cd "$folder" && npm install --loglevel error --no-audit --no-fund --save-exact "${@:3}" "${pins[@]}" >&2)
  echo "$2" >"$folder/.pins"
}

# maven_packages FOLDER: installs the packages of jepsen/interop/FOLDER/pom.xml.
maven_packages() {
  local pom=jepsen/interop/$1/pom.xml pins
  pins=$(sha256sum <"$pom")
  installed "$home/$1/.pins" "$pins" && return
  echo "setup: Java packages ($1)" >&2
  rm -rf "${home:?}/$1"
  mvn --quiet --batch-mode --no-transfer-progress --file "$pom" \
    org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies \
    -DincludeScope=runtime -DoutputDirectory="$PWD/$home/$1/lib" >&2 || return
  echo "$pins" >"$home/$1/.pins"
}

java_cases() {
  local source=jepsen/interop/java made_of
  maven_packages java
  made_of=$(cat "$source"/cases/*.java | sha256sum)
  installed "$home/java/.made_of" "$made_of" && return
  echo "setup: cases in Java" >&2
  rm -rf "${home:?}/java/classes"
  # Not judged: what the packages themselves contain.
  javac -J-XX:TieredStopAtLevel=1 --release 25 -Xlint:all,-path,-processing,-classfile -Werror -cp "$home/java/lib/*" -d "$home/java/classes" \
    "$source"/cases/*.java >&2
  echo "$made_of" >"$home/java/.made_of"
}

# go_program FOLDER: builds jepsen/interop/FOLDER. Without a Go that is new enough, its cases are skipped.
go_program() {
  local source=jepsen/interop/$1 needed found made_of unformatted
  needed=$(sed -n 's/^go //p' "$source/go.mod")
  found=$(go env GOVERSION)
  made_of=$({ echo "$found"; cat "$source"/*; } | sha256sum)
  installed "$home/$1/.made_of" "$made_of" && return
  rm -rf "${home:?}/$1"
  mkdir -p "$home/$1"
  if [ "$(printf '%s\n' "$needed" "${found#go}" | sort -V | head -1)" != "$needed" ]; then
    echo "Go $needed or later is needed, here is ${found#go}" >"$home/$1/missing"
    return
  fi
  echo "setup: cases in Go ($1)" >&2
  unformatted=$(gofmt -l "$source")
  if [ -n "$unformatted" ]; then echo "setup: gofmt -w $unformatted" >&2; return 1; fi
  (cd "$source" && go vet . && go build -o "$OLDPWD/$home/$1/interop" .) >&2
  echo "$made_of" >"$home/$1/.made_of"
}

# One after the other, because the function apps use the same caches of Go and Maven as the cases.
go_java_and_apps() {
  # Go compiles its standard library too, and the optimiser would take a third of that time.
  export GOFLAGS="'-gcflags=all=-N -l -dwarf=false' ${GOFLAGS:-}"
  go_program go
  go_program quic/go
  java_cases
  jepsen/interop/functions/build_apps.sh >&2
}

# One after the other, because the second script reads from the first whether .NET is missing.
dotnet_and_benchmark_apps() {
  jepsen/interop/dotnet/build.sh
  benches/load/src/live/apps/build.sh check >&2
}

# The WebAssembly samples, and the app of the cases: its component, made by the same tool, beside the folders of its functions.
wasm_app() {
  local source=jepsen/interop/functions/apps/wasm samples=broker/services/wasm/samples wit=broker/services/wasm/wit/fleetline.wit
  local component=$home/function.wasm made_of
  "$samples/build.sh" target/wasm-samples >&2
  made_of=$(cat "$source/function.js" "$wit" "$samples"/{build.mjs,package-lock.json} | sha256sum)
  if ! installed "$component.made_of" "$made_of"; then
    echo "setup: the WebAssembly app" >&2
    node target/wasm-samples/.tool/build.mjs "$source/function.js" "$wit" "$component" >&2
    echo "$made_of" >"$component.made_of"
  fi
  rm -rf "${home:?}/wasm" && cp -r "$source" "$home/wasm" && cp "$component" "$home/wasm/"
}

# job COMMAND...: runs it in the background. There is one job per core, and one more because jobs wait for downloads.
job() {
  while [ "$(jobs -rp | wc -l)" -gt "$(nproc)" ]; do wait -n || true; done
  (
    name="$1 ${2:-}"
    trap '[ $? = 0 ] || echo "setup: failed: $name" >>"$failures"' EXIT
    "$@"
  ) &
}

finish_jobs() {
  wait
  if [ -s "$failures" ]; then cat "$failures" >&2; exit 1; fi
}

system_packages() {
  local needs=(node:nodejs npm:npm openssl:openssl curl:curl ps:procps)
  if [ "$tier" != test ] && [ "$tier" != upgrade ]; then
    needs+=(mosquitto_pub:mosquitto-clients mosquitto:mosquitto kcat:kcat
      chromium-headless-shell:chromium-headless-shell swtpm:swtpm
      '/usr/lib/postgresql/*/bin/initdb:postgresql' javac:default-jdk-headless mvn:maven go:golang
      /usr/include/openssl/ssl.h:libssl-dev cmake:cmake)
  fi
  .ci/setup.sh "${needs[@]}"
}

install_test() {
  job python_packages venv "$test_python_pins"
  job node_packages node "$test_node_pins"
  job node_packages realtime "$test_realtime_pins"
  job env WORKER_LANGUAGES=python,node broker/services/workers/setup.sh >&2
  finish_jobs
}

install_upgrade() {
  job python_packages file-readers "$file_reader_pins"
  job jepsen/interop/unpack.sh "$home/influxdb" influxdb
  finish_jobs
}

install_all() {
  # Before the jobs, because both the cases and a function app need it.
  uamqp_wheel
  # The longest jobs start first.
  job jepsen/interop/dotnet/build.sh --basic
  job go_java_and_apps
  job python_packages venv "$python_pins" --find-links "$home/wheels"
  job node_packages azurite "$azurite_pins"
  # Only a few of moto's services are ever imported.
  job python_packages moto "$moto_pins" --no-compile
  job node_packages node "$node_pins"
  job node_packages realtime "$realtime_pins"
  job node_packages tpm "$tpm_pins" --ignore-scripts
  job node_packages storage-clients "$storage_client_pins"
  job node_packages issuer "$issuer_pins"
  job python_packages realtime-venv "$realtime_python_pins"
  job python_packages swugenerator "$swugenerator_pins"
  job python_packages file-readers "$file_reader_pins"
  job jepsen/interop/unpack.sh "$home/swupdate" swupdate
  job jepsen/interop/unpack.sh "$home/influxdb" influxdb
  job jepsen/interop/unpack.sh "$home/haproxy" haproxy
  finish_jobs
  # What `fleetline demo` shows. It also checks the workers, so it must not run beside build_apps.sh.
  WASM=0 examples/flights/prepare.sh >&2
}

install_release() {
  job wasm_app
  job dotnet_and_benchmark_apps
  job home_assistant
  job azure_cli
  job python_packages adafruit "$adafruit_pins" --no-deps
  job python_packages pyspark "$pyspark_pins" --no-compile
  job node_packages node-red "$node_red_pins"
  job jepsen/interop/unpack.sh "$home/victoria-metrics" victoria-metrics
  # Without MinIO, its case is skipped.
  .ci/conda-forge.sh "$home/minio" "$minio_pin" >&2 || true
  # Without Apache Kafka, only its two cases fail.
  maven_packages kafka || echo "setup: Apache Kafka can't be installed" >&2
  local engine
  for engine in spark flink kafka-streams; do maven_packages "$engine"; done
  finish_jobs
  # From now on, the demo uses the WebAssembly form of its function if the binary can run it.
  WASM=1 examples/flights/prepare.sh >&2
}

[[ $tier =~ ^(test|upgrade|all|wasm|release)$ ]] || { echo "usage: setup.sh [test|upgrade|all|wasm|release] [--system]" >&2; exit 64; }
system_packages
if [ "${2:-}" = --system ]; then exit 0; fi
remove_outdated_environments
failures=$(mktemp)
trap 'rm -f "$failures"' EXIT
case $tier in
  test) install_test ;;
  upgrade) install_test; install_upgrade ;;
  all) install_test; install_all ;;
  wasm) install_test; install_all; wasm_app ;;
  release) install_test; install_all; install_release ;;
esac
