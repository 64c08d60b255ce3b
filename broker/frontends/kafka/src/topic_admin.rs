//! Creates and deletes topics, which are named streams. Each change is authorized and audited like its REST request.

use std::time::Duration;

use fleetline_access::audit::{Kind, Outcome};
use fleetline_access::decision::Denied;
use fleetline_access::{Action, LoginError, Resource};
use fleetline_hub::named_streams::{
    self, ChangeError, HUB_PARTITIONS_MAX, NamedStream, StreamConfigs, StreamError, StreamRetention,
};
use fleetline_kafka::{
    ApiKey, CreatableTopic, CreatableTopicResult, CreatePartitionsRequest, CreatePartitionsResponse,
    CreatePartitionsResult, CreateTopicsRequest, CreateTopicsResponse, CreatedTopicConfig,
    DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse, DescribeAclsResponse, ErrorCode,
};
use fleetline_settings::definitions::kafka::KAFKA;
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::client::Client;
use crate::configs::{self, HubDefaults};
use crate::errors::Refusal;

/// The longest time that a request waits for the leaders of its new topics.
const READY_WAIT_MAX: Duration = Duration::from_secs(10);
/// The same for topics that a Metadata request creates.
const AUTOMATIC_WAIT_MAX: Duration = Duration::from_secs(2);
/// The partition count that asks for the default.
const DEFAULT_COUNT: i32 = -1;
/// The replication factor that asks for the default.
const DEFAULT_FACTOR: i16 = -1;

/// Authorizes a change of a stream, runs it, and writes its line in the audit log.
pub(crate) async fn audited<T>(
    client: Client<'_>,
    action: &'static str,
    name: &str,
    change: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    let (devices, login) = (&client.front.devices, client.login);
    let mut trail = client.audit_trail(Kind::Hub, action, name);
    let is_covered = login.covers(&devices.settings(), name);
    let principal = if is_covered { Ok(login.principal.clone()) } else { Err(LoginError::Forbidden) };
    trail.decide(principal, Action::WriteStreams, Resource::Stream(name)).await.map_err(
        |denied| match denied {
            Denied::Login(_) => login.refusal(Action::WriteStreams),
            Denied::Unaudited(error) => Refusal::new(ErrorCode::UNKNOWN_SERVER_ERROR, error.to_string()),
        },
    )?;
    let result = change.await;
    let outcome = match &result {
        Ok(_) => Outcome::Done,
        Err(refusal) if refusal.code == ErrorCode::REQUEST_TIMED_OUT => Outcome::Unknown,
        Err(_) => Outcome::Failed,
    };
    trail.finish(devices.now_ms(), outcome).await;
    result
}

/// Authorizes a request that only validates a change.
pub(crate) fn authorize(client: Client<'_>, name: &str) -> Result<(), Refusal> {
    let is_allowed = client.login.may(&client.front.devices.settings(), Action::WriteStreams, name);
    if is_allowed { Ok(()) } else { Err(client.login.refusal(Action::WriteStreams)) }
}

impl From<ChangeError> for Refusal {
    fn from(error: ChangeError) -> Refusal {
        let code = match &error {
            ChangeError::Stream(StreamError::InvalidName(_)) => ErrorCode::INVALID_TOPIC_EXCEPTION,
            ChangeError::Stream(StreamError::InvalidPartitions(_)) => ErrorCode::INVALID_PARTITIONS,
            ChangeError::Stream(StreamError::InvalidRetention(_) | StreamError::InvalidConfig(_)) => {
                ErrorCode::INVALID_CONFIG
            }
            ChangeError::Stream(StreamError::Exists(_)) => ErrorCode::TOPIC_ALREADY_EXISTS,
            ChangeError::Stream(StreamError::NotFound(_)) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
            ChangeError::Hub(error) if !error.is_definite() => ErrorCode::REQUEST_TIMED_OUT,
            // Admin clients retry after this code.
            ChangeError::Hub(error) if error.is_retryable() => ErrorCode::NOT_CONTROLLER,
            _ => ErrorCode::POLICY_VIOLATION,
        };
        Refusal::new(code, error.to_string())
    }
}

