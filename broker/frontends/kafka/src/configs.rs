//! Describes and changes the configuration of topics, and describes that of brokers.
//!
//! Three of Kafka's topic configs map to a stream's retention. The catalog of streams stores the others as text.
//!
//! Invariant: a stream that keeps all records is described as `compact`, whether or not it is compacted, because programs such
//! as Schema Registry demand that policy. Setting that policy again changes nothing, so only the stream's field `compact`
//! starts compaction.

use std::collections::BTreeSet;

use fleetline_access::Action;
use fleetline_hub::named_streams::{
    self, ChangeError, Compaction, RETENTION_BYTES_MAX, RETENTION_MS_MAX, StreamCatalog, StreamConfigs,
    StreamError, StreamRetention,
};
use fleetline_kafka::{
    AlterConfigsRequest, AlterConfigsResponse, AlterConfigsResult, ApiKey, ConfigChange, ConfigEntry,
    DescribeConfigsRequest, DescribeConfigsResponse, DescribeConfigsResult, DescribedConfig, ErrorCode,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use fleetline_settings::definitions::kafka::KAFKA;

use crate::client::Client;
use crate::errors::Refusal;
use crate::known_configs::{
    CLEANUP_POLICY, CONFIGS, CREATE_TIME, LOG_APPEND_TIME, MESSAGE_BYTES, MESSAGE_BYTES_DEFAULT,
    RETENTION_BYTES, RETENTION_MS, TIMESTAMP_TYPE, Values, values_of,
};
use crate::topic_admin::{audited, authorize, reported, require_named};
use crate::topics::{self, Content, Topic};

/// Values of `resource_type`.
const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;
/// Values of `config_operation`.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
/// Values of `config_source`.
const TOPIC_SOURCE: i8 = 1;
const DEFAULT_SOURCE: i8 = 5;
/// The number of configs at which a DescribeConfigs response gets no further resource. No hub has more, but a request can
/// repeat a name.
const DESCRIBED_MAX: usize = 25_000;
const MIN_IN_SYNC: &str = "min.insync.replicas";

/// What topics get from the hub.
#[derive(Clone, Copy)]
pub(crate) struct HubDefaults {
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    pub(crate) replicas: i16,
}

impl HubDefaults {
    pub(crate) fn of(client: Client<'_>) -> HubDefaults {
        let metadata = client.front.hub.metadata();
        let (retention_ms, retention_bytes) = metadata.retention.unzip();
        let listed = metadata.leaders.first().map_or(1, |(_, _, replicas)| replicas.len().max(1) as i16);
        // A partition has an even number of replicas only while a replica moves.
        HubDefaults { retention_ms, retention_bytes, replicas: (listed - 1) | 1 }
    }

    /// Refuses a `min.insync.replicas` above the majority that stores a write before it is acknowledged. The value that the
    /// topic had `before` passes, because tools write back the configs that they have read.
    pub(crate) fn check_in_sync(
        self,
        before: Option<&str>,
        configs: &StreamConfigs,
    ) -> Result<(), StreamError> {
        let (replicas, majority) = (self.replicas, i64::from(self.replicas / 2 + 1));
        match configs.get(MIN_IN_SYNC).filter(|value| before != Some(value.as_str())) {
            Some(value) if value.parse::<i64>().is_ok_and(|wanted| wanted > majority) => {
                Err(StreamError::InvalidConfig(format!(
                    "{MIN_IN_SYNC}={value}: use at most {majority}, because the hub acknowledges a write that {majority} of \
                     {replicas} replicas have"
                )))
            }
            _ => Ok(()),
        }
    }
}

/// The retention and the other configs of a new topic.
pub(crate) fn of_new_topic(entries: &[ConfigEntry]) -> Result<(StreamRetention, StreamConfigs), StreamError> {
    let (mut retention, mut configs) = (StreamRetention::default(), StreamConfigs::new());
    for entry in entries {
        set(&mut retention, &mut configs, &entry.name, entry.value.as_deref())?;
    }
    Ok((retention, configs))
}

/// Sets one config, or resets it if there is no value.
fn set(
    retention: &mut StreamRetention,
    configs: &mut StreamConfigs,
    name: &str,
    value: Option<&str>,
) -> Result<(), StreamError> {
    let value = value.map(str::trim);
    let invalid = |expected: &str| {
        StreamError::InvalidConfig(format!("{name}={}: use {expected}", value.unwrap_or_default()))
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
            let policies = list_items(value.unwrap_or("delete"));
            if policies.iter().any(|policy| !matches!(*policy, "compact" | "delete")) {
                return Err(invalid("delete, compact, or both"));
            }
            retention.keep_all = !policies.contains(&"delete");
            Compaction::set(configs, policies.contains(&"compact"));
        }
        _ => {
            // MirrorMaker resets every config that its source knows, so any name can be reset.
            let Some(value) = value else {
                configs.remove(name);
                return Ok(());
            };
            let unknown = || StreamError::InvalidConfig(format!("there is no topic config {name}"));
            if let Some(expected) = values_of(name).ok_or_else(unknown)?.expected_instead_of(value) {
                return Err(invalid(&expected));
            }
            configs.insert(name.to_owned(), value.to_owned());
        }
    }
    Ok(())
}

