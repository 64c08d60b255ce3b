#!/usr/bin/env bash
# Installs the public packages that the interop cases run, at fixed versions, into target/interop:
# Python (venv/) and Node packages (node/), Node-RED (node-red/), Home Assistant (home-assistant*/), what stands in for S3, Azure and an identity provider (moto/, azurite/, issuer/;
# apart, so that the SDKs get the dependencies which they ask for); packages of Java (java/lib, pinned in java/pom.xml) and Go (go/go.mod),
# with the cases in these languages, compiled; the cases in C# (dotnet/build.sh). Called by run.py before every run; does nothing when the pins are what is
# installed.
#
# First, by apt, what these need and is missing (Debian and its kin):
#   python3-venv        virtual environments with pip
#   nodejs, npm         Node 18 or later
#   mosquitto-clients   command-line clients, run as they are
#   mosquitto           another broker, for bridges; its service isn't started
#   postgresql          a destination of routes; its service isn't started
#   kcat                a command-line client of Kafka
#   chromium            the browser of the pages
#   openssl             makes certificates of devices
#   default-jdk-headless, maven   Java 17 or later
#   golang              Go, as new as go/go.mod asks for
#   swtpm               a TPM in software; if it can't be installed, its cases are skipped
#   libssl-dev, pkg-config   what python-qpid-proton is compiled with, beside a C compiler
set -euo pipefail
cd "$(dirname "$0")/../.."
home=target/interop
mkdir -p "$home"

