#!/usr/bin/env bash
# Runs the tests of the Helm chart, which need no Kubernetes: chart.sh [BINARY [TEST...]]
#
# Helm is the installed one, or else comes from conda-forge, because Debian has none. Without it the tests are reported as skipped.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
binary=$(realpath "${1:-${CARGO_TARGET_DIR:-$root/target}/debug/fleetline}")
tools=$root/target/chart
cd "$root"

# record STATUS [REASON]: prints the outcome, and adds it to the summary of the tests.
record() {
  echo "$1: the Helm chart${2:+ ($2)}"
  printf '%s\tthe Helm chart\t%s\n' "$1" "${2:-}" >>"${TEST_RESULTS:-/dev/null}"
}
trap 'record failed "exit code $?"' ERR

if ! command -v helm >/dev/null; then
  if ! reason=$(.ci/conda-forge.sh "$tools/helm" kubernetes-helm=3.19); then
    record skipped "helm is not installed, and $reason"
    exit 0
  fi
  PATH=$tools/helm/bin:$PATH
fi
if ! "$tools/venv/bin/python" -c 'import yaml' 2>/dev/null; then
  python3 -m venv --clear "$tools/venv"
  "$tools/venv/bin/pip" install --quiet --disable-pip-version-check PyYAML==6.0.3
fi
FLEETLINE_BIN=$binary timeout --foreground --kill-after 10 1800 "$tools/venv/bin/python" -B packaging/prove/chart_tests.py "${@:2}"
record passed
