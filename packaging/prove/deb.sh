#!/usr/bin/env bash
# Installs a package as a person does, on a copy of this system with a systemd of its own: starts the service, has a device
# send its first message, upgrades, restarts, removes and purges.
#
#   packaging/prove/deb.sh PACKAGE NEWER SDK [WORKERS]
#
# SDK is the Python of a venv with azure-iot-device and websocket-client. WORKERS is a directory with the Python worker.
# With it, the test also deploys function apps. machines.sh makes the copy, which needs root.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=machines.sh
. "$here/machines.sh"

# This part runs on the copy.
if [ "${1:-}" = --guest ]; then
  # shellcheck disable=SC1091
  . ./first-message.sh
  export README=$PWD/README.md SDK=$2 PAGER=cat

  step "install and start"
  START=$(date +%s%N)
  # Minimal systems leave out manual pages.
  dpkg --path-include '/*' --install old.deb
  echo FLEETLINE_HTTP_PLAIN_LISTEN=127.0.0.1:8088 >>/etc/fleetline/environment # For the dashboard.
  systemctl enable --now fleetline
  first_message /var/lib/fleetline/client
  systemctl --no-pager --lines 0 status fleetline
  [ "$(stat -c %U:%a /var/lib/fleetline/client)" = fleetline:700 ] || stop "keys are open to others"
  (cd / && fleetline device list) | grep thermostat-7 || stop "commands don't find the service by themselves"

  step "unit, manual, completions"
  systemd-analyze verify fleetline.service
  systemd-analyze --no-pager security --threshold=25 fleetline.service | tail -n 1
  man --warnings fleetline-serve 2>&1 >/dev/null | head -n 5
  man fleetline-serve | grep -e --advertise || stop "the manual doesn't know --advertise"
  # shellcheck disable=SC1091
  (set +u; . /usr/share/bash-completion/completions/fleetline && complete -p fleetline)

  if [ -d workers ]; then
    step "a Python function, held back by the kernel"
    cp -a workers /var/lib/fleetline/workers
    mkdir hello
    echo '{"version": "2.0"}' >hello/host.json
    cat >hello/function_app.py <<'PYTHON'
import azure.functions as func

app = func.FunctionApp()

@app.route(route="hello", auth_level=func.AuthLevel.ANONYMOUS)
def hello(req: func.HttpRequest) -> str:
    try:
        return open("/var/lib/fleetline/certs/node.pem").read()
    except PermissionError:
        return "the node's keys are closed"
PYTHON
    (cd / && fleetline functions deploy /root/prove/hello)
    answer=$(curl --silent --cacert /var/lib/fleetline/client/hub-authority.pem https://localhost/apps/hello/api/hello)
    echo "$answer"
    [ "$answer" = "the node's keys are closed" ] || stop "the function doesn't run as it should"

    step "a message from the device SDK, through a function, to a SignalR client"
    fleetline apply example/hub.yaml
    fleetline ca-certificate >hub-authority.pem
    "$SDK" app_clients.py
  fi

  step "upgrade"
  before=$(systemctl show --property MainPID fleetline)
  dpkg --install new.deb
  [ "$before" = "$(systemctl show --property MainPID fleetline)" ] || stop "the upgrade restarted the node"
  systemctl restart fleetline
  [ "$before" != "$(systemctl show --property MainPID fleetline)" ] || stop "the node was not restarted"
  (cd / && find_first_message) || stop "the message is gone"

  step "remove and purge"
  dpkg --purge fleetline
  if systemctl is-active fleetline; then stop "the node still runs"; fi
  [ -e /var/lib/fleetline/node.json ] || stop "the hub's data are gone"
  left=$(find /usr /etc /lib/systemd -iname '*fleetline*' -not -path '*/dpkg/*' -not -path '/usr/src/*' 2>/dev/null || true)
  [ -z "$left" ] || stop "left behind: $left"
  step "all of it works"
  exit 0
fi

[ $# -ge 3 ] || stop "usage: packaging/prove/deb.sh PACKAGE NEWER SDK [WORKERS]"
members=$(ar t "$1")
[[ $members != *.zst* ]] || stop "Debian 11 can't unpack a package that is compressed with zstd"
start_machine hub "${3%/bin/*}"
for file in "$here/deb.sh" "$here/machines.sh" "$here/first-message.sh" "$here/app_clients.py" "$here/../../README.md"; do
  copy_to hub "$file" .
done
copy_to hub "$here/../../examples/compose" example
copy_to hub "$1" old.deb
copy_to hub "$2" new.deb
if [ -n "${4:-}" ]; then copy_to hub "$4" workers; fi
on hub bash deb.sh --guest "$3"
