//! Creating, changing and deleting topics, and the audit log.

use fleetline_access::audit::Audit;
use fleetline_hub::named_streams::{Compaction, RETENTION_MS_MAX, StreamConfigs};
use fleetline_kafka::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResponse, ConfigChange, ConfigEntry,
    CreatableTopic, CreateTopicsRequest, CreateTopicsResponse, DeleteGroupsRequest, DeleteGroupsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse, DescribeAclsRequest, DescribeAclsResponse,
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse, MetadataRequest, MetadataResponse,
    OffsetCommitPartition, OffsetCommitRequest, OffsetCommitResponse, OffsetCommitTopic, OffsetDeleteRequest,
    OffsetDeleteResponse, OffsetDeleteTopic,
};

use super::compaction::keyed;
use super::*;

fn entries(configs: &[(&str, &str)]) -> Vec<ConfigEntry> {
    configs
        .iter()
        .map(|(name, value)| ConfigEntry { name: (*name).into(), value: Some((*value).into()) })
        .collect()
}

pub(super) fn creation(name: &str, num_partitions: i32, configs: &[(&str, &str)]) -> CreateTopicsRequest {
    let topic = CreatableTopic {
        name: name.into(),
        num_partitions,
        configs: entries(configs),
        ..CreatableTopic::default()
    };
    CreateTopicsRequest { topics: vec![topic], timeout_ms: 1000, validate_only: false }
}

pub(super) async fn create(client: &mut TestClient, request: CreateTopicsRequest) -> ErrorCode {
    let response: CreateTopicsResponse = client.call(request).await;
    response.topics[0].error_code
}

async fn delete(client: &mut TestClient, name: &str) -> ErrorCode {
    let request = DeleteTopicsRequest { topic_names: vec![name.into()], timeout_ms: 1000 };
    let response: DeleteTopicsResponse = client.call(request).await;
    response.responses[0].error_code
}

/// The values of `cleanup.policy` and `retention.ms`.
pub(super) async fn described(client: &mut TestClient, name: &str) -> Vec<String> {
    let keys = Some(vec!["cleanup.policy".to_owned(), "retention.ms".to_owned()]);
    let resources = vec![DescribeConfigsResource {
        resource_type: 2,
        resource_name: name.into(),
        configuration_keys: keys,
    }];
    let mut response: DescribeConfigsResponse =
        client.call(DescribeConfigsRequest { resources, ..DescribeConfigsRequest::default() }).await;
    response.results.remove(0).configs.into_iter().filter_map(|config| config.value).collect()
}

