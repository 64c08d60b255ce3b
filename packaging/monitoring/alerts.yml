# Fleetline's alerts for Prometheus: `rule_files: [alerts.yml]`. Each says what to do; docs/reference/metrics.md has the same list.
# The job that scrapes the nodes (port 4480, ops_listen) is called fleetline here.
groups:
  - name: fleetline
    rules:
      - alert: FleetlineNodeAway
        expr: up{job="fleetline"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} isn't scraped"
          description: "Start the node again. `fleetline cluster status` shows the remaining nodes, and what to do if this node is permanently lost."
      - alert: FleetlineUnavailable
        expr: max by (job, id) (fleetline_finding{state="unavailable"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a part of the hub is unavailable: {{ $labels.id }}"
          description: "`fleetline cluster health` says what to do."
      - alert: FleetlineDegraded
        expr: max by (job, id) (fleetline_finding{state="degraded"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the hub is degraded: {{ $labels.id }}"
          description: "`fleetline cluster health` says what to do."
      - alert: FleetlinePartitionWithoutLeader
        # A leader may run on a node that isn't scraped yet, so a node with a replica must also report the outage.
        expr: >-
          sum by (job, partition) (fleetline_partition_leads) == 0
          and on (job, partition)
          (fleetline_partition_leads and on (job, instance) fleetline_finding{id="partition-without-leader"} == 1)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "partition {{ $labels.partition }} has no leader and accepts no writes"
          description: "Too few of its replicas answer. `fleetline cluster status` names the nodes to start."
      - alert: FleetlineLeaderWithoutMajority
        expr: fleetline_groups_without_majority > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} leads {{ $value }} Raft groups that no majority confirms"
          description: "These groups accept no writes. Check that the other nodes run, and check the network and the CPU load between them."
      - alert: FleetlineLogPoisoned
        expr: fleetline_log_poisoned == 1
        labels: {severity: critical}
        annotations:
          summary: "the log of {{ $labels.instance }} accepts no writes"
          description: "A write or sync failed. Check the disk, then restart the node."
      - alert: FleetlineDiskFull
        expr: predict_linear(fleetline_log_free_bytes[6h], 24 * 3600) < 0 or fleetline_log_free_bytes < 512 * 1024 * 1024
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within a day"
          description: "A shorter retention (`fleetline cluster retention`) frees space within a minute. Or enlarge the disk."
      - alert: FleetlineCertificateExpiresSoon
        expr: fleetline_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days"
          description: "`fleetline cluster health` says how to replace it."
      - alert: FleetlineCertificateExpired
        expr: fleetline_certificate_expiry_timestamp_seconds - time() <= 0
        labels: {severity: critical}
        annotations:
          summary: "the {{ $labels.certificate }} certificate of {{ $labels.instance }} has expired"
          description: "New connections that depend on it fail. The node's `/health` says how to replace it."
      - alert: FleetlineDescriptors
        expr: fleetline_descriptors / fleetline_descriptors_max > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon refuse clients"
          description: "Give the service a higher LimitNOFILE, or add nodes."
      - alert: FleetlineLeadersLost
        expr: sum by (job, partition) (increase(fleetline_partition_elections_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "partition {{ $labels.partition }} loses its leader frequently"
          description: "The machines lack CPU, or the network is unreliable. Add CPU, or raise election_min."
      - alert: FleetlineReplicaBehind
        expr: fleetline_partition_replication_lag_entries > 10000 and deriv(fleetline_partition_replication_lag_entries[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a replica of partition {{ $labels.partition }} is lagging"
          description: "Check the disks and the network of the partition's nodes."
      - alert: FleetlineDiskDamages
        expr: increase(fleetline_log_damaged_entries_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} returns damaged data"
          description: "The data is repaired from other nodes. Replace the disk."
      - alert: FleetlineDiskSlow
        expr: fleetline_log_queue_bytes / fleetline_log_queue_bytes_max > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} can't keep up with incoming writes"
          description: "Use a faster disk, or add nodes."
      - alert: FleetlineBackupOld
        expr: min by (job) (fleetline_backup_age_seconds) > max by (job) (fleetline_backup_age_limit_seconds > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last good backup is {{ $value | humanizeDuration }} old"
          description: "Find out why `fleetline backup create` fails or doesn't run. Its flag --warn-after sets the limit."
      - alert: FleetlineNoBackup
        expr: count by (job) (fleetline_nodes) unless count by (job) (fleetline_backup_age_seconds)
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "the hub has never been backed up"
          description: "Run `fleetline backup create` regularly; docs/operate/backup.md has an example."
      - alert: FleetlineFunctionBehind
        expr: fleetline_function_lag > 10000 and deriv(fleetline_function_lag[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a function doesn't keep up"
          description: "`fleetline functions status APP` shows whether it is disabled, failing or slow. Enable or repair it, or add nodes with workers."
      - alert: FleetlineReaderWillLoseRecords
        expr: max by (job) (fleetline_finding{id="reader-behind"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "one of the hub's readers holds records beyond the retention time, or in more than half of the retention size"
          description: "`fleetline cluster health` names the endpoint, function, workflow, bridge or alarm rules. Repair that reader, or raise the retention size."
      - alert: FleetlineReaderLostRecords
        expr: max by (job) (fleetline_finding{id="reader-lost-records"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "one of the hub's readers has missed records, or the hub has rejected messages from it"
          description: "`fleetline cluster health` names the reader and the cause. Remove the cause, then run `fleetline loss ack READER`."
      - alert: FleetlineFunctionGivesUp
        expr: increase(fleetline_function_poison_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a function has skipped records that kept failing"
          description: "`fleetline functions logs APP` says why."
      - alert: FleetlineEndpointLate
        expr: max by (job, endpoint) (fleetline_routing_backlog_age_seconds) > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "messages for the endpoint {{ $labels.endpoint }} have been waiting for {{ $value | humanizeDuration }}"
          description: "The endpoint is failing, blocked, paused or too slow. `fleetline endpoint show {{ $labels.endpoint }}` says which."
      - alert: FleetlineDeadLetters
        expr: sum by (job, endpoint) (fleetline_routing_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the endpoint {{ $labels.endpoint }} has {{ $value }} dead letters"
          description: "`fleetline dead-letter list {{ $labels.endpoint }}` says why. Resend or delete them."
      - alert: FleetlineStreamFull
        expr: max by (job) (fleetline_finding{id="stream-full"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a named stream that keeps all records has reached 90% of its size limit"
          description: "`fleetline cluster health` names the stream. Raise its size limit, because a full partition refuses records."
      - alert: FleetlineBridgeDown
        expr: max by (job) (max_over_time(fleetline_finding{id=~"bridge-down|bridge-filter-refused|bridge-taken-over"}[1m])) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "an MQTT bridge is down or misses messages"
          description: "`fleetline cluster health` names the bridge and the reason. Repair the remote broker, or correct the setting mqtt-bridges."
      - alert: FleetlineOidcUnreachable
        expr: max by (job) (max_over_time(fleetline_finding{id="oidc-unreachable"}[1m])) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the OIDC provider can't be reached"
          description: "Users can't sign in, and tokens with new signing keys are refused. Repair the provider or the network."
      - alert: FleetlineLoginsDeferred
        expr: max by (job) (max_over_time(fleetline_finding{id="logins-deferred"}[1m])) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "clients are told to try their logins again"
          description: "`fleetline cluster health` names the node and the reason. Resolve the other health issues, or add CPU, memory or nodes."
      - alert: FleetlineWorkflowFailing
        expr: max by (job) (max_over_time(fleetline_finding{id="workflow-failing"}[5m])) == 1
        labels: {severity: warning}
        annotations:
          summary: "runs of a workflow have failed"
          description: "`fleetline workflows runs --failed` lists them."
      - alert: FleetlineFunctionFailing
        expr: max by (job) (max_over_time(fleetline_finding{id="function-failing"}[5m])) == 1
        labels: {severity: warning}
        annotations:
          summary: "invocations of a function have failed"
          description: "`fleetline functions logs APP` says why."
      - alert: FleetlineDependencyFailing
        expr: max by (job, id) (max_over_time(fleetline_finding{id=~"binding-failing|provisioning-failing|signalr-no-app-server"}[5m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a service that the hub depends on keeps failing: {{ $labels.id }}"
          description: "`fleetline cluster health` names the service for 40 seconds after each failure. The node's log has the earlier failures."
      - alert: FleetlineUpstreamFailing
        expr: max by (job) (max_over_time(fleetline_finding{id="signalr-upstream-failing"}[1m])) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the upstream of a SignalR hub fails"
          description: "`fleetline cluster health` names the hub. Repair the upstream, or correct its URL in the setting signalr."
      - alert: FleetlineClockOff
        expr: abs(fleetline_clock_ahead_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} is off"
          description: "Set the clock and synchronize it with NTP. The timestamps of records come from the hub's time."
