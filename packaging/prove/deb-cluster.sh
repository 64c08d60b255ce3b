#!/usr/bin/env bash
# Builds a cluster on three machines by pasting the manual's installation command and the steps that the package prints.
#
#   packaging/prove/deb-cluster.sh PACKAGE
#
# The machines are copies of this system in separate network namespaces (machines.sh). Needs root and jq.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=machines.sh
. "$here/machines.sh"
[ $# = 1 ] || stop "usage: packaging/prove/deb-cluster.sh PACKAGE"
package=$1
# The commands that the package has printed on each machine.
declare -A printed

# paste_on MACHINE COMMANDS: replaces the placeholders, and runs the commands. The test already is root.
paste_on() {
  local commands=${2//NAME/$1.test}
  on "$1" bash -euo pipefail -c "sudo() { \"\$@\"; }; ${commands//TOKEN/${token:-}}"
}

# add_machine NUMBER: starts the machine node-NUMBER, connects it to a bridge on node-1, and installs the package.
add_machine() {
  local machine=node-$1 link=eth0
  start_machine "$machine"
  if [ "$1" = 1 ]; then
    on node-1 ip link add $link type bridge
  else
    ip link add "to-$1" netns "${systemd_pid[node-1]}" type veth peer name $link netns "${systemd_pid[$machine]}"
    on node-1 ip link set "to-$1" master $link up
  fi
  on "$machine" ip address add "10.9.0.$1/24" dev $link
  on "$machine" ip link set $link up
  # Debian's installer gives a machine's own name a loopback address.
  { echo 127.0.0.1 localhost; printf '10.9.0.%s node-%s.test\n' 1 1 2 2 3 3; } | sed "s/^10.9.0.$1 /127.0.1.1 /" |
    on "$machine" tee /etc/hosts >/dev/null

  copy_to "$machine" "$package" .
  # `make package` also writes a package for another architecture.
  on "$machine" touch fleetline_1_other.deb
  printed[$machine]=$(paste_on "$machine" "$(grep '^sudo apt install \./' "$here/../../docs/start/install.md")" |
    tr -d '\r' | sed -En 's/^ +((sudo|printf|echo) )/\1/p')
  [ "$(on "$machine" stat -c %U:%a /etc/fleetline/environment)" = root:600 ] || stop "other users could read the token"
  # The user's own settings. An editor may leave out the last line end.
  on "$machine" sed -i 's/^#partitions = .*/partitions = 4/' /etc/fleetline/fleetline.toml
  printf FLEETLINE_LOG_FORMAT=json | on "$machine" tee -a /etc/fleetline/environment >/dev/null
}

status_is() { on node-1 fleetline cluster status --json | jq --exit-status "$1" >/dev/null; }
is_ready() { on "$1" fleetline ready >/dev/null 2>&1; }

step "the first node skips the step for joining"
add_machine 1
paste_on node-1 "$(grep -v TOKEN <<<"${printed[node-1]}")"
token=$(on node-1 fleetline cluster token)

step "the second node follows all steps, and gets no replicas while it can't connect to the first node"
add_machine 2
on node-2 ip rule add ipproto tcp dport 4434 prohibit
paste_on node-2 "${printed[node-2]/enable --now/enable --now --no-block}"
# That takes four polls, and the planner runs once for each poll.
wait_until "health reports the cut link" status_is 'any(.verdict[]; contains("node 2 is cut"))'
status_is 'all(.partitions[]; .voters + .learners == [1])' || stop "replicas move to a node that can't connect to its peers"
on node-2 ip rule delete ipproto tcp dport 4434 prohibit
wait_until "node-2 is ready" is_ready node-2
wait_until "node-2 holds replicas" status_is 'any(.partitions[]; .voters | index(2))'
status_is '.partitions | length == 4' || stop "the steps have changed another option"
on node-2 grep -qx FLEETLINE_LOG_FORMAT=json /etc/fleetline/environment || stop "the steps have changed another variable"

step "the third node skips the step for its name, and is refused"
add_machine 3
if paste_on node-3 "$(grep -v NAME <<<"${printed[node-3]}")"; then stop "a node without advertise has started"; fi
status_is '.nodes | length == 2' || stop "a node without advertise has become a member"
on node-3 journalctl --sync
on node-3 journalctl --unit fleetline --output cat | grep advertise || stop "the error doesn't name advertise"

step "the third node repeats all steps, with the same token"
paste_on node-3 "${printed[node-3]}"
wait_until "node-3 is ready" is_ready node-3
wait_until "all partitions have three voters" status_is 'all(.partitions[]; .voters | length == 3)'
status_is '[.nodes[].alive] == [true, true, true]' || stop "the cluster doesn't consist of three running nodes"
on node-1 fleetline device create thermostat-7 >/dev/null
on node-3 fleetline device list | grep thermostat-7 || stop "node-3 doesn't know a device that node-1 has registered"
step "the printed steps work"