/// The value that a topic has for a config, unless that is the default.
fn own_value(retention: StreamRetention, configs: &StreamConfigs, name: &str) -> Option<String> {
    match name {
        RETENTION_MS => retention.time_ms.map(|time_ms| limit_text(Some(time_ms), RETENTION_MS_MAX)),
        RETENTION_BYTES => retention.bytes.map(|bytes| limit_text(Some(bytes), RETENTION_BYTES_MAX)),
        CLEANUP_POLICY => match (Compaction::of(configs).is_some(), retention.keep_all) {
            (true, true) => Some("compact".to_owned()),
            (true, false) => Some("compact,delete".to_owned()),
            (false, true) => Some(String::new()),
            (false, false) => None,
        },
        // Clients commonly ask for more than the hub's limit, which applies in any case.
        MESSAGE_BYTES => configs.get(name).map(|value| {
            let is_above = value.parse::<u64>().ok() > MESSAGE_BYTES_DEFAULT.parse::<u64>().ok();
            if is_above { MESSAGE_BYTES_DEFAULT.to_owned() } else { value.clone() }
        }),
        _ => configs.get(name).cloned(),
    }
}

fn limit_text(value: Option<u64>, unlimited: u64) -> String {
    value.filter(|value| *value < unlimited).map_or_else(|| "-1".to_owned(), |value| value.to_string())
}

fn apply(
    retention: &mut StreamRetention,
    configs: &mut StreamConfigs,
    change: &ConfigChange,
) -> Result<(), StreamError> {
    let ConfigChange { name, config_operation, value } = change;
    let value = match *config_operation {
        SET => value.clone(),
        DELETE => None,
        APPEND | SUBTRACT if matches!(values_of(name), Some(Values::List)) => {
            let default = if name == CLEANUP_POLICY { "delete" } else { "" };
            let current = own_value(*retention, configs, name).unwrap_or_else(|| default.to_owned());
            let given = list_items(value.as_deref().unwrap_or_default());
            let mut items = list_items(&current);
            items.retain(|item| !given.contains(item));
            if *config_operation == APPEND {
                items.extend(given);
            }
            Some(items.join(","))
        }
        _ => return Err(StreamError::InvalidConfig(format!("the config {name} can only be set or deleted"))),
    };
    set(retention, configs, name, value.as_deref())
}

fn list_items(list: &str) -> Vec<&str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