/// The error code and the message of a result. An error is logged.
pub(crate) fn reported(
    client: Client<'_>,
    api: ApiKey,
    topic: &str,
    result: Result<(), Refusal>,
) -> (ErrorCode, Option<String>) {
    match result {
        Ok(()) => (ErrorCode::NONE, None),
        Err(refusal) => {
            refusal.report(client.address(), api, topic);
            (refusal.code, Some(refusal.message))
        }
    }
}

pub(crate) async fn create_topics(client: Client<'_>, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let deadline =
        Instant::now() + Duration::from_millis(request.timeout_ms.max(0) as u64 / 2).min(READY_WAIT_MAX);
    let defaults = HubDefaults::of(client);
    let mut created = Vec::new();
    let mut topics: Vec<CreatableTopicResult> = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let result = if request.validate_only {
            // Each validation copies the catalog, and a request can have many of them.
            yield_now().await;
            validate(client, &topic)
        } else {
            create(client, &topic).await.map(|(stream, definition)| {
                created.push(stream);
                definition
            })
        };
        let mut response = CreatableTopicResult::default();
        let result = result.map(|definition| {
            // Only a validation can name more topics than a hub can have.
            if topics.len() < HUB_PARTITIONS_MAX as usize {
                response = definition.result(defaults);
            }
        });
        let (error_code, error_message) = reported(client, ApiKey::CreateTopics, &topic.name, result);
        topics.push(CreatableTopicResult { name: topic.name, error_code, error_message, ..response });
    }
    wait_for_leaders(client, &created, deadline).await;
    CreateTopicsResponse { topics, ..CreateTopicsResponse::default() }
}

/// Creates the missing topics of a Metadata request, if the setting `kafka` and the client's policy allow that.
pub(crate) async fn create_missing(client: Client<'_>, names: &[String]) {
    if !client.front.devices.settings().get(&KAFKA).auto_create_topics {
        return;
    }
    let mut created = Vec::new();
    for name in names {
        if client.front.topics.find(name).is_some() {
            continue;
        }
        yield_now().await;
        let topic = CreatableTopic { name: name.clone(), ..CreatableTopic::default() };
        // Clients ask again and again, so a creation that can't succeed must not reach the audit log.
        let result = match validate(client, &topic) {
            Ok(_) => create(client, &topic).await,
            Err(refusal) => Err(refusal),
        };
        match result {
            Ok((stream, _)) => created.push(stream),
            Err(refusal) if refusal.code == ErrorCode::TOPIC_ALREADY_EXISTS => {}
            Err(refusal) => refusal.report(client.address(), ApiKey::CreateTopics, name),
        }
    }
    if !created.is_empty() {
        client.front.topics.refresh().await;
    }
    wait_for_leaders(client, &created, Instant::now() + AUTOMATIC_WAIT_MAX).await;
}

/// Clients retry while a topic has no leaders, so the response doesn't depend on the result.
async fn wait_for_leaders(client: Client<'_>, streams: &[NamedStream], deadline: Instant) {
    for stream in streams {
        let limit = deadline.saturating_duration_since(Instant::now());
        named_streams::wait_until_ready(client.front.cluster.as_ref(), stream, limit).await;
    }
}

fn validate(client: Client<'_>, topic: &CreatableTopic) -> Result<Definition, Refusal> {
    authorize(client, &topic.name)?;
    let definition = Definition::of(client, topic)?;
    let cluster = client.front.cluster.as_ref();
    named_streams::check_new(cluster, &topic.name, definition.partitions, definition.retention)?;
    Ok(definition)
}

async fn create(client: Client<'_>, topic: &CreatableTopic) -> Result<(NamedStream, Definition), Refusal> {
    let create = async {
        let definition = Definition::of(client, topic)?;
        let Definition { partitions, retention, configs } = &definition;
        let cluster = client.front.cluster.as_ref();
        let stream =
            named_streams::create_configured(cluster, &topic.name, *partitions, *retention, configs).await?;
        Ok::<_, Refusal>((stream, definition))
    };
    audited(client, "create stream", &topic.name, create).await
}

/// A new topic. It gets the hub's replication factor, which is at least the requested factor.
struct Definition {
    partitions: u32,
    retention: StreamRetention,
    configs: StreamConfigs,
}