#[tokio::test(start_paused = true)]
async fn a_topic_is_a_named_stream() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    let configs = [("cleanup.policy", "compact"), ("retention.ms", "-1"), ("segment.bytes", "1000")];
    assert_eq!(create(&mut client, creation("offsets", -1, &configs)).await, ErrorCode::NONE);
    let stream = world.hub.settings().streams().get("offsets").cloned().unwrap();
    let retention = StreamRetention { time_ms: Some(RETENTION_MS_MAX), bytes: None, keep_all: true };
    assert_eq!((stream.partitions, stream.retention), (4, retention));
    assert_eq!(described(&mut client, "offsets").await, ["compact", "-1"]);
    assert_eq!(client.produce("offsets", keyed(&[("k", Some("a"))])).await.error_code, ErrorCode::NONE);

    assert_eq!(delete(&mut client, "offsets").await, ErrorCode::NONE);
    assert_eq!(delete(&mut client, "offsets").await, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(delete(&mut client, HUB).await, ErrorCode::POLICY_VIOLATION);
    assert_eq!(client.fetch("offsets", 0).await.error_code, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(create(&mut client, creation("offsets", 1, &[])).await, ErrorCode::NONE);
    assert!(fetched(&client.fetch("offsets", 0).await).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_refused_or_validated_topic_is_not_created() {
    let world = World::new();
    world.stream("alarms").await;
    let mut client = world.client("iothubowner").await;
    for (request, code) in [
        (creation("Alarms", 1, &[]), ErrorCode::TOPIC_ALREADY_EXISTS),
        (creation(HUB, 1, &[]), ErrorCode::TOPIC_ALREADY_EXISTS),
        (creation("a b", 1, &[]), ErrorCode::INVALID_TOPIC_EXCEPTION),
        (creation("new", 0, &[]), ErrorCode::INVALID_PARTITIONS),
        (creation("new", 65, &[]), ErrorCode::INVALID_PARTITIONS),
        (creation("new", 1, &[("retention.ms", "5")]), ErrorCode::INVALID_CONFIG),
        (creation("new", 1, &[("retention.ms", "1d")]), ErrorCode::INVALID_CONFIG),
        (creation("new", 1, &[("retention.msec", "60000")]), ErrorCode::INVALID_CONFIG),
        (creation("new", 1, &[("cleanup.policy", "archive")]), ErrorCode::INVALID_CONFIG),
        (
            CreateTopicsRequest { validate_only: true, ..creation("new", 65, &[]) },
            ErrorCode::INVALID_PARTITIONS,
        ),
        (CreateTopicsRequest { validate_only: true, ..creation("new", 1, &[]) }, ErrorCode::NONE),
    ] {
        assert_eq!(create(&mut client, request.clone()).await, code, "{request:?}");
    }
    assert_eq!(world.hub.settings().streams().iter().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn guarantees_beyond_three_replicas_are_refused() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    for (factor, in_sync, code) in [
        (4, "1", ErrorCode::INVALID_REPLICATION_FACTOR),
        (0, "1", ErrorCode::INVALID_REPLICATION_FACTOR),
        (3, "3", ErrorCode::INVALID_CONFIG),
        (3, "2", ErrorCode::NONE),
        (5, "5", ErrorCode::TOPIC_ALREADY_EXISTS),
    ] {
        let mut request = creation("ledger", 1, &[("min.insync.replicas", in_sync)]);
        request.topics[0].replication_factor = factor;
        assert_eq!(create(&mut client, request).await, code, "{factor} {in_sync}");
    }
    let configs = entries(&[("min.insync.replicas", "3")]);
    let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: "ledger".into(), configs }];
    let response: AlterConfigsResponse =
        client.call(AlterConfigsRequest { resources, validate_only: false }).await;
    assert_eq!(response.responses[0].error_code, ErrorCode::INVALID_CONFIG);
    assert_eq!(config(&mut client, 2, "ledger", "min.insync.replicas").await.0, "2");
}

#[tokio::test(start_paused = true)]
async fn only_an_incremental_change_keeps_the_other_configs() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    create(&mut client, creation("alarms", 1, &[("cleanup.policy", "compact")])).await;
    let configs =
        vec![ConfigChange { name: "retention.ms".into(), config_operation: 0, value: Some("60000".into()) }];
    let resources =
        vec![IncrementalAlterConfigsResource { resource_type: 2, resource_name: "alarms".into(), configs }];
    let _: IncrementalAlterConfigsResponse =
        client.call(IncrementalAlterConfigsRequest { resources, validate_only: false }).await;
    assert_eq!(described(&mut client, "alarms").await, ["compact", "60000"]);

    for (name, validate_only, code, expected) in [
        (HUB, false, ErrorCode::POLICY_VIOLATION, ["compact", "60000"]),
        ("alarms", true, ErrorCode::NONE, ["compact", "60000"]),
        ("alarms", false, ErrorCode::NONE, ["delete", "5000"]),
    ] {
        let configs = entries(&[("retention.ms", "5000")]);
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: name.into(), configs }];
        let response: AlterConfigsResponse =
            client.call(AlterConfigsRequest { resources, validate_only }).await;
        assert_eq!(response.responses[0].error_code, code);
        assert_eq!(described(&mut client, "alarms").await, expected);
    }
}

