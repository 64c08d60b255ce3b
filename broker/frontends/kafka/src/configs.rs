//! Describes and changes the configuration of topics. Three of Kafka's topic configs map to a stream's retention.

use fleetline_access::Action;
use fleetline_batch::limits::BATCH_BYTES_MAX;
use fleetline_hub::named_streams::{
    self, ChangeError, RETENTION_BYTES_MAX, RETENTION_MS_MAX, StreamRetention,
};
use fleetline_kafka::{
    AlterConfigsRequest, AlterConfigsResponse, AlterConfigsResult, ApiKey, ConfigEntry,
    DescribeConfigsRequest, DescribeConfigsResponse, DescribeConfigsResult, DescribedConfig, ErrorCode,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};

use crate::admin::{audited, authorize, reported, require_named};
use crate::client::Client;
use crate::errors::Refusal;
use crate::topics::{self, Content, Topic};

const CLEANUP_POLICY: &str = "cleanup.policy";
const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";
/// Configs that are accepted without effect. They tune Apache Kafka's storage, and tools set them routinely.
const IGNORED: [&str; 15] = [
    "compression.type",
    "delete.retention.ms",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "min.insync.replicas",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
    "unclean.leader.election.enable",
];

/// The `resource_type` of a topic.
const TOPIC_RESOURCE: i8 = 2;
/// Values of `config_operation`.
const SET: i8 = 0;
const DELETE: i8 = 1;
/// Values of `config_source`.
const TOPIC_SOURCE: i8 = 1;
const DEFAULT_SOURCE: i8 = 5;
/// Values of `config_type`.
const STRING_TYPE: i8 = 2;
const INT_TYPE: i8 = 3;
const LONG_TYPE: i8 = 5;
const LIST_TYPE: i8 = 7;

/// The retention that these configs describe. A missing config means the hub's default.
pub(crate) fn retention_of(configs: &[ConfigEntry]) -> Result<StreamRetention, Refusal> {
    let mut retention = StreamRetention::default();
    for config in configs {
        set(&mut retention, &config.name, config.value.as_deref())?;
    }
    Ok(retention)
}

/// Sets one config, or resets it if there is no value.
fn set(retention: &mut StreamRetention, name: &str, value: Option<&str>) -> Result<(), Refusal> {
    let value = value.map(str::trim);
    let invalid = |expected: &str| {
        Refusal::new(
            ErrorCode::INVALID_CONFIG,
            format!("{name}={}: use {expected}", value.unwrap_or_default()),
        )
    };
    let limit = |unlimited: u64| match value.map(str::parse::<i64>) {
        None => Ok(None),
        Some(Ok(-1)) => Ok(Some(unlimited)),
        Some(Ok(number)) if number >= 0 => Ok(Some((number as u64).min(unlimited))),
        Some(_) => Err(invalid("a positive number, or -1 for no limit")),
    };
    match name {
        RETENTION_MS => retention.time_ms = limit(RETENTION_MS_MAX)?,
        RETENTION_BYTES => retention.bytes = limit(RETENTION_BYTES_MAX)?,
        CLEANUP_POLICY => {
            let policies: Vec<&str> = value.unwrap_or("delete").split(',').map(str::trim).collect();
            if policies.iter().any(|policy| !matches!(*policy, "compact" | "delete")) {
                return Err(invalid("delete, compact, or both"));
            }
            retention.keep_all = !policies.contains(&"delete");
        }
        TIMESTAMP_TYPE if value.is_some_and(|value| value != "CreateTime") => {
            return Err(invalid("CreateTime"));
        }
        TIMESTAMP_TYPE => {}
        _ if IGNORED.contains(&name) => {}
        _ => {
            let message = format!(
                "the config {name} is not supported; use {CLEANUP_POLICY}, {RETENTION_MS} or {RETENTION_BYTES}"
            );
            return Err(Refusal::new(ErrorCode::INVALID_CONFIG, message));
        }
    }
    Ok(())
}

pub(crate) async fn describe(client: Client<'_>, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    client.front.topics.refresh().await;
    let of_hub = client.front.hub.metadata().retention;
    let results = request.resources.into_iter().map(|resource| {
        let name = resource.resource_name;
        let mut configs = Vec::new();
        // Brokers have no configs.
        let result = if resource.resource_type == TOPIC_RESOURCE {
            topics::open(client, Action::DescribeEventHubs, &name)
                .map(|topic| configs = configs_of(&topic, of_hub))
        } else {
            Ok(())
        };
        if let Some(keys) = resource.configuration_keys.filter(|keys| !keys.is_empty()) {
            configs.retain(|config| keys.contains(&config.name));
        }
        let (error_code, error_message) = reported(client, ApiKey::DescribeConfigs, &name, result);
        DescribeConfigsResult {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: name,
            configs,
        }
    });
    DescribeConfigsResponse { results: results.collect(), ..DescribeConfigsResponse::default() }
}

