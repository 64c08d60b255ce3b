#!/usr/bin/env bash
# Installs a package as a person does, on a copy of this system with a systemd of its own: starts the service, has a device
# send its first message, upgrades, restarts, removes and purges.
#
#   packaging/prove/deb.sh PACKAGE NEWER SDK [WORKERS]
#
# SDK is the Python of a venv with azure-iot-device, WORKERS a folder with what Python functions need: with it one is deployed.
# The copy is an overlay in memory. It has its own processes, network and groups of them, and is gone afterwards; settings
# of the kernel can't be changed from it. Needs root, and systemd's files, which don't have to run here.
set -euo pipefail

stop() { echo "prove: $1" >&2; exit 1; }

# What systemd runs as a unit, on the copy.
if [ "${1:-}" = --guest ]; then
  cd /root/prove
  # shellcheck disable=SC1091
  . ./first-message.sh
  export README=$PWD/README.md SDK PAGER=cat
  SDK=$(cat sdk)
  says() { echo; echo "== $1"; }

  says "install and start"
  START=$(date +%s%N)
  # Minimal systems leave out manual pages.
  dpkg --path-include '/*' --install old.deb
  systemctl enable --now fleetline
  first_message /var/lib/fleetline/client
  systemctl --no-pager --lines 0 status fleetline
  [ "$(stat -c %U:%a /var/lib/fleetline/client)" = fleetline:700 ] || stop "keys are open to others"
  (cd / && fleetline device list) | grep thermostat-7 || stop "commands don't find the service by themselves"

  says "unit, manual, completions"
  systemd-analyze verify fleetline.service
  systemd-analyze --no-pager security --threshold=25 fleetline.service | tail -n 1
  man --warnings fleetline-serve 2>&1 >/dev/null | head -n 5
  man fleetline-serve | grep -e --advertise || stop "the manual doesn't know --advertise"
  # shellcheck disable=SC1091
  (set +u; . /usr/share/bash-completion/completions/fleetline && complete -p fleetline)

  if [ -d workers ]; then
    says "a Python function, held back by the kernel"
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
  fi

  says "upgrade"
  before=$(systemctl show --property MainPID fleetline)
  dpkg --install new.deb
  [ "$before" = "$(systemctl show --property MainPID fleetline)" ] || stop "the upgrade restarted the node"
  systemctl restart fleetline
  [ "$before" != "$(systemctl show --property MainPID fleetline)" ] || stop "the node was not restarted"
  (cd / && find_first_message) || stop "the message is gone"

  says "remove and purge"
  dpkg --purge fleetline
  if systemctl is-active fleetline; then stop "the node still runs"; fi
  [ -e /var/lib/fleetline/node.json ] || stop "the hub's data are gone"
  left=$(find /usr /etc /lib/systemd -iname '*fleetline*' -not -path '*/dpkg/*' -not -path '/usr/src/*' 2>/dev/null || true)
  [ -z "$left" ] || stop "left behind: $left"
  says "all of it works"
  exit 0
fi

# In the new namespaces: the copy is made, and becomes systemd's.
if [ "${1:-}" = --host ]; then
  package=$2 newer=$3 sdk=$4 workers=$5 here=$6 said=$7
  mount --make-rprivate /
  base=$(mktemp -d)
  mount -t tmpfs tmpfs "$base"
  mkdir "$base"/{upper,work,root}
  mount -t overlay overlay -o "lowerdir=/,upperdir=$base/upper,workdir=$base/work" "$base/root"
  root=$base/root
  ip link set lo up
  mount -t proc proc "$root/proc"
  mount --bind "$root/proc/sys" "$root/proc/sys"
  mount -o remount,bind,ro "$root/proc/sys"
  mount -t sysfs -o ro sysfs "$root/sys"
  mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
  for folder in run tmp dev; do mount -t tmpfs -o mode=755 tmpfs "$root/$folder"; done
  chmod 1777 "$root/tmp"
  mkdir "$root"/dev/{pts,shm}
  mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
  mount -t tmpfs tmpfs "$root/dev/shm"
  ln -s pts/ptmx "$root/dev/ptmx"
  ln -s /proc/self/fd "$root/dev/fd"
  for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
  done
  touch "$root/dev/console"

  guest=$root/root/prove
  rm -rf "$guest"
  mkdir -p "$guest" "$root/run/systemd/system"
  cp "$here/deb.sh" "$here/first-message.sh" "$here/../../README.md" "$guest/"
  cp "$package" "$guest/old.deb"
  cp "$newer" "$guest/new.deb"
  echo "$sdk" >"$guest/sdk"
  # The overlay shows only the root file system, and the checkout may be on another one.
  environment=${sdk%/bin/*}
  mkdir -p "$root$environment"
  mount --bind -o ro "$environment" "$root$environment"
  if [ -n "$workers" ]; then cp -a "$workers" "$guest/workers"; fi
  # No service of this machine starts there.
  rm -f "$root"/etc/systemd/system/*.wants/*
  touch "$guest/said"
  mount --bind "$said" "$guest/said"
  cat >"$root/run/systemd/system/prove.service" <<'UNIT'
[Unit]
Requires=basic.target
After=basic.target
SuccessAction=exit-force
FailureAction=exit-force
[Service]
Type=oneshot
ExecStart=/bin/bash /root/prove/deb.sh --guest
Environment=HOME=/root
StandardOutput=append:/root/prove/said
StandardError=append:/root/prove/said
UNIT
  # Neither the clock nor modules nor devices of this machine.
  exec env -i container=prove PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog,-mac_admin \
    chroot "$root" /lib/systemd/systemd --system --unit=prove.service --show-status=no
fi

[ $# -ge 3 ] || stop "usage: packaging/prove/deb.sh PACKAGE NEWER SDK [WORKERS]"
[ "$(id -u)" = 0 ] || stop "only root can make the copy of this system"
[ -x /lib/systemd/systemd ] || stop "systemd isn't installed here"
here=$(cd "$(dirname "$0")" && pwd)
groups=$(findmnt --noheadings --output TARGET --types cgroup2 | head -n 1)
group=$groups/fleetline-prove-$$
said=$(mktemp)
mkdir "$group"
trap 'rm -f "$said"; find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || true' EXIT
(
  echo "$BASHPID" >"$group/cgroup.procs"
  exec unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
    bash "$here/deb.sh" --host "$(realpath "$1")" "$(realpath "$2")" "$3" "${4:+$(realpath "$4")}" "$here" "$said"
) &
tail --follow --lines +1 --pid $! "$said"
wait $!