/// The value and the source of one config of a topic (2) or a broker (4).
async fn config(client: &mut TestClient, resource_type: i8, name: &str, key: &str) -> (String, i8) {
    let configuration_keys = Some(vec![key.to_owned()]);
    let resources =
        vec![DescribeConfigsResource { resource_type, resource_name: name.into(), configuration_keys }];
    let mut response: DescribeConfigsResponse =
        client.call(DescribeConfigsRequest { resources, ..DescribeConfigsRequest::default() }).await;
    let found = response.results.remove(0).configs.remove(0);
    (found.value.unwrap(), found.config_source)
}

async fn alter(client: &mut TestClient, key: &str, config_operation: i8, value: &str) -> ErrorCode {
    let configs = vec![ConfigChange { name: key.into(), config_operation, value: Some(value.into()) }];
    let resources =
        vec![IncrementalAlterConfigsResource { resource_type: 2, resource_name: "t".into(), configs }];
    let response: IncrementalAlterConfigsResponse =
        client.call(IncrementalAlterConfigsRequest { resources, validate_only: false }).await;
    response.responses[0].error_code
}

#[tokio::test(start_paused = true)]
async fn configs_are_described_as_they_were_set() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    let configs = [("segment.bytes", "52428800"), ("message.timestamp.type", "LogAppendTime")];
    let created: CreateTopicsResponse = client.call(creation("t", 2, &configs)).await;
    assert_eq!((created.topics[0].error_code, created.topics[0].num_partitions), (ErrorCode::NONE, 2));
    for (key, value) in configs {
        assert_eq!(config(&mut client, 2, "t", key).await, (value.to_owned(), 1));
    }
    let throttled = "leader.replication.throttled.replicas";
    for (key, operation, value, code) in [
        ("segment.bytes", 0, "large", ErrorCode::INVALID_CONFIG),
        ("segment.bytes", 2, "1", ErrorCode::INVALID_CONFIG),
        ("segment.bytes", 1, "", ErrorCode::NONE),
        ("of.a.later.release", 1, "", ErrorCode::NONE),
        (throttled, 2, "0:1,0:2", ErrorCode::NONE),
        (throttled, 3, "0:1", ErrorCode::NONE),
    ] {
        assert_eq!(alter(&mut client, key, operation, value).await, code, "{key} {operation}");
    }
    assert_eq!(config(&mut client, 2, "t", "segment.bytes").await, ("1073741824".to_owned(), 5));
    assert_eq!(config(&mut client, 2, "t", throttled).await.0, "0:2");
    assert_eq!(config(&mut client, 2, HUB, "message.timestamp.type").await.0, "LogAppendTime");
    assert_eq!(config(&mut client, 4, "1", "min.insync.replicas").await.0, "1");
}

