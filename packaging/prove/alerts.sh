#!/usr/bin/env bash
# Tests the Prometheus alert rules with promtool.
#
# Without an installed promtool, it unpacks Debian's package below target/, because installing that package can add a service.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$PWD/target/promtool
PATH=$PATH:$tools/usr/bin

if ! command -v promtool >/dev/null; then
  mkdir -p "$tools"
  # In Debian 12, promtool is part of the package prometheus.
  (cd "$tools" && { apt-get download promtool 2>/dev/null || apt-get download prometheus; } && dpkg -x ./*.deb . && rm ./*.deb)
fi
promtool test rules packaging/monitoring/alerts.test.yml
