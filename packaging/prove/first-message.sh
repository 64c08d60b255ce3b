# Sourced by the proofs: the README's first device, as it stands there, sends its message, and the hub has it.
#
#   first_message CLIENT      CLIENT: the node's folder for clients
#
# README is the page, SDK a Python that has the public SDK, START when installing began, in nanoseconds. The command
# `fleetline` finds the node by itself. Files are written to the current folder.

# Matches the whole body, because a time such as 13:27:21.535 contains it too.
find_first_message() { grep --max-count 1 ' 21\.5$' < <(timeout 60 fleetline stream consume); }

first_message() {
  fleetline device create thermostat-7 >thermostat-7.txt
  # The page names the folder of a node that was started by hand.
  mkdir -p fleetline-data
  ln -sfn "$1" fleetline-data/client
  sed -n '/^```python$/,/^```$/{/^```/d;p}' "$README" >first.py
  timeout 60 "$SDK" first.py
  find_first_message
  echo "from installing to the first stored message: $((($(date +%s%N) - START) / 1000000)) ms"
}