/// The names and values of all configs of the topic `t`.
async fn whole_configuration(client: &mut TestClient) -> Vec<ConfigEntry> {
    let resources = vec![DescribeConfigsResource {
        resource_type: 2,
        resource_name: "t".into(),
        configuration_keys: None,
    }];
    let mut response: DescribeConfigsResponse =
        client.call(DescribeConfigsRequest { resources, ..DescribeConfigsRequest::default() }).await;
    let configs = response.results.remove(0).configs.into_iter();
    configs.map(|config| ConfigEntry { name: config.name, value: config.value }).collect()
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_keeps_all_records_stays_compact_and_is_compacted_only_on_request() {
    let world = World::new();
    let mut client = world.client("iothubowner").await;
    let configs = [("cleanup.policy", "compact"), ("retention.ms", "60000"), ("retention.bytes", "-1")];
    let retention = StreamRetention { keep_all: true, ..StreamRetention::default() };
    named_streams::create(world.hub.node(1).as_ref(), "t", 1, retention).await.unwrap();
    let whole = whole_configuration(&mut client).await;
    let state = || {
        let settings = world.hub.settings();
        let stream = settings.streams().get("t").cloned().unwrap();
        (stream.retention.keep_all, settings.streams().compaction_of(stream.number).is_some())
    };
    for configs in [whole.clone(), entries(&configs), entries(&configs[..1])] {
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: "t".into(), configs }];
        let response: AlterConfigsResponse =
            client.call(AlterConfigsRequest { resources, validate_only: false }).await;
        assert_eq!((response.responses[0].error_code, state()), (ErrorCode::NONE, (true, false)));
    }
    assert_eq!(alter(&mut client, "cleanup.policy", 0, "").await, ErrorCode::NONE);
    assert_eq!(client.produce("t", batch("no key", None)).await.error_code, ErrorCode::NONE);

    let request = entries(&[("cleanup.policy", "compact"), ("min.compaction.lag.ms", "5")]);
    let repeated = [(whole.clone(), false), (entries(&configs[..1]), false), (request, false), (whole, true)];
    for (configs, is_compacted) in repeated {
        if is_compacted {
            let start = |_: &mut StreamRetention, configs: &mut StreamConfigs| {
                Compaction::set(configs, true);
                Ok(())
            };
            named_streams::configure(world.hub.node(1).as_ref(), "t", start).await.unwrap();
        }
        let to_change = |ConfigEntry { name, value }| ConfigChange { name, config_operation: 0, value };
        let configs = configs.into_iter().map(to_change).collect();
        let resources =
            vec![IncrementalAlterConfigsResource { resource_type: 2, resource_name: "t".into(), configs }];
        let response: IncrementalAlterConfigsResponse =
            client.call(IncrementalAlterConfigsRequest { resources, validate_only: false }).await;
        assert_eq!((response.responses[0].error_code, state()), (ErrorCode::NONE, (true, is_compacted)));
        assert_eq!(described(&mut client, "t").await[0], "compact");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_names_each_config_once() {
    let world = World::new();
    world.stream("t").await;
    let name = "leader.replication.throttled.replicas".to_owned();
    let configs = vec![ConfigChange { name, config_operation: 2, value: Some("0:1".into()) }; 2];
    let resources =
        vec![IncrementalAlterConfigsResource { resource_type: 2, resource_name: "t".into(), configs }];
    let mut client = world.client("iothubowner").await;
    let response: IncrementalAlterConfigsResponse =
        client.call(IncrementalAlterConfigsRequest { resources, validate_only: true }).await;
    assert_eq!(response.responses[0].error_code, ErrorCode::INVALID_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn acls_are_described_as_disabled() {
    let world = World::new();
    let mut client = world.client("service").await;
    let response: DescribeAclsResponse = client.call(DescribeAclsRequest::default()).await;
    assert_eq!(response.error_code, ErrorCode::SECURITY_DISABLED);
}

/// The error code and the number of partitions in the metadata of a topic.
async fn look_up(client: &mut TestClient, name: &str, allow_auto_topic_creation: bool) -> (i16, usize) {
    let request =
        MetadataRequest { topics: Some(vec![name.into()]), allow_auto_topic_creation, ..Default::default() };
    let response: MetadataResponse = client.call(request).await;
    (response.topics[0].error_code.0, response.topics[0].partitions.len())
}

#[tokio::test(start_paused = true)]
async fn automatic_creation_needs_the_setting_the_request_and_the_permission() {
    let world = World::new();
    let mut owner = world.client("iothubowner").await;
    assert_eq!(look_up(&mut owner, "new", true).await, (3, 0));
    world.hub.put("kafka", r#"{"autoCreateTopics":true,"defaultPartitions":2}"#);
    assert_eq!(look_up(&mut owner, "new", false).await, (3, 0));
    assert_eq!(look_up(&mut world.client("service").await, "new", true).await, (3, 0));
    assert_eq!(look_up(&mut owner, "a b", true).await, (17, 0));
    assert_eq!(look_up(&mut owner, "new", true).await, (0, 2));
}

#[tokio::test(start_paused = true)]
async fn a_restricted_policy_manages_its_own_topics_if_it_names_that_action() {
    let world = World::new();
    world.stream("other").await;
    let mut policies = serde_json::to_value(&world.hub.settings().policies).unwrap();
    for (name, actions) in [("app", vec!["events/read", "streams/write"]), ("plain", vec![])] {
        policies[name] = policies["service"].clone();
        policies[name]["streams"] = serde_json::json!(["app-*"]);
        policies[name]["actions"] = serde_json::json!(actions);
    }
    world.hub.put("policies", policies.to_string());
    let denied = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
    let mut client = world.client("app").await;
    for validate_only in [false, true] {
        let request = CreateTopicsRequest { validate_only, ..creation("app-table", 1, &[]) };
        assert_eq!(create(&mut world.client("plain").await, request).await, denied);
    }
    assert_eq!(create(&mut client, creation("app-table", 1, &[])).await, ErrorCode::NONE);
    assert_eq!(create(&mut client, creation("table", 1, &[])).await, denied);
    assert_eq!(delete(&mut client, "other").await, denied);
    assert_eq!(delete(&mut client, "app-table").await, ErrorCode::NONE);
}

#[tokio::test]
async fn changes_need_their_permission_and_are_audited() {
    let world = World::new();
    let directory = tempfile::tempdir().unwrap();
    let audit = Audit::open(directory.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    assert_eq!(
        create(&mut world.client("iothubowner").await, creation("alarms", 1, &[])).await,
        ErrorCode::NONE
    );
    let with_path = format!("{};EntityPath=other", connection_string("iothubowner"));
    for password in [connection_string("service"), with_path] {
        let mut client = TestClient::logged_in(&world.front, &password).await;
        assert_eq!(delete(&mut client, "alarms").await, ErrorCode::TOPIC_AUTHORIZATION_FAILED);
    }
    assert!(world.hub.settings().streams().get("alarms").is_some());

    // A read waits for the writes before it.
    audit.read(0, 1).await.unwrap();
    let lines = |name: &str| audit_lines(directory.path(), name);
    assert_eq!(lines("hub"), ["policy iothubowner, create stream, alarms, done"]);
    assert_eq!(lines("refused")[0], "policy service, delete stream, alarms, refused");
}

#[tokio::test]
async fn deletions_of_groups_and_offsets_are_audited() {
    let world = World::new();
    world.stream("alarms").await;
    world.restrict("alarms");
    (0..2).for_each(|partition| world.hub.lead(PartitionId(partition), Some(1)));
    let directory = tempfile::tempdir().unwrap();
    let audit = Audit::open(directory.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    let mut client = world.client("service").await;
    let topics =
        vec![OffsetCommitTopic { name: "alarms".into(), partitions: vec![OffsetCommitPartition::default()] }];
    let commit = OffsetCommitRequest { group_id: "app".into(), topics, ..Default::default() };
    let _: OffsetCommitResponse = client.call(commit).await;

    let deletion = DeleteGroupsRequest { groups_names: vec!["app".into()] };
    let refused: DeleteGroupsResponse = world.client("alarms").await.call(deletion).await;
    assert_eq!(refused.results[0].error_code, ErrorCode::GROUP_AUTHORIZATION_FAILED);
    let topics = vec![OffsetDeleteTopic { name: "alarms".into(), partitions: vec![9, 0] }];
    let _: OffsetDeleteResponse = client.call(OffsetDeleteRequest { group_id: "app".into(), topics }).await;
    let groups_names = vec!["app".into(), "missing".into()];
    let _: DeleteGroupsResponse = client.call(DeleteGroupsRequest { groups_names }).await;

    audit.read(0, 1).await.unwrap();
    let expected = [
        "policy service, delete Kafka offsets, app, done",
        "policy service, delete Kafka group, app, done",
        "policy service, delete Kafka group, missing, failed",
    ];
    assert_eq!(audit_lines(directory.path(), "devices"), expected);
    assert_eq!(audit_lines(directory.path(), "refused"), ["policy alarms, delete Kafka group, app, refused"]);
}

/// A summary of each line in the first audit file with this name.
fn audit_lines(directory: &std::path::Path, name: &str) -> Vec<String> {
    let text = std::fs::read_to_string(directory.join(format!("{name}-00000001.jsonl"))).unwrap();
    let summary = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        ["caller", "action", "object", "outcome"]
            .map(|field| line[field].as_str().unwrap().to_owned())
            .join(", ")
    };
    text.lines().map(summary).collect()
}