pub(crate) async fn describe(client: Client<'_>, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    client.front.topics.refresh().await;
    let defaults = HubDefaults::of(client);
    let mut described = 0;
    let results = request.resources.into_iter().map(|resource| {
        let name = resource.resource_name;
        let found = match resource.resource_type {
            _ if described >= DESCRIBED_MAX => {
                Err(Refusal::new(ErrorCode::INVALID_REQUEST, "the request names too many resources"))
            }
            TOPIC_RESOURCE => topics::open(client, Action::DescribeEventHubs, &name)
                .map(|topic| of_topic(client, &topic, defaults)),
            // The empty name asks for the configs that were changed on all brokers.
            BROKER_RESOURCE if !name.is_empty() => Ok(of_broker(client, defaults)),
            _ => Ok(Vec::new()),
        };
        let mut configs = Vec::new();
        let result = found.map(|found| configs = found);
        described += configs.len();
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

fn of_topic(client: Client<'_>, topic: &Topic, defaults: HubDefaults) -> Vec<DescribedConfig> {
    if let Content::Named(stream) = &topic.content {
        let configs = client.front.devices.settings().streams().configs_of(stream.number).cloned();
        return of_stream(stream.retention, &configs.unwrap_or_default(), defaults);
    }
    let mut described = of_stream(StreamRetention::default(), &StreamConfigs::new(), defaults);
    for config in &mut described {
        config.read_only = true;
        if config.name == TIMESTAMP_TYPE {
            config.value = Some(LOG_APPEND_TIME.to_owned());
        }
    }
    described
}

/// All configs of a named stream.
pub(crate) fn of_stream(
    retention: StreamRetention,
    configs: &StreamConfigs,
    defaults: HubDefaults,
) -> Vec<DescribedConfig> {
    let described = CONFIGS.iter().filter_map(|&(name, values, default)| {
        let own = match name {
            CLEANUP_POLICY if retention.keep_all => Some("compact".to_owned()),
            _ => own_value(retention, configs, name),
        };
        let default = match name {
            RETENTION_MS => Some(limit_text(defaults.retention_ms, RETENTION_MS_MAX)),
            RETENTION_BYTES => Some(limit_text(defaults.retention_bytes, RETENTION_BYTES_MAX)),
            _ => default.map(str::to_owned),
        };
        let is_own = own.is_some();
        Some(described_config(name, values, own.or(default)?, is_own))
    });
    described.collect()
}

/// The configs of Apache Kafka's brokers that tools read, with the values that apply here.
fn of_broker(client: Client<'_>, defaults: HubDefaults) -> Vec<DescribedConfig> {
    let settings = client.front.devices.settings();
    let kafka = settings.get(&KAFKA);
    let (int, long) = (Values::Int(0), Values::Long(0));
    let configs = [
        ("auto.create.topics.enable", Values::Boolean, kafka.auto_create_topics.to_string()),
        ("default.replication.factor", int, defaults.replicas.to_string()),
        ("delete.topic.enable", Values::Boolean, "true".to_owned()),
        ("log.cleanup.policy", Values::List, "delete".to_owned()),
        ("log.message.timestamp.type", Values::Text, CREATE_TIME.to_owned()),
        ("log.retention.bytes", long, limit_text(defaults.retention_bytes, RETENTION_BYTES_MAX)),
        ("log.retention.ms", long, limit_text(defaults.retention_ms, RETENTION_MS_MAX)),
        ("message.max.bytes", int, MESSAGE_BYTES_DEFAULT.to_owned()),
        ("min.insync.replicas", int, "1".to_owned()),
        ("num.partitions", int, kafka.default_partitions.to_string()),
    ];
    let read_only = |(name, values, value): (&str, Values, String)| DescribedConfig {
        read_only: true,
        ..described_config(name, values, value, false)
    };
    configs.into_iter().map(read_only).collect()
}

fn described_config(name: &str, values: Values, value: String, is_own: bool) -> DescribedConfig {
    DescribedConfig {
        name: name.to_owned(),
        value: Some(value),
        is_default: !is_own,
        config_source: if is_own { TOPIC_SOURCE } else { DEFAULT_SOURCE },
        config_type: values.type_code(),
        ..DescribedConfig::default()
    }
}

/// Answers AlterConfigs, which resets the configs that it doesn't name.
pub(crate) async fn replace(client: Client<'_>, request: AlterConfigsRequest) -> AlterConfigsResponse {
    client.front.topics.refresh().await;
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let to_change =
            |ConfigEntry { name, value }: ConfigEntry| ConfigChange { name, config_operation: SET, value };
        let change = Change {
            api: ApiKey::AlterConfigs,
            resource_type: resource.resource_type,
            name: resource.resource_name,
            configs: resource.configs.into_iter().map(to_change).collect(),
        };
        responses.push(change.run(client, request.validate_only).await);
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
        let change = Change {
            api: ApiKey::IncrementalAlterConfigs,
            resource_type: resource.resource_type,
            name: resource.resource_name,
            configs: resource.configs,
        };
        responses.push(change.run(client, request.validate_only).await);
    }
    IncrementalAlterConfigsResponse { responses, ..IncrementalAlterConfigsResponse::default() }
}

/// The change of one resource.
struct Change {
    api: ApiKey,
    resource_type: i8,
    name: String,
    configs: Vec<ConfigChange>,
}

impl Change {
    async fn run(self, client: Client<'_>, validate_only: bool) -> AlterConfigsResult {
        let name = self.name.as_str();
        let result = if self.resource_type != TOPIC_RESOURCE {
            Err(Refusal::new(ErrorCode::INVALID_REQUEST, "only the configs of topics can be changed"))
        } else if self.repeats_a_config() {
            Err(Refusal::new(ErrorCode::INVALID_REQUEST, "the request names a config twice"))
        } else if validate_only {
            // Each validation copies the catalog, and a request can have many of them.
            tokio::task::yield_now().await;
            self.validate(client)
        } else {
            audited(client, "change stream", name, self.store(client)).await
        };
        let (error_code, error_message) = reported(client, self.api, name, result);
        AlterConfigsResult {
            error_code,
            error_message,
            resource_type: self.resource_type,
            resource_name: self.name,
        }
    }

    /// Apache Kafka refuses this too. Repeated appends would make a list, and the work for each append, grow without a limit.
    fn repeats_a_config(&self) -> bool {
        let mut names = BTreeSet::new();
        !self.configs.iter().all(|change| names.insert(change.name.as_str()))
    }

    fn validate(&self, client: Client<'_>) -> Result<(), Refusal> {
        authorize(client, &self.name)?;
        self.check_topic(client)?;
        let mut catalog = StreamCatalog::clone(&client.front.hub.streams());
        named_streams::configure_in(&mut catalog, &self.name, |retention, configs| {
            self.edit(HubDefaults::of(client), retention, configs)
        })
        .map_err(ChangeError::Stream)?;
        Ok(())
    }

    async fn store(&self, client: Client<'_>) -> Result<(), Refusal> {
        self.check_topic(client)?;
        let defaults = HubDefaults::of(client);
        let edit = |retention: &mut StreamRetention, configs: &mut StreamConfigs| {
            self.edit(defaults, retention, configs)
        };
        named_streams::configure(client.front.cluster.as_ref(), &self.name, edit).await?;
        Ok(())
    }

    fn check_topic(&self, client: Client<'_>) -> Result<(), Refusal> {
        topics::open(client, Action::WriteStreams, &self.name)?;
        require_named(client, &self.name)
    }

    fn edit(
        &self,
        defaults: HubDefaults,
        retention: &mut StreamRetention,
        configs: &mut StreamConfigs,
    ) -> Result<(), StreamError> {
        let in_sync = configs.get(MIN_IN_SYNC).cloned();
        let keeps_every_record = retention.keep_all && Compaction::of(configs).is_none();
        if self.api == ApiKey::AlterConfigs {
            *retention = StreamRetention::default();
            configs.clear();
        }
        self.configs.iter().try_for_each(|change| apply(retention, configs, change))?;
        if keeps_every_record && retention.keep_all {
            Compaction::set(configs, false);
        }
        defaults.check_in_sync(in_sync.as_deref(), configs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_size_above_the_limit_is_accepted_and_described_as_the_limit() {
        let defaults = HubDefaults { retention_ms: None, retention_bytes: None, replicas: 1 };
        for (given, expected) in [("10485760", "4194304"), ("1000", "1000")] {
            let (mut retention, mut configs) = (StreamRetention::default(), StreamConfigs::new());
            set(&mut retention, &mut configs, MESSAGE_BYTES, Some(given)).unwrap();
            let described = of_stream(retention, &configs, defaults);
            let config = described.iter().find(|config| config.name == MESSAGE_BYTES).unwrap();
            assert_eq!(config.value.as_deref(), Some(expected));
        }
    }
}
