#!/usr/bin/env bash
# Renders the chart with its defaults and with values as people set them, and looks whether each option that it sets exists.
# Says so and does nothing where helm isn't installed.
set -euo pipefail
cd "$(dirname "$0")/../.."
if ! command -v helm >/dev/null; then echo "helm isn't installed: the chart isn't rendered"; exit 0; fi
stop() { echo "prove: $1" >&2; exit 1; }

helm lint --quiet --strict packaging/chart
for values in nodes=1 nodes=3 nodes=5,hubName=hub.example,options.audit=required,storage.className=local,service.type=ClusterIP; do
  text=$(helm template fleet packaging/chart --namespace iot --set "$values")
  names=$(grep -o 'FLEETLINE_[A-Z_]*' <<<"$text" | sort --unique)
  for name in $names; do
    option=${name#FLEETLINE_}
    grep -q "^| \`${option,,}\` |" docs/options.md || stop "the chart sets $name, which is no option"
  done
  seeds=$(sed -n 's/.*FLEETLINE_SEEDS, value: "\(.*\)".*/\1/p' <<<"$text" | tr , '\n' | wc -l)
  echo "$values: $(grep -c '^kind:' <<<"$text") objects, $seeds seeds, $(wc -w <<<"$names") options"
done

text=$(helm template fleet packaging/chart --set hubName=hub.example,service.ports.kafka=19093)
for wanted in 'port: 19093, targetPort: kafka' 'KAFKA_SINGLE_ADDRESS, value: "true"' 'KAFKA_ADVERTISE, value: "hub.example:19093"'; do
  grep -qF "$wanted" <<<"$text" || stop "the chart lacks $wanted"
done
text=$(helm template fleet packaging/chart --set service.ports.kafka=null)
if grep -E 'targetPort: kafka|FLEETLINE_KAFKA' <<<"$text"; then stop "the Kafka port can't be turned off"; fi