system_packages() {
  local missing=() as_root=()
  # A venv without pip is all that Debian's python3 can make by itself.
  python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3-venv)
  command -v node >/dev/null || missing+=(nodejs)
  command -v npm >/dev/null || missing+=(npm)
  command -v mosquitto_pub >/dev/null || missing+=(mosquitto-clients)
  [ -x /usr/sbin/mosquitto ] || missing+=(mosquitto)
  compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || command -v initdb >/dev/null || missing+=(postgresql)
  command -v kcat >/dev/null || missing+=(kcat)
  command -v chromium >/dev/null || missing+=(chromium)
  command -v openssl >/dev/null || missing+=(openssl)
  command -v javac >/dev/null || missing+=(default-jdk-headless)
  command -v mvn >/dev/null || missing+=(maven)
  command -v go >/dev/null || missing+=(golang)
  pkg-config --exists openssl 2>/dev/null || missing+=(libssl-dev pkg-config)
  [ ${#missing[@]} -gt 0 ] || return 0
  if ! command -v apt-get >/dev/null; then
    echo "setup: please install: ${missing[*]} (no apt-get here to do it)" >&2
    exit 1
  fi
  if [ "$(id -u)" -ne 0 ]; then
    command -v sudo >/dev/null || { echo "setup: run this as root, or install: ${missing[*]}" >&2; exit 1; }
    as_root=(sudo)
  fi
  echo "setup: installing ${missing[*]}" >&2
  install() { DEBIAN_FRONTEND=noninteractive "${as_root[@]}" apt-get install -y --no-install-recommends "${missing[@]}" >/dev/null; }
  # Debian starts the services of what it installs, unless this file forbids it.
  local policy=/usr/sbin/policy-rc.d made=0
  if [ ! -e "$policy" ]; then
    printf '#!/bin/sh\nexit 101\n' | "${as_root[@]}" tee "$policy" >/dev/null
    "${as_root[@]}" chmod +x "$policy"
    made=1
    # Also when this script is stopped.
    trap "${as_root[*]} rm -f $policy" EXIT
  fi
  local code=0
  install 2>/dev/null || { "${as_root[@]}" apt-get update >/dev/null && install; } || code=$?
  [ "$made" = 0 ] || "${as_root[@]}" rm -f "$policy"
  trap - EXIT
  return "$code"
}
system_packages

if ! command -v swtpm >/dev/null && [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
  install_swtpm() { DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends swtpm >/dev/null 2>&1; }
  install_swtpm || { apt-get update >/dev/null 2>&1 && install_swtpm; } || echo "setup: swtpm can't be installed" >&2
fi

# paho-mqtt is the version that azure-iot-device asks for; the raw MQTT cases use the same one.
# websocket-client is what azure-eventhub needs for WebSocket and doesn't ask for, as ws (Node) for @azure/event-hubs.
# six is imported by azure-iot-hub but not declared by it. amqtt is a broker that speaks only MQTT 3.1.1. python-qpid-proton is compiled here, with OpenSSL.
python_pins="azure-iot-device==2.14.0 azure-iot-hub==2.7.0 paho-mqtt==1.6.1 requests==2.34.2 six==1.17.0 azure-eventhub==5.15.1 websocket-client==1.9.2 azure-eventhub-checkpointstoreblob==1.2.0 python-qpid-proton==0.40.0 amqtt==0.12.1 aiomqtt==2.0.1 gmqtt==0.8.0 pysparkplug==0.6.1 aioquic==1.9.3 azure-iot-deviceprovisioning==1.0.0b1"
python_pins+=" azure-eventgrid==4.22.1 aiosmtpd==1.4.6"
python_pins+=" standardwebhooks==1.1.0 cloudevents==2.2.0 azure-mgmt-iothub==4.0.0 azure-mgmt-logic==10.0.0"
moto_pins="moto[s3]==5.2.5 flask==3.1.3 flask-cors==6.0.5"
node_pins="azure-iot-device@1.18.4 azure-iot-device-mqtt@1.16.4 azure-iot-device-http@1.14.4 azure-iothub@1.16.6 azure-iot-device-amqp@1.14.4 @azure/event-hubs@6.0.4 ws@8.23.0"
node_pins+=" azure-iot-provisioning-device@1.9.1 azure-iot-provisioning-device-mqtt@1.8.1 azure-iot-provisioning-device-http@1.9.1 azure-iot-provisioning-device-amqp@1.9.1 azure-iot-provisioning-service@1.11.2 azure-iot-security-symmetric-key@1.8.2 azure-iot-security-x509@1.7.12"
node_pins+=" @azure/eventgrid@5.12.0 @azure/arm-logic@8.2.0"
# Installed without scripts: they would compile a binding that only Windows uses.
tpm_pins="azure-iot-security-tpm@1.9.3 tss.js@2.0.0"
python_pins+=" confluent-kafka==2.16.1"
node_pins+=" kafkajs@2.2.4"
azurite_pins="azurite@3.35.0"
storage_client_pins="@azure/storage-blob@12.28.0 @azure/storage-queue@12.27.0 @azure/data-tables@13.3.1"
# Vouches for people and services.
issuer_pins="oidc-provider@9.13.3"
# The last ones that run with Node 18.
node_red_pins="node-red@4.1.18"
# Home Assistant, with the packages that it would install by itself at its first start. The older release is the last for Python 3.11.
home_assistant_python_pin="python=3.14.8"
home_assistant_pins="homeassistant==2026.12.2 home-assistant-frontend==20261125.5 paho-mqtt==2.1.0 aiohasupervisor==0.11.0 gazetteer-matcher==1.1.0 ha-ffmpeg==3.2.2 hassil==3.13.1 home-assistant-intents==2026.12.1 infrared-protocols==10.9.0 isal==1.9.1 mutagen==1.48.1 pymicro-vad==1.0.1 pyspeex-noise==1.0.2 PyTurboJPEG==1.8.3 rf-protocols==4.3.0"
older_home_assistant_pins="homeassistant==2024.3.3 home-assistant-frontend==20240307.0 fnv-hash-fast==0.5.0 janus==1.0.0 josepy==1.15.0 numpy==1.26.0 paho-mqtt==1.6.1 Pillow==10.2.0 psutil-home-assistant==0.0.1 PyTurboJPEG==1.7.1 securetar==2024.2.1 SQLAlchemy==2.0.27"
# Makes images for SWUpdate.
swugenerator_pins="swugenerator==0.6 libconf==2.0.1"
# Read the files that routes write.
file_reader_pins="fastavro==1.13.1 duckdb==2.0.0"
uv_pin="uv==0.13.15"
# Clients of realtime hubs, and what drives Chromium.
realtime_pins="@microsoft/signalr@10.0.11 @microsoft/signalr-protocol-msgpack@10.0.11 playwright-core@1.64.1"
realtime_python_pins="signalrcore==1.0.2 pysignalr==1.3.3"

installed() { [ -f "$1" ] && [ "$(cat "$1")" = "$2" ]; }

# python_packages FOLDER PINS
python_packages() {
  installed "$home/$1/.pins" "$2" && return
  echo "setup: Python packages ($1)" >&2
  rm -rf "${home:?}/$1"
  python3 -m venv "$home/$1"
  # shellcheck disable=SC2086
  "$home/$1/bin/pip" install --quiet --disable-pip-version-check $2 >&2
  echo "$2" >"$home/$1/.pins"
}

# home_assistant_release FOLDER PYTHON PINS. It has so many packages that pip takes minutes to choose them, so uv does it.
home_assistant_release() {
  local folder=$home/$1
  echo "setup: Home Assistant (${3%% *})" >&2
  rm -rf "$folder"
  # shellcheck disable=SC2086
  if "$2" -m venv "$folder" && "$folder/bin/pip" install --quiet --disable-pip-version-check "$uv_pin" >&2 &&
    "$folder/bin/uv" pip install --quiet --python "$folder/bin/python" $3 >&2; then
    echo "$3" >"$folder/.pins"
  else
    rm -rf "$folder"
    return 1
  fi
}

# Each release needs one version of Python. The current release is preferred. If it can't be had, the file
# home-assistant.missing says why, and the cases use the older release.
home_assistant() {
  local python=python3.14 reason=
  installed "$home/home-assistant-current/.pins" "$home_assistant_pins" && return
  rm -rf "${home:?}/home-assistant-current" "$home/home-assistant.missing"
  if ! "$python" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 14, 2))' 2>/dev/null; then
    python=$home/home-assistant-python/bin/python
    reason=$(.ci/conda-forge.sh "$home/home-assistant-python" "$home_assistant_python_pin") || reason="it needs Python 3.14, and $reason"
  fi
  if [ -z "$reason" ]; then
    home_assistant_release home-assistant-current "$python" "$home_assistant_pins" && return
    reason="its packages can't be installed"
  fi
  echo "$reason" >"$home/home-assistant.missing"
  echo "setup: no current Home Assistant: $reason" >&2

  installed "$home/home-assistant/.pins" "$older_home_assistant_pins" && return
  if ! python3 -c 'import sys; sys.exit(sys.version_info[:2] != (3, 11))'; then
    echo "setup: no older Home Assistant either: it needs Python 3.11, here is $(python3 --version)" >&2
  elif ! home_assistant_release home-assistant python3 "$older_home_assistant_pins"; then
    echo "setup: no older Home Assistant either: its packages can't be installed" >&2
  fi
}