/// `of_hub` is the hub's retention in milliseconds and bytes.
fn configs_of(topic: &Topic, of_hub: Option<(u64, u64)>) -> Vec<DescribedConfig> {
    let own = match &topic.content {
        Content::Named(stream) => stream.retention,
        Content::Devices | Content::MqttTopics(_) => StreamRetention::default(),
    };
    let limit = |value: Option<u64>, unlimited: u64| {
        value.filter(|value| *value < unlimited).map_or_else(|| "-1".to_owned(), |value| value.to_string())
    };
    let config = |name: &str, value: String, is_own: bool, config_type: i8| DescribedConfig {
        name: name.to_owned(),
        value: Some(value),
        read_only: !topic.is_named(),
        is_default: !is_own,
        config_source: if is_own { TOPIC_SOURCE } else { DEFAULT_SOURCE },
        config_type,
        ..DescribedConfig::default()
    };
    let policy = if own.keep_all { "compact" } else { "delete" };
    let time_ms = limit(own.time_ms.or(of_hub.map(|(time_ms, _)| time_ms)), RETENTION_MS_MAX);
    let bytes = limit(own.bytes.or(of_hub.map(|(_, bytes)| bytes)), RETENTION_BYTES_MAX);
    let timestamps = if topic.is_named() { "CreateTime" } else { "LogAppendTime" };
    vec![
        config(CLEANUP_POLICY, policy.to_owned(), own.keep_all, LIST_TYPE),
        config(RETENTION_MS, time_ms, own.time_ms.is_some(), LONG_TYPE),
        config(RETENTION_BYTES, bytes, own.bytes.is_some(), LONG_TYPE),
        config(TIMESTAMP_TYPE, timestamps.to_owned(), false, STRING_TYPE),
        config("max.message.bytes", BATCH_BYTES_MAX.to_string(), false, INT_TYPE),
    ]
}

/// Answers AlterConfigs, which resets the configs that it doesn't name.
pub(crate) async fn replace(client: Client<'_>, request: AlterConfigsRequest) -> AlterConfigsResponse {
    client.front.topics.refresh().await;
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let change = Change {
            api: ApiKey::AlterConfigs,
            resource_type: resource.resource_type,
            name: resource.resource_name,
            retention: retention_of(&resource.configs),
        };
        responses.push(change.apply(client, request.validate_only).await);
    }
    AlterConfigsResponse { responses, ..AlterConfigsResponse::default() }
}

/// Answers IncrementalAlterConfigs.
pub(crate) async fn change(
    client: Client<'_>,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    client.front.topics.refresh().await;
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let stream = client.front.devices.settings().streams().get(&resource.resource_name).cloned();
        let mut retention = stream.map(|stream| stream.retention).unwrap_or_default();
        let changed = resource.configs.iter().try_for_each(|config| match config.config_operation {
            SET => set(&mut retention, &config.name, config.value.as_deref()),
            DELETE => set(&mut retention, &config.name, None),
            _ => Err(Refusal::new(ErrorCode::INVALID_CONFIG, "a config can only be set or deleted")),
        });
        let change = Change {
            api: ApiKey::IncrementalAlterConfigs,
            resource_type: resource.resource_type,
            name: resource.resource_name,
            retention: changed.map(|()| retention),
        };
        responses.push(change.apply(client, request.validate_only).await);
    }
    IncrementalAlterConfigsResponse { responses, ..IncrementalAlterConfigsResponse::default() }
}

/// The new configuration of one resource.
struct Change {
    api: ApiKey,
    resource_type: i8,
    name: String,
    retention: Result<StreamRetention, Refusal>,
}

impl Change {
    async fn apply(self, client: Client<'_>, validate_only: bool) -> AlterConfigsResult {
        let name = self.name.as_str();
        let result = if self.resource_type != TOPIC_RESOURCE {
            Err(Refusal::new(ErrorCode::INVALID_REQUEST, "only the configs of topics can be changed"))
        } else if validate_only {
            authorize(client, name).and_then(|()| self.checked(client)).map(drop)
        } else {
            let change = async {
                let retention = self.checked(client)?;
                let changed =
                    named_streams::set_retention(client.front.cluster.as_ref(), name, retention).await;
                changed.map(drop).map_err(Refusal::from)
            };
            audited(client, "change stream", name, change).await
        };
        let (error_code, error_message) = reported(client, self.api, name, result);
        AlterConfigsResult {
            error_code,
            error_message,
            resource_type: self.resource_type,
            resource_name: self.name,
        }
    }

    fn checked(&self, client: Client<'_>) -> Result<StreamRetention, Refusal> {
        topics::open(client, Action::WriteStreams, &self.name)?;
        require_named(client, &self.name)?;
        let retention = self.retention.clone()?;
        retention.check().map_err(ChangeError::Stream)?;
        Ok(retention)
    }
}
