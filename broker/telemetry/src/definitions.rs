//! Every metric of a node: name, kind, unit, meaning. Served with the values, so that a dashboard can be
//! made without reading the source.
//!
//! Many gauges have a companion that ends in `_max` and reports their limit: alert on the ratio. A test checks
//! that this table lists exactly the metrics that the source records.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// The kind of a metric's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only increases. Alert on its rate.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution.
    Histogram,
}

/// A metric.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// Its name.
    pub name: &'static str,
    /// Its kind.
    pub kind: Kind,
    /// Its unit.
    pub unit: Unit,
    /// Its description.
    pub help: &'static str,
}

const fn counter(name: &'static str, unit: Unit, help: &'static str) -> Definition {
    Definition { name, kind: Kind::Counter, unit, help }
}

const fn histogram(name: &'static str, unit: Unit, help: &'static str) -> Definition {
    Definition { name, kind: Kind::Histogram, unit, help }
}

const fn gauge(name: &'static str, unit: Unit, help: &'static str) -> Definition {
    Definition { name, kind: Kind::Gauge, unit, help }
}

/// All metrics, by name.
#[rustfmt::skip]
pub const DEFINITIONS: &[Definition] = &[
    counter("fleetline_alarm_events_total", Unit::Count, "Alarms that were raised, acknowledged or cleared, by type"),
    counter("fleetline_alarm_skipped_messages_total", Unit::Count, "Messages that an alarm rule skipped because they were unreadable or lacked its fields, by rule"),
    gauge("fleetline_alarms_active", Unit::Count, "Active alarms in the partitions that this node leads, by rule; manual alarms count as $manual"),
    gauge("fleetline_amqp_connections", Unit::Count, "Open AMQP connections"),
    gauge("fleetline_amqp_connections_max", Unit::Count, "Limit on AMQP connections; further connections are closed"),
    counter("fleetline_amqp_ended_total", Unit::Count, "Closed AMQP connections, by reason"),
    counter("fleetline_amqp_login_refused_total", Unit::Count, "Rejected AMQP tokens and logins, by reason"),
    counter("fleetline_amqp_refused_total", Unit::Count, "AMQP links and deliveries that were rejected or closed, by error condition"),
    counter("fleetline_amqp_skipped_total", Unit::Count, "Offsets that Event Hubs receivers skipped, because retention or disk damage had removed their records"),
    counter("fleetline_amqp_stopped_total", Unit::Count, "Times that reading from an AMQP connection was paused at a limit, by limit"),
    counter("fleetline_amqp_undeliverable_total", Unit::Count, "Responses that could not be delivered on an AMQP link"),
    counter("fleetline_audit_lost_total", Unit::Count, "Audit log entries that were not written because the disk failed or was too slow"),
    counter("fleetline_audit_replication_late_total", Unit::Count, "Changes of the hub that were answered before their audit log entry was replicated, because replication was delayed"),
    gauge("fleetline_backup_age_limit_seconds", Unit::Seconds, "Backup age at which the hub reports a health issue; 0 if there is no limit"),
    gauge("fleetline_backup_age_seconds", Unit::Seconds, "Time since the last successful backup started; absent until the first backup"),
    gauge("fleetline_certificate_expiry_timestamp_seconds", Unit::Seconds, "Expiry time in seconds since 1970, by certificate: node, authority, front or administrator"),
    gauge("fleetline_clock_ahead_seconds", Unit::Seconds, "How far this machine's clock is ahead of the hub's time; 0 while the hub follows the clock"),
    counter("fleetline_clock_jumps_total", Unit::Count, "Times that this machine's clock jumped away from the hub's time"),
    counter("fleetline_command_outcomes_total", Unit::Count, "Cloud-to-device messages that have ended, by outcome"),
    counter("fleetline_commands_dead_lettered_total", Unit::Count, "Cloud-to-device messages that were dropped after their last allowed delivery"),
    gauge("fleetline_configuration_bytes", Unit::Bytes, "The size of all configurations and Edge deployments"),
    gauge("fleetline_configuration_bytes_max", Unit::Bytes, "The limit of fleetline_configuration_bytes"),
    counter("fleetline_configuration_changes_total", Unit::Count, "Changes that configurations have made to twins"),
    counter("fleetline_configuration_delayed_corrections_total", Unit::Count, "Corrections that were delayed because a service keeps overwriting a configuration's properties"),
    gauge("fleetline_configurations", Unit::Count, "Configurations and Edge deployments, including those that are being deleted"),
    gauge("fleetline_configurations_max", Unit::Count, "The limit of fleetline_configurations"),
    gauge("fleetline_descriptors", Unit::Count, "Open file descriptors"),
    gauge("fleetline_descriptors_max", Unit::Count, "Limit on file descriptors; new clients are refused shortly before it is reached"),
    gauge("fleetline_device_connections", Unit::Count, "Open device connections"),
    counter("fleetline_device_disconnects_total", Unit::Count, "Device sessions that ended in the partitions that this node leads, by reason"),
    counter("fleetline_device_effects_dropped_total", Unit::Count, "Notifications to gateway nodes that were dropped because the queue was full; gateways poll later"),
    counter("fleetline_events_cut_total", Unit::Count, "Hub events that were truncated to fit into a record"),
    counter("fleetline_export_lines_total", Unit::Count, "Identities that were exported"),
    counter("fleetline_feedback_dropped_total", Unit::Count, "Feedback records that were dropped before a service completed them, by reason (full, expired or deliveries)"),
    gauge("fleetline_finding", Unit::Count, "1 for each current health issue except notices, by id and state (degraded or unavailable); see `fleetline cluster health`"),
    counter("fleetline_fleet_devices_total", Unit::Count, "Devices that jobs, configurations and rollouts have gone through and changed"),
    gauge("fleetline_front_address_connections", Unit::Count, "Connections from the IP address (or IPv6 /64) with the most connections, excluding loopback"),
    gauge("fleetline_front_address_connections_max", Unit::Count, "Limit on connections per IP address; further connections are refused"),
    gauge("fleetline_front_connections", Unit::Count, "Open device and service connections on all listeners"),
    gauge("fleetline_front_connections_max", Unit::Count, "Limit on device and service connections; further connections are refused"),
    gauge("fleetline_front_handshakes", Unit::Count, "Connections that have not completed the TLS handshake, by listener"),
    gauge("fleetline_front_handshakes_max", Unit::Count, "Limit on pending TLS handshakes; at the limit, the oldest handshake is dropped"),
    counter("fleetline_front_refused_total", Unit::Count, "Connections refused before the application protocol started, by listener and reason"),
    histogram("fleetline_function_cold_start_seconds", Unit::Seconds, "Start-up time of function workers"),
    counter("fleetline_function_cold_starts_total", Unit::Count, "Function workers started"),
    histogram("fleetline_function_duration_seconds", Unit::Seconds, "Duration of invocations, by app and function"),
    counter("fleetline_function_effects_refused_total", Unit::Count, "Function outputs that the target device or hub rejected"),
    counter("fleetline_function_failures_total", Unit::Count, "Failed invocations, by app and function"),
    counter("fleetline_function_invocations_total", Unit::Count, "Invocations, by app and function"),
    gauge("fleetline_function_lag", Unit::Count, "Records after a function's checkpoint, in the partitions that this node processes. One node also counts the partitions that no node processes"),
    gauge("fleetline_function_lag_age_seconds", Unit::Seconds, "Age of the oldest record that waits for a function, in the same partitions"),
    counter("fleetline_function_poison_total", Unit::Count, "Records that a function failed to process and that became dead letters"),
    counter("fleetline_gateway_batched_requests_total", Unit::Count, "Requests of device sessions, such as logins, that this node sent to leaders in batches"),
    counter("fleetline_gateway_batches_total", Unit::Count, "Batches of requests of device sessions that this node sent to leaders"),
    counter("fleetline_gateway_logins_deferred_total", Unit::Count, "Device logins that were told to try again, by reason"),
    counter("fleetline_gateway_wakes_failed_total", Unit::Count, "Notifications that another gateway node did not accept"),
    gauge("fleetline_groups_resting", Unit::Count, "Raft groups on this node whose timers are suspended because they are idle"),
    gauge("fleetline_groups_slowed", Unit::Count, "Raft groups on this node whose timeouts are stretched because peers answer slowly"),
    gauge("fleetline_groups_without_majority", Unit::Count, "Raft groups that this node leads and that no majority has confirmed for 3 seconds; they accept no writes"),
    counter("fleetline_history_index_damaged_total", Unit::Count, "Files of the history index that were damaged or did not match the log, and are built again"),
    gauge("fleetline_history_index_size_bytes", Unit::Bytes, "Size of the files of the history index"),
    gauge("fleetline_history_queries", Unit::Count, "History queries that are running or waiting"),
    gauge("fleetline_history_queries_max", Unit::Count, "Limit on running and waiting history queries; further queries get 429"),
    counter("fleetline_history_read_bytes_total", Unit::Bytes, "Bytes of the log that history queries have read"),
    gauge("fleetline_history_unindexed_records", Unit::Count, "Records on this node that history queries must scan, because they are not indexed"),
    counter("fleetline_http_login_refused_total", Unit::Count, "HTTP authentication failures, by reason"),
    counter("fleetline_http_requests_total", Unit::Count, "Completed HTTP requests, by kind and status"),
    counter("fleetline_import_lines_total", Unit::Count, "Lines of imported files that were applied, by result"),
    counter("fleetline_ingest_records_total", Unit::Count, "Device records stored through this node"),
    counter("fleetline_ingest_retries_total", Unit::Count, "Record batches that were sent again"),
    counter("fleetline_ingest_sessions_ended_total", Unit::Count, "Sessions closed because one of their unacknowledged records was lost from an open batch"),
    gauge("fleetline_jobs_running", Unit::Count, "Running jobs, of at most 50; one node reports them"),
    gauge("fleetline_jobs_unfinished", Unit::Count, "Jobs that are scheduled, queued or running; one node reports them"),
    gauge("fleetline_jobs_unfinished_max", Unit::Count, "Limit on unfinished jobs; further jobs are refused"),
    gauge("fleetline_kafka_buffer_bytes", Unit::Bytes, "Memory reserved for Kafka clients, by kind: requests, batches or responses"),
    gauge("fleetline_kafka_buffer_bytes_max", Unit::Bytes, "Limit on each kind of fleetline_kafka_buffer_bytes; further requests wait"),
    gauge("fleetline_kafka_connections", Unit::Count, "Open connections of Kafka clients"),
    counter("fleetline_kafka_ended_total", Unit::Count, "Closed connections of Kafka clients, by reason"),
    counter("fleetline_kafka_fetched_records_total", Unit::Count, "Records sent to Kafka consumers"),
    gauge("fleetline_kafka_group_bytes", Unit::Bytes, "Metadata and assignments of the members of the Kafka groups that this node coordinates"),
    gauge("fleetline_kafka_group_bytes_max", Unit::Bytes, "Limit on fleetline_kafka_group_bytes; new members are refused"),
    gauge("fleetline_kafka_group_lag", Unit::Count, "Records after the committed offsets of a Kafka group that this node coordinates, by group and topic"),
    gauge("fleetline_kafka_groups", Unit::Count, "Kafka consumer groups that are in use and that this node coordinates"),
    gauge("fleetline_kafka_groups_max", Unit::Count, "Limit on fleetline_kafka_groups; requests for further groups are refused"),
    counter("fleetline_kafka_produced_records_total", Unit::Count, "Records stored for Kafka producers"),
    counter("fleetline_kafka_rebalances_total", Unit::Count, "Completed rebalances of Kafka consumer groups"),
    counter("fleetline_kafka_refused_total", Unit::Count, "Topics and partitions in Kafka requests that were answered with an error, by request"),
    counter("fleetline_kafka_requests_total", Unit::Count, "Requests of Kafka clients, by request"),
    counter("fleetline_limited_total", Unit::Count, "Times that a device was throttled by a rate limit, by limit: device or hub"),
    gauge("fleetline_log_bytes", Unit::Bytes, "Bytes of the segment log on disk"),
    gauge("fleetline_log_catch_up_bytes", Unit::Bytes, "Log kept beyond the retention for absent or slow replicas"),
    counter("fleetline_log_checked_bytes_total", Unit::Bytes, "Bytes of the log that the background scrub has verified"),
    counter("fleetline_log_damaged_entries_total", Unit::Count, "Corrupt log entries found; they are fetched from peers when needed"),
    Definition { name: "fleetline_log_frames_per_round", kind: Kind::Histogram, unit: Unit::Count, help: "Log frames made durable by one sync (group commit size)" },
    gauge("fleetline_log_free_bytes", Unit::Bytes, "Free space on the log's file system"),
    counter("fleetline_log_keeper_busy_microseconds_total", Unit::Microseconds, "Time in which the log keeper, the thread that frees the log's disk space, was working"),
    gauge("fleetline_log_poisoned", Unit::Count, "1 after a failed write or sync; the log accepts no writes until the node restarts"),
    gauge("fleetline_log_queue_bytes", Unit::Bytes, "Bytes queued for the log writer"),
    gauge("fleetline_log_queue_bytes_max", Unit::Bytes, "Limit on the log writer's queue; at the limit, appends are refused"),
    gauge("fleetline_log_segments", Unit::Count, "Log segment files"),
    gauge("fleetline_log_spare_bytes", Unit::Bytes, "Expired log bytes that cannot be freed yet because their segments also hold live entries"),
    histogram("fleetline_log_sync_seconds", Unit::Seconds, "Time to write and sync one batch of the log; every acknowledgement waits for a sync"),
    counter("fleetline_log_syncs_total", Unit::Count, "Syncs performed by the log writer"),
    counter("fleetline_log_writer_busy_microseconds_total", Unit::Microseconds, "Time in which the log writer was working, including its syncs"),
    gauge("fleetline_memory_bytes", Unit::Bytes, "Resident memory of the node, without mapped files"),
    gauge("fleetline_memory_bytes_max", Unit::Bytes, "The node's memory limit; near the limit, clients are slowed down"),
    gauge("fleetline_memory_input_bytes", Unit::Bytes, "Large messages that are being received, under a memory limit"),
    gauge("fleetline_memory_output_bytes", Unit::Bytes, "Output that waits for slow clients, under a memory limit"),
    gauge("fleetline_memory_pool_bytes", Unit::Bytes, "Memory that is reserved in the node's pool, by service"),
    gauge("fleetline_memory_pool_capacity_bytes", Unit::Bytes, "Capacity of the memory pool; beyond it, each service gets only its minimum"),
    gauge("fleetline_memory_pressure", Unit::Count, "1 while the node is close to its memory limit"),
    counter("fleetline_memory_shed_total", Unit::Count, "Requests refused and slow clients disconnected to save memory"),
    gauge("fleetline_monitor_incidents", Unit::Count, "Active alarms and running durations in the fullest partition that this node leads"),
    gauge("fleetline_monitor_incidents_max", Unit::Count, "Limit on those incidents in a partition; further incidents are not watched"),
    gauge("fleetline_monitor_lag_seconds", Unit::Seconds, "How far the slowest monitor on this node is behind the messages of its partition"),
    gauge("fleetline_monitor_requests", Unit::Count, "Requests that wait for the busiest monitor on this node"),
    gauge("fleetline_monitor_requests_max", Unit::Count, "Limit on the requests that wait for a monitor; further requests get 503"),
    histogram("fleetline_move_phase_seconds", Unit::Seconds, "Duration of replica moves led by this node, by phase: preparing, sending, installing, catching-up, joining"),
    gauge("fleetline_mqtt_bridge_connected", Unit::Count, "1 while an MQTT bridge is connected, by bridge; reported by the node that runs the bridge"),
    counter("fleetline_mqtt_bridge_messages_total", Unit::Count, "Messages forwarded by MQTT bridges, by bridge and direction"),
    counter("fleetline_mqtt_refused_total", Unit::Count, "MQTT connections that were refused or closed, by reason"),
    counter("fleetline_mqtt_undeliverable_total", Unit::Count, "Messages that exceeded the receiver's maximum packet size, or whose topic has a control character"),
    gauge("fleetline_nodes", Unit::Count, "Nodes in the cluster"),
    gauge("fleetline_nodes_away", Unit::Count, "Nodes that this node cannot reach"),
    gauge("fleetline_notice", Unit::Count, "1 for each current notice, by id; a notice is a health issue that needs no alert"),
    gauge("fleetline_partition_apply_lag_entries", Unit::Count, "Entries in this replica's log that have not been applied yet"),
    gauge("fleetline_partition_bytes", Unit::Bytes, "Size of the record batches that retention keeps"),
    gauge("fleetline_partition_damaged_entries", Unit::Count, "Entries of this replica that are known to be corrupt"),
    counter("fleetline_partition_elections_total", Unit::Count, "Elections that this replica has started because the partition lost its leader; planned handovers don't count"),
    gauge("fleetline_partition_end_offset", Unit::Count, "Offset after the last committed record that this replica knows"),
    gauge("fleetline_partition_leads", Unit::Count, "1 if this node leads the partition"),
    gauge("fleetline_partition_replication_lag_entries", Unit::Count, "Entries by which the slowest voter lags; reported by the leader"),
    gauge("fleetline_partition_start_offset", Unit::Count, "Offset of the oldest record that retention keeps"),
    gauge("fleetline_partition_term", Unit::Count, "Raft term; frequent increases mean frequent elections"),
    gauge("fleetline_partitions_without_leader", Unit::Count, "Partitions that have a replica on this node and no known leader"),
    counter("fleetline_peer_answers_overflow_total", Unit::Count, "Peer connections closed because the peer did not read its responses"),
    counter("fleetline_peer_busy_microseconds_total", Unit::Microseconds, "Time in which the reading and writing tasks of peer connections were working, summed over the connections of each lane"),
    counter("fleetline_peer_calls_refused_total", Unit::Count, "Peer requests refused because too many were in flight"),
    counter("fleetline_peer_connect_failures_total", Unit::Count, "Failed attempts to connect to peers"),
    counter("fleetline_peer_connects_total", Unit::Count, "Connections established to peers, including reconnects"),
    gauge("fleetline_peer_fill_rate_max", Unit::Bytes, "Limit on replica recovery traffic per second (`fleetline cluster move-rate`); 0 if there is no limit"),
    gauge("fleetline_peer_fill_rate_slowed", Unit::Bytes, "Rate per second to which replica recovery is throttled because log syncs slowed down; 0 if it is not throttled"),
    counter("fleetline_peer_filled_bytes_total", Unit::Bytes, "Bytes sent to recover replicas on other nodes"),
    counter("fleetline_peer_malformed_total", Unit::Count, "Malformed peer requests"),
    gauge("fleetline_peer_queue_bytes", Unit::Bytes, "Bytes queued for sending, summed over all peers"),
    gauge("fleetline_peer_queue_bytes_max", Unit::Bytes, "Limit on the send queue of each peer"),
    counter("fleetline_peer_received_bytes_total", Unit::Bytes, "Bytes received from peers, after decryption"),
    counter("fleetline_peer_received_frames_total", Unit::Count, "Requests and responses received from peers"),
    counter("fleetline_peer_reconnects_total", Unit::Count, "Reconnects to peers"),
    counter("fleetline_peer_refused_total", Unit::Count, "Peer connections that this node refused, by reason"),
    counter("fleetline_peer_sent_bytes_total", Unit::Bytes, "Bytes sent to peers, before encryption"),
    counter("fleetline_peer_sent_frames_total", Unit::Count, "Requests and responses sent to peers"),
    gauge("fleetline_peer_unauthenticated_connections", Unit::Count, "Peer connections that have not completed the handshake"),
    gauge("fleetline_peer_unauthenticated_connections_max", Unit::Count, "Limit on pending peer handshakes"),
    counter("fleetline_provisioning_calls_total", Unit::Count, "Uses of a webhook, a linked hub or a certificate issuer for a registration, by destination and outcome"),
    gauge("fleetline_provisioning_groups", Unit::Count, "Enrollment groups, as of their last use on this node"),
    gauge("fleetline_provisioning_groups_max", Unit::Count, "Limit on enrollment groups; further groups are refused"),
    gauge("fleetline_provisioning_outbound_calls", Unit::Count, "Requests to webhooks and linked hubs that are in progress"),
    gauge("fleetline_provisioning_outbound_calls_max", Unit::Count, "Limit on concurrent requests to webhooks and linked hubs; further devices get the status 429"),
    counter("fleetline_provisioning_refused_total", Unit::Count, "Requests of devices that the provisioning service has refused or couldn't serve, by reason"),
    counter("fleetline_provisioning_registrations_total", Unit::Count, "Successful registrations, by protocol and outcome: created, updated, moved or unchanged"),
    gauge("fleetline_provisioning_requests", Unit::Count, "Requests of devices that the provisioning service is working on"),
    gauge("fleetline_provisioning_requests_max", Unit::Count, "Limit on concurrent provisioning requests; further requests get the status 429"),
    counter("fleetline_query_rows_examined_total", Unit::Count, "Twins and job results that this node has read for queries, jobs, configurations and rollouts"),
    gauge("fleetline_query_scans", Unit::Count, "Scan requests of queries that are running or waiting on this node"),
    gauge("fleetline_query_scans_max", Unit::Count, "Limit on running and waiting scan requests; further scans are refused with status 429"),
    histogram("fleetline_query_seconds", Unit::Seconds, "Time to answer a page of a twin query, by plan: scan, or index if indexes or keys were used"),
    gauge("fleetline_quic_append_batches_in_flight", Unit::Count, "Batches waiting for a partition, summed over all append streams"),
    counter("fleetline_quic_append_batches_total", Unit::Count, "Batches received from native clients"),
    gauge("fleetline_quic_append_bytes_in_flight", Unit::Bytes, "Size of the batches waiting for a partition"),
    counter("fleetline_quic_append_bytes_total", Unit::Bytes, "Size of the batches received from native clients"),
    counter("fleetline_quic_append_errors_total", Unit::Count, "Batches that were answered with an error"),
    gauge("fleetline_quic_append_window_batches_max", Unit::Count, "Limit on batches in flight per append stream"),
    gauge("fleetline_quic_append_window_bytes_max", Unit::Bytes, "Limit on bytes in flight per append stream"),
    counter("fleetline_quic_append_window_full_total", Unit::Count, "Times that reading from an append stream was paused because its window was full"),
    gauge("fleetline_quic_connection_window_bytes_max", Unit::Bytes, "QUIC flow control window per connection"),
    gauge("fleetline_quic_connections", Unit::Count, "Open native client connections"),
    gauge("fleetline_quic_connections_max", Unit::Count, "Limit on native client connections"),
    counter("fleetline_quic_connections_refused_total", Unit::Count, "Native client connections refused at the limit"),
    counter("fleetline_quic_forbidden_total", Unit::Count, "Requests and streams refused for lack of permission"),
    gauge("fleetline_quic_forwarded_connections", Unit::Count, "Native client connections that this node forwards to another node"),
    gauge("fleetline_quic_handshakes", Unit::Count, "Native client connections that have not completed the hello exchange"),
    gauge("fleetline_quic_handshakes_max", Unit::Count, "Limit on pending hello exchanges"),
    counter("fleetline_quic_hello_timeouts_total", Unit::Count, "Connections closed because the client sent no hello in time"),
    counter("fleetline_quic_protocol_errors_total", Unit::Count, "Connections closed because of a protocol error by the client"),
    counter("fleetline_quic_read_batches_total", Unit::Count, "Batches sent to consumers"),
    counter("fleetline_quic_read_bytes_total", Unit::Bytes, "Size of the batches sent to consumers"),
    counter("fleetline_quic_read_credit_exhausted_total", Unit::Count, "Times that a consumer ran out of flow control credit"),
    counter("fleetline_quic_retries_total", Unit::Count, "QUIC Retry packets sent to validate a client's address"),
    gauge("fleetline_quic_streams", Unit::Count, "Open QUIC streams, summed over all connections"),
    gauge("fleetline_quic_streams_per_connection_max", Unit::Count, "Limit on open QUIC streams per connection"),
    counter("fleetline_reader_lost_records_total", Unit::Count, "Records that were deleted or damaged before an endpoint, function, workflow, bridge or alarm rule got them, by reader"),
    counter("fleetline_realtime_bridge_skipped_total", Unit::Count, "Records that SignalR bridges skipped because they were too old"),
    counter("fleetline_realtime_bridged_total", Unit::Count, "Records that bridges sent to SignalR hubs"),
    counter("fleetline_realtime_bytes_out_total", Unit::Bytes, "Bytes queued for SignalR clients"),
    gauge("fleetline_realtime_connections", Unit::Count, "Open SignalR connections"),
    gauge("fleetline_realtime_directory_keys", Unit::Count, "SignalR hubs, users and groups of other nodes in this node's routing directory"),
    counter("fleetline_realtime_lost_total", Unit::Count, "SignalR messages and commands that a running node did not accept"),
    counter("fleetline_realtime_messages_in_total", Unit::Count, "Messages received from SignalR clients"),
    counter("fleetline_realtime_messages_out_total", Unit::Count, "Messages queued for SignalR clients"),
    counter("fleetline_realtime_publishes_total", Unit::Count, "Messages published to SignalR hubs"),
    gauge("fleetline_realtime_queue_bytes", Unit::Bytes, "Bytes in the send queues of SignalR clients"),
    counter("fleetline_realtime_server_bytes_in_total", Unit::Bytes, "Bytes received from SignalR app servers"),
    counter("fleetline_realtime_server_bytes_out_total", Unit::Bytes, "Bytes sent to SignalR app servers"),
    gauge("fleetline_realtime_server_clients", Unit::Count, "SignalR clients of any node that are assigned to this node's server connections"),
    gauge("fleetline_realtime_server_connections", Unit::Count, "Open connections of SignalR app servers"),
    counter("fleetline_realtime_server_failures_total", Unit::Count, "Connections of SignalR app servers that failed their handshake or ended with an error"),
    gauge("fleetline_realtime_server_link_bytes", Unit::Bytes, "Bytes to and from SignalR app servers that are queued for other nodes"),
    counter("fleetline_realtime_server_link_resets_total", Unit::Count, "Failures to pass the traffic of SignalR app servers to another node"),
    gauge("fleetline_realtime_server_pending_results", Unit::Count, "Calls of SignalR app servers that wait for a client's result"),
    gauge("fleetline_realtime_server_queue_bytes", Unit::Bytes, "Bytes in the send queues of SignalR app servers"),
    counter("fleetline_realtime_server_unavailable_total", Unit::Count, "SignalR clients refused because no suitable app server was connected"),
    counter("fleetline_realtime_slow_clients_total", Unit::Count, "SignalR clients disconnected because they read too slowly"),
    counter("fleetline_realtime_upstream_failures_total", Unit::Count, "SignalR events that no upstream accepted"),
    gauge("fleetline_realtime_waiting_bytes", Unit::Bytes, "Bytes of SignalR messages waiting for fan-out"),
    counter("fleetline_replicas_compared_total", Unit::Count, "Replicas checked by the daily comparison of replica state"),
    gauge("fleetline_replicas_missing", Unit::Count, "Assigned replicas that are not voters yet, in the partitions that this node leads"),
    gauge("fleetline_rollouts", Unit::Count, "Firmware rollouts, including stopped rollouts"),
    gauge("fleetline_rollouts_max", Unit::Count, "Limit on firmware rollouts; further rollouts are refused"),
    counter("fleetline_rollouts_stopped_total", Unit::Count, "Firmware rollouts that stopped themselves because too many devices failed"),
    gauge("fleetline_routing_backlog", Unit::Count, "Records that an endpoint has not passed yet in the partitions that this node leads, by endpoint"),
    gauge("fleetline_routing_backlog_age_seconds", Unit::Seconds, "Age of the oldest record that an endpoint has not passed yet in the partitions that this node leads, by endpoint"),
    counter("fleetline_routing_births_refused_total", Unit::Count, "Sparkplug birth messages and their retained copies that were invalid or beyond a limit"),
    counter("fleetline_routing_births_stored_total", Unit::Count, "Sparkplug birth messages with changed metrics that were recorded for routes"),
    gauge("fleetline_routing_dead_letter_bytes", Unit::Bytes, "Used part of the fullest budget of dead letters, among the partitions that this node leads"),
    gauge("fleetline_routing_dead_letter_bytes_max", Unit::Bytes, "Size of that budget; beyond it, the messages of failing senders wait in the log"),
    gauge("fleetline_routing_dead_letters", Unit::Count, "Dead letters in the partitions that this node leads, by endpoint"),
    counter("fleetline_routing_delivered_bytes_total", Unit::Bytes, "Bytes of the messages that were delivered, by endpoint"),
    counter("fleetline_routing_delivered_total", Unit::Count, "Messages that were delivered, by endpoint"),
    counter("fleetline_routing_dropped_total", Unit::Count, "Messages that a bridge could not import, by endpoint"),
    counter("fleetline_routing_errors_total", Unit::Count, "Messages that a route could not evaluate, by endpoint and route"),
    counter("fleetline_routing_failures_total", Unit::Count, "Failed attempts to deliver to an endpoint, by endpoint"),
    counter("fleetline_routing_late_total", Unit::Count, "Messages that a route left out of a window because they were stored after it had closed, by endpoint"),
    histogram("fleetline_routing_latency_seconds", Unit::Seconds, "Time from storing the oldest message of a batch to its delivery, by endpoint; without files and resent messages"),
    gauge("fleetline_routing_limit_rate", Unit::Count, "Requests per second to which the whole hub has slowed down for an endpoint, or 0 for no limit, by endpoint"),
    gauge("fleetline_routing_limit_requests", Unit::Count, "Requests that this node may currently have open at an endpoint, by endpoint"),
    counter("fleetline_routing_loops_total", Unit::Count, "Messages that were refused because routes had already copied them three times, by endpoint"),
    counter("fleetline_routing_matched_total", Unit::Count, "Messages that matched a route, by endpoint and route"),
    gauge("fleetline_routing_memory_bytes", Unit::Bytes, "Memory of the messages that are being delivered to endpoints"),
    gauge("fleetline_routing_memory_bytes_max", Unit::Bytes, "Limit on the memory of deliveries; further deliveries wait"),
    counter("fleetline_routing_outdated_total", Unit::Count, "Messages that changed no row in an upsert because their key has a newer message, by endpoint"),
    counter("fleetline_routing_parked_total", Unit::Count, "Messages that were parked for a later attempt or as dead letters, by endpoint"),
    counter("fleetline_routing_skipped_total", Unit::Count, "Messages that were skipped because they had no value to store, by endpoint"),
    counter("fleetline_routing_window_passes_total", Unit::Count, "Passes over the records of a window; more than one for each window and partition can mean that memory is short, by endpoint"),
    gauge("fleetline_runtime_delay_seconds", Unit::Seconds, "Longest delay of the runtime's timer in the last minute; it is high if the node is blocked or short of CPU"),
    counter("fleetline_service_failures_total", Unit::Count, "Failed attempts of work that causes a health issue if it keeps failing, by the ID of that issue"),
    counter("fleetline_sessions_left_open_total", Unit::Count, "Closed device sessions that could not be reported to the partition leader in time"),
    gauge("fleetline_state_bytes", Unit::Bytes, "Size of the state store on disk"),
    gauge("fleetline_state_unflushed_bytes", Unit::Bytes, "Bytes written to the state store since its last flush"),
    counter("fleetline_state_wait_microseconds_total", Unit::Microseconds, "Time that applied changes waited for a stalled state store"),
    counter("fleetline_state_write_microseconds_total", Unit::Microseconds, "Time spent inside RocksDB's writes"),
    gauge("fleetline_stream_partitions", Unit::Count, "Partitions of all named streams"),
    gauge("fleetline_stream_partitions_max", Unit::Count, "Limit on the partitions of all named streams; further streams are refused"),
    counter("fleetline_task_polls_total", Unit::Count, "Times that an asynchronous task was run; 0 in a build without Tokio's unstable metrics"),
    counter("fleetline_topics_abandoned_total", Unit::Count, "QoS 2 messages of shared subscriptions that were dropped because the assigned member's session ended"),
    gauge("fleetline_topics_auth_cache_bytes", Unit::Bytes, "Size of the cache of logins that the authentication service has accepted; at most 8 MiB"),
    counter("fleetline_topics_auth_cache_hits_total", Unit::Count, "MQTT logins that were accepted without a request to the authentication service"),
    counter("fleetline_topics_auth_closed_total", Unit::Count, "MQTT connections that ended because the authentication service denied, changed or didn't renew their login, by cause"),
    counter("fleetline_topics_auth_requests_total", Unit::Count, "Requests to the authentication service of MQTT clients, by result"),
    gauge("fleetline_topics_backlog_bytes", Unit::Bytes, "Size of the waiting MQTT messages that are kept beyond retention, by partition; limited by `maxQueuedBytes`"),
    gauge("fleetline_topics_backlog_messages", Unit::Count, "Waiting MQTT messages that are kept beyond retention, by partition"),
    counter("fleetline_topics_behind_total", Unit::Count, "Times that a slow MQTT subscriber overflowed its buffer and continued from the log"),
    counter("fleetline_topics_contested_total", Unit::Count, "MQTT connections that were delayed because several clients keep using the same client ID"),
    counter("fleetline_topics_delivered_total", Unit::Count, "Messages delivered to MQTT subscribers"),
    counter("fleetline_topics_dropped_total", Unit::Count, "Unstored QoS 0 messages dropped because the queue to a subscriber or another node was full"),
    counter("fleetline_topics_forbidden_total", Unit::Count, "Waiting MQTT messages that sessions skipped because their logins have no permission for the topics"),
    gauge("fleetline_topics_listeners", Unit::Count, "Open HTTPS subscriptions to MQTT topics"),
    gauge("fleetline_topics_logins", Unit::Count, "MQTT clients waiting for their session to open; above 2,000, new connections are closed"),
    counter("fleetline_topics_missed_total", Unit::Count, "Times that retention or disk damage removed MQTT messages before a session received them"),
    counter("fleetline_topics_names_refused_total", Unit::Count, "MQTT messages whose partition had no room for their deduplication entry; QoS 2 messages are refused, function outputs and wills are stored without one"),
    counter("fleetline_topics_not_retained_total", Unit::Count, "Retained messages that were refused, or delivered without being retained, because of a limit"),
    gauge("fleetline_topics_noted", Unit::Count, "Messages covered by the in-memory topic index for resuming sessions; the index takes about 64 MiB at most"),
    counter("fleetline_topics_passed_total", Unit::Count, "QoS 0 messages delivered directly to subscribers without being stored"),
    gauge("fleetline_topics_read_bytes", Unit::Bytes, "Size of the batch cache for resuming MQTT sessions; at most 2 MiB per partition"),
    counter("fleetline_topics_refused_total", Unit::Count, "MQTT publishes and subscriptions denied for lack of permission, by operation"),
    gauge("fleetline_topics_retained_bytes", Unit::Bytes, "Size of the cache of retained messages; at most 64 MiB"),
    counter("fleetline_topics_retained_expired_total", Unit::Count, "Retained messages removed because they expired"),
    gauge("fleetline_topics_retained_stored", Unit::Count, "Retained messages, by partition; limited by `maxRetainedMessages`"),
    gauge("fleetline_topics_retained_stored_bytes", Unit::Bytes, "Size of the retained messages, by partition; limited by `maxRetainedBytes`"),
    gauge("fleetline_topics_shares", Unit::Count, "Shared subscriptions that this node dispatches"),
    gauge("fleetline_topics_stream_lag", Unit::Count, "MQTT messages waiting to be copied into the stream (setting `topic-streams`), by partition"),
    counter("fleetline_topics_streamed_total", Unit::Count, "MQTT messages copied into the stream"),
    gauge("fleetline_update_bytes", Unit::Bytes, "Total size of firmware update files"),
    gauge("fleetline_update_bytes_max", Unit::Bytes, "Limit on the total size of firmware update files (option `updates_max`); further updates are refused"),
    counter("fleetline_update_sent_bytes_total", Unit::Bytes, "Bytes of firmware update files sent to devices"),
    gauge("fleetline_updates", Unit::Count, "Firmware updates"),
    gauge("fleetline_updates_max", Unit::Count, "Limit on firmware updates; further updates are refused"),
    gauge("fleetline_upload_bytes", Unit::Bytes, "Total size of uploaded files; reported only if uploads_max is set"),
    gauge("fleetline_upload_bytes_max", Unit::Bytes, "Limit on the total size of uploaded files; further uploads are refused"),
    counter("fleetline_upload_refused_total", Unit::Count, "Uploads refused at a limit, by limit"),
    gauge("fleetline_upload_writers", Unit::Count, "File and block uploads in progress"),
    gauge("fleetline_upload_writers_max", Unit::Count, "Limit on concurrent uploads; further devices are told to retry"),
    gauge("fleetline_workflow_calls", Unit::Count, "Calls of workflow steps in flight"),
    gauge("fleetline_workflow_calls_max", Unit::Count, "Limit on the calls of workflow steps in flight; further calls wait"),
    gauge("fleetline_workflow_calls_waiting", Unit::Count, "Calls of workflow steps that wait at the limit of the node or of their host"),
    counter("fleetline_workflow_commits_total", Unit::Count, "Log entries that the workflow engine has committed"),
    counter("fleetline_workflow_history_deleted_total", Unit::Count, "Ended workflow runs that retention has deleted"),
    gauge("fleetline_workflow_live_runs", Unit::Count, "Workflow runs that have not ended, by partition that this node leads"),
    gauge("fleetline_workflow_live_runs_max", Unit::Count, "Limit on the live runs of a partition, half of which one workflow can use; requests get 429 and triggers wait"),
    gauge("fleetline_workflow_memory_bytes", Unit::Bytes, "Estimated memory of the workflow runs that are executing"),
    gauge("fleetline_workflow_memory_bytes_max", Unit::Bytes, "Limit on the memory of workflow runs; further runs wait on disk"),
    counter("fleetline_workflow_repeats_skipped_total", Unit::Count, "Repeated events and requests that started no second run, by workflow"),
    counter("fleetline_workflow_runs_total", Unit::Count, "Workflow runs that have ended, by workflow and status"),
    histogram("fleetline_workflow_timer_lateness_seconds", Unit::Seconds, "Time from the due time of a stored run until the engine finds it"),
    counter("fleetline_workflow_trigger_errors_total", Unit::Count, "Records and ticks for which a trigger could not be evaluated, by workflow"),
    counter("fleetline_workflow_turns_total", Unit::Count, "Committed turns of workflow runs; a turn is the work between two waits"),
];