# node_packages FOLDER PINS
node_packages() {
  installed "$home/$1/.pins" "$2" && return
  echo "setup: Node packages ($1)" >&2
  rm -rf "${home:?}/$1"
  mkdir -p "$home/$1"
  echo '{"private":true}' >"$home/$1/package.json"
  # shellcheck disable=SC2086
  (cd "$home/$1" && npm install --loglevel error --no-audit --no-fund --save-exact $2 >&2)
  echo "$2" >"$home/$1/.pins"
}

# maven_packages FOLDER: installs the packages of jepsen/interop/FOLDER/pom.xml.
maven_packages() {
  local pom=jepsen/interop/$1/pom.xml pins
  pins=$(sha256sum <"$pom")
  installed "$home/$1/.pins" "$pins" && return
  echo "setup: Java packages ($1)" >&2
  rm -rf "${home:?}/$1"
  mvn --quiet --batch-mode --no-transfer-progress --file "$pom" \
    org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies \
    -DincludeScope=runtime -DoutputDirectory="$PWD/$home/$1/lib" >&2 || return
  echo "$pins" >"$home/$1/.pins"
}

java_cases() {
  local source=jepsen/interop/java made_of
  # One after the other, because they share Maven's repository. Without Apache Kafka, only its two cases fail.
  maven_packages java
  maven_packages kafka || echo "setup: Apache Kafka can't be installed" >&2
  made_of=$(cat "$source"/cases/*.java | sha256sum)
  installed "$home/java/.made_of" "$made_of" && return
  echo "setup: cases in Java" >&2
  rm -rf "${home:?}/java/classes"
  # Not judged: what the packages themselves contain.
  javac --release 17 -Xlint:all,-path,-processing,-classfile -Werror -cp "$home/java/lib/*" -d "$home/java/classes" \
    "$source"/cases/*.java >&2
  echo "$made_of" >"$home/java/.made_of"
}

# Without a Go that is new enough there are no cases in Go, and run.py says so.
go_cases() {
  local source=jepsen/interop/go needed found made_of unformatted
  needed=$(sed -n 's/^go //p' "$source/go.mod")
  found=$(go env GOVERSION)
  made_of=$({ echo "$found"; cat "$source"/*; } | sha256sum)
  installed "$home/go/.made_of" "$made_of" && return
  rm -rf "${home:?}/go"
  mkdir -p "$home/go"
  if [ "$(printf '%s\n' "$needed" "${found#go}" | sort -V | head -1)" != "$needed" ]; then
    echo "Go $needed or later is needed, here is ${found#go}" >"$home/go/missing"
    return
  fi
  echo "setup: cases in Go" >&2
  unformatted=$(gofmt -l "$source")
  if [ -n "$unformatted" ]; then echo "setup: gofmt -w $unformatted" >&2; return 1; fi
  (cd "$source" && go vet . && go build -o "$OLDPWD/$home/go/interop" .) >&2
  echo "$made_of" >"$home/go/.made_of"
}

# Side by side: much of it is waiting for the network.
jobs=()
at_once() { "$@" & jobs+=($!); }
at_once python_packages venv "$python_pins"
at_once python_packages moto "$moto_pins"
at_once python_packages realtime-venv "$realtime_python_pins"
at_once home_assistant
at_once python_packages swugenerator "$swugenerator_pins"
at_once jepsen/interop/unpack.sh "$home/swupdate" swupdate
at_once jepsen/interop/unpack.sh "$home/influxdb" influxdb
at_once jepsen/interop/unpack.sh "$home/victoria-metrics" victoria-metrics
at_once python_packages file-readers "$file_reader_pins"
at_once node_packages node "$node_pins"
npm_config_ignore_scripts=true at_once node_packages tpm "$tpm_pins"
at_once node_packages azurite "$azurite_pins"
at_once node_packages storage-clients "$storage_client_pins"
at_once node_packages issuer "$issuer_pins"
at_once node_packages node-red "$node_red_pins"
at_once node_packages realtime "$realtime_pins"
at_once java_cases
at_once go_cases
at_once jepsen/interop/dotnet/build.sh
for job in "${jobs[@]}"; do wait "$job"; done
# What functions run with, and what `fleetline demo` shows.
examples/flights/prepare.sh >&2
jepsen/interop/functions/build_apps.sh >&2
benches/load/src/live/apps/build.sh check >&2

# The WebAssembly app: its component, made by the tool of the samples, beside the folders of its functions.
wasm_source=jepsen/interop/functions/apps/wasm
wasm_samples=broker/services/wasm/samples
component="$home/function.wasm"
made_of=$(cat "$wasm_source/function.js" broker/services/wasm/wit/fleetline.wit "$wasm_samples"/{build.mjs,package-lock.json} | sha256sum)
if ! installed "$component.made_of" "$made_of"; then
  echo "setup: the WebAssembly app" >&2
  "$wasm_samples/build.sh" target/wasm-samples >&2
  node target/wasm-samples/.tool/build.mjs "$wasm_source/function.js" broker/services/wasm/wit/fleetline.wit "$component" >&2
  echo "$made_of" >"$component.made_of"
fi
rm -rf "${home:?}/wasm" && cp -r "$wasm_source" "$home/wasm" && cp "$component" "$home/wasm/"
