# Sourced by the tests of the Debian package: starts copies of this system, each with its own systemd.
#
#   start_machine NAME [DIRECTORY]      DIRECTORY is also visible on the machine, even from another file system
#   on NAME COMMAND...                  runs a command in the machine's /root/prove
#   copy_to NAME FILE TARGET            TARGET is relative to /root/prove
#
# A machine is an overlay in memory, with its own processes, network and control groups. It can't change the kernel's
# settings, and disappears when the test exits. Needs root, and systemd's files. This system doesn't have to run systemd.

stop() { echo "prove: $1" >&2; exit 1; }
step() { echo; echo "== $1"; }

# wait_until DESCRIPTION COMMAND...
wait_until() {
  local deadline=$((SECONDS + 600))
  until "${@:2}"; do
    [ $SECONDS -lt $deadline ] || stop "gave up waiting until $1"
    sleep 0.5
  done
}

# boot NAME MOUNT_POINT DIRECTORY: runs as the first process in the machine's namespaces, and becomes its systemd.
boot() {
  local base=$2 root=$2/root shared=$3 folder device
  mount --make-rprivate /
  mount -t tmpfs tmpfs "$base"
  mkdir "$base"/{upper,work,root}
  mount -t overlay overlay -o "lowerdir=/,upperdir=$base/upper,workdir=$base/work" "$root"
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
  if [ -n "$shared" ]; then
    mkdir -p "$root$shared"
    mount --bind -o ro "$shared" "$root$shared"
  fi
  echo "$1" >"$root/etc/hostname"
  rm -rf "$root/root/prove"
  mkdir -p "$root/root/prove"
  # No service of this system starts on the machine.
  rm -f "$root"/etc/systemd/system/*.wants/*
  exec env -i container=prove PATH=/usr/sbin:/usr/bin:/sbin:/bin "${CONFINED[@]}" \
    chroot "$root" /lib/systemd/systemd --system --unit=basic.target --show-status=no
}

# A machine can't change this system's clock, modules or devices.
CONFINED=(setpriv --bounding-set "-sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog,-mac_admin")
# The process ID of each machine's systemd.
declare -A systemd_pid=()

start_machine() {
  [ "$(id -u)" = 0 ] || stop "only root can make a copy of this system"
  [ -x /lib/systemd/systemd ] || stop "systemd isn't installed here"
  if [ -z "${machines_group:-}" ]; then
    machines_group=$(findmnt --noheadings --output TARGET --types cgroup2 | head -n 1)/fleetline-prove-$$
    machines_mount=$(mktemp -d)
    trap remove_machines EXIT
  fi
  mkdir -p "$machines_group/$1"
  (
    echo "$BASHPID" >"$machines_group/$1/cgroup.procs"
    # shellcheck disable=SC2016
    exec unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child \
      bash -euc '. "$0"; boot "$@"' "${BASH_SOURCE[0]}" "$1" "$machines_mount" "${2:-}"
  ) &
  wait_until "$1 has booted" has_booted "$1" $!
  on "$1" systemctl start basic.target
}

# has_booted NAME UNSHARE_PID
has_booted() {
  local pid
  kill -0 "$2" || stop "$1 failed to boot"
  pid=$(pgrep --parent "$2" --exact systemd) && [ -S "/proc/$pid/root/run/systemd/private" ] && systemd_pid[$1]=$pid
}

on() {
  nsenter --target "${systemd_pid[$1]}" --mount --net --pid --uts --ipc --cgroup --root --wd \
    env -i --chdir /root/prove HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin "${CONFINED[@]}" "${@:2}"
}

copy_to() { cp -aH "$2" "/proc/${systemd_pid[$1]}/root/root/prove/$3"; }

# Prints the nodes' logs if the test has failed.
remove_machines() {
  local status=$? name
  for name in "${!systemd_pid[@]}"; do
    if [ $status != 0 ]; then on "$name" journalctl --no-pager --unit fleetline --lines 20 >&2 || true; fi
    on "$name" systemctl --force exit 2>/dev/null || kill -KILL "${systemd_pid[$name]}" || true
  done
  wait
  find "$machines_group" -depth -type d -exec rmdir {} + 2>/dev/null || true
  rmdir "$machines_mount"
}