/// Gives the descriptions to the recorder of the calling thread (or process).
pub(crate) fn describe() {
    for Definition { name, kind, unit, help } in DEFINITIONS {
        match kind {
            Kind::Counter => describe_counter!(*name, *unit, *help),
            Kind::Gauge => describe_gauge!(*name, *unit, *help),
            Kind::Histogram => describe_histogram!(*name, *unit, *help),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;
    use crate::test_sources::{LAYERS, rust_files};

    /// The metrics that a source file records, found by the macro call before each name.
    fn recorded(text: &str, found: &mut BTreeMap<String, Kind>) {
        // `set("…")` is how broker/node records gauges that share a label.
        let openers = [
            ("counter!(", Kind::Counter),
            ("gauge!(", Kind::Gauge),
            ("histogram!(", Kind::Histogram),
            ("set(", Kind::Gauge),
        ];
        for (opener, kind) in openers {
            for (at, _) in text.match_indices(opener) {
                let argument = text[at + opener.len()..].trim_start();
                let name = argument.strip_prefix("\"fleetline_").and_then(|rest| rest.split_once('"'));
                if let Some((name, _)) = name {
                    found.insert(format!("fleetline_{name}"), kind);
                }
            }
        }
    }

    /// Every recorded metric is defined here with its kind, and every definition is recorded somewhere.
    #[test]
    fn source_and_table_agree() {
        let mut found = BTreeMap::new();
        for text in LAYERS.into_iter().flat_map(rust_files) {
            recorded(&text, &mut found);
        }
        let described: BTreeMap<String, Kind> =
            DEFINITIONS.iter().map(|definition| (definition.name.to_owned(), definition.kind)).collect();
        assert_eq!(found, described);
        assert!(DEFINITIONS.is_sorted_by_key(|definition| definition.name));
    }

    /// The rendered text includes the descriptions.
    #[test]
    fn rendered_with_help() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let handle = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            describe();
            metrics::gauge!("fleetline_log_bytes").set(7.0);
        });
        let text = handle.render();
        for line in [
            "# HELP fleetline_log_bytes Bytes of the segment log on disk",
            "# TYPE fleetline_log_bytes gauge",
            "fleetline_log_bytes 7",
        ] {
            assert!(text.contains(line), "{line:?} is not in {text}");
        }
    }
}
