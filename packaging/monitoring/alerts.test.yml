# Tests of the alert rules, for `promtool test rules`. packaging/prove/alerts.sh runs them.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a leader that isn't scraped yet fires no alert
    interval: 1m
    input_series:
      - { series: 'fleetline_partition_leads{job="fleetline", instance="a", partition="0"}', values: 0x10 }
      - { series: 'fleetline_partition_leads{job="fleetline", instance="b", partition="0"}', values: 0x10 }
      - { series: 'fleetline_finding{id="partition-without-leader", job="fleetline", instance="a"}', values: 0x10 }
      - { series: 'fleetline_finding{id="partition-without-leader", job="fleetline", instance="b"}', values: 0x10 }
    alert_rule_test:
      - { eval_time: 10m, alertname: FleetlinePartitionWithoutLeader, exp_alerts: [] }

  - name: only the partition without a leader fires an alert
    interval: 1m
    input_series:
      - { series: 'fleetline_partition_leads{job="fleetline", instance="a", partition="0"}', values: 0x10 }
      - { series: 'fleetline_partition_leads{job="fleetline", instance="a", partition="1"}', values: 1x10 }
      - { series: 'fleetline_finding{id="partition-without-leader", job="fleetline", instance="a"}', values: 1x10 }
    alert_rule_test:
      - eval_time: 10m
        alertname: FleetlinePartitionWithoutLeader
        exp_alerts:
          - exp_labels: { job: fleetline, partition: "0", severity: critical }
            exp_annotations:
              summary: partition 0 has no leader and accepts no writes
              description: Too few of its replicas answer. `fleetline cluster status` names the nodes to start.

  - name: planned moves fire no alert
    interval: 1m
    input_series:
      - { series: 'fleetline_partition_term{job="fleetline", instance="a", partition="0"}', values: 1+1x10 }
      - { series: 'fleetline_partition_elections_total{job="fleetline", instance="a", partition="0"}', values: 0x10 }
    alert_rule_test:
      - { eval_time: 10m, alertname: FleetlineLeadersLost, exp_alerts: [] }

  - name: frequent elections fire one alert for all replicas
    interval: 1m
    input_series:
      - { series: 'fleetline_partition_term{job="fleetline", instance="a", partition="0"}', values: 1+1x10 }
      - { series: 'fleetline_partition_term{job="fleetline", instance="b", partition="0"}', values: 1+1x10 }
      - { series: 'fleetline_partition_elections_total{job="fleetline", instance="a", partition="0"}', values: 0+1x4 4x5 }
      - { series: 'fleetline_partition_elections_total{job="fleetline", instance="b", partition="0"}', values: 0x5 0+1x4 }
    alert_rule_test:
      - eval_time: 10m
        alertname: FleetlineLeadersLost
        exp_alerts:
          - exp_labels: { job: fleetline, partition: "0", severity: warning }
            exp_annotations:
              summary: partition 0 loses its leader frequently
              description: The machines lack CPU, or the network is unreliable. Add CPU, or raise election_min.