impl Definition {
    fn of(client: Client<'_>, topic: &CreatableTopic) -> Result<Definition, Refusal> {
        if client.front.topics.find(&topic.name).is_some() {
            return Err(Refusal::new(
                ErrorCode::TOPIC_ALREADY_EXISTS,
                "a topic with this name exists already",
            ));
        }
        if !topic.assignments.is_empty() {
            let message = "the hub places the replicas itself; give a number of partitions instead";
            return Err(Refusal::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, message));
        }
        let defaults = HubDefaults::of(client);
        let (factor, replicas) = (topic.replication_factor, defaults.replicas);
        if factor != DEFAULT_FACTOR && !(1..=replicas).contains(&factor) {
            let message = format!(
                "the replication factor {factor} can't be reached, because the hub's is {replicas}; ask for {replicas}, or for -1"
            );
            return Err(Refusal::new(ErrorCode::INVALID_REPLICATION_FACTOR, message));
        }
        let partitions = match topic.num_partitions {
            DEFAULT_COUNT => client.front.devices.settings().get(&KAFKA).default_partitions,
            count => count.max(0) as u32,
        };
        let (retention, configs) = configs::of_new_topic(&topic.configs).map_err(ChangeError::Stream)?;
        defaults.check_in_sync(None, &configs).map_err(ChangeError::Stream)?;
        Ok(Definition { partitions, retention, configs })
    }

    /// The fields of a response that describe the topic.
    fn result(&self, defaults: HubDefaults) -> CreatableTopicResult {
        let described = configs::of_stream(self.retention, &self.configs, defaults);
        let described = described.into_iter().map(|config| CreatedTopicConfig {
            name: config.name,
            value: config.value,
            config_source: config.config_source,
            ..CreatedTopicConfig::default()
        });
        CreatableTopicResult {
            num_partitions: self.partitions as i32,
            replication_factor: defaults.replicas,
            configs: Some(described.collect()),
            ..CreatableTopicResult::default()
        }
    }
}

pub(crate) async fn delete_topics(client: Client<'_>, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let mut responses = Vec::with_capacity(request.topic_names.len());
    for name in request.topic_names {
        let delete = async {
            require_named(client, &name)?;
            named_streams::delete(client.front.cluster.as_ref(), &name).await.map(drop).map_err(Refusal::from)
        };
        let result = audited(client, "delete stream", &name, delete).await;
        let (error_code, error_message) = reported(client, ApiKey::DeleteTopics, &name, result);
        responses.push(DeletableTopicResult { name, error_code, error_message });
    }
    DeleteTopicsResponse { responses, ..DeleteTopicsResponse::default() }
}

/// Refuses to change a topic that exists and is not a named stream.
pub(crate) fn require_named(client: Client<'_>, name: &str) -> Result<(), Refusal> {
    let is_named = client.front.devices.settings().streams().get(name).is_some();
    if is_named || client.front.topics.find(name).is_none() {
        return Ok(());
    }
    let message = "only named streams can be changed or deleted; `fleetline cluster retention` sets this topic's retention";
    Err(Refusal::new(ErrorCode::POLICY_VIOLATION, message))
}

pub(crate) fn create_partitions(
    client: Client<'_>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let message = "the number of partitions is fixed when a stream is created; create another stream";
    let results = request.topics.into_iter().map(|topic| {
        let refusal = Refusal::new(ErrorCode::POLICY_VIOLATION, message);
        let (error_code, error_message) =
            reported(client, ApiKey::CreatePartitions, &topic.name, Err(refusal));
        CreatePartitionsResult { name: topic.name, error_code, error_message }
    });
    CreatePartitionsResponse { results: results.collect(), ..CreatePartitionsResponse::default() }
}

/// Answers DescribeAcls like a broker without an authorizer. MirrorMaker then stops copying ACLs.
pub(crate) fn no_acls() -> DescribeAclsResponse {
    DescribeAclsResponse {
        error_code: ErrorCode::SECURITY_DISABLED,
        error_message: Some("Fleetline has no ACLs; the hub's policies control access".to_owned()),
        ..DescribeAclsResponse::default()
    }
}
