//! The REST API that creates, lists, shows, changes and deletes named streams.
//!
//! Not here: the rules for streams (`fleetline_hub::named_streams`), and sending or reading their records.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::audit::Kind;
use fleetline_access::route::{Route, Scope};
use fleetline_access::{Action, Resource};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_hub::named_streams::{
    self, ChangeError, Compaction, NamedStream, STREAM_PARTITIONS_DEFAULT, StreamConfigs, StreamError,
    StreamRetention,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::json_text;
use fleetline_runtime::discards::{Consent, DiscardCheck};
use fleetline_runtime::service::Service;
use fleetline_settings::definitions::retention::RETENTION;
use fleetline_settings::text_values;
use fleetline_settings::unknown_fields::from_json;
use fleetline_types::PartitionId;
use fleetline_types::utc::format_time;
use futures::future::join_all;
use http::{StatusCode, header};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::time::timeout;

const BODY_BYTES_MAX: usize = 16 << 10;
/// How long the response to a creation waits for the leaders of the stream's partitions.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a partition's leader may take to report its offsets.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(5);

/// The service that answers these requests.
pub struct StreamsApi {
    cluster: Arc<dyn Cluster>,
    discards: DiscardCheck,
}

/// The body of a `PUT` or `PATCH`. A retention of `null` means the hub's retention.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct StreamFields {
    partitions: Option<u32>,
    #[serde(deserialize_with = "retention_ms")]
    retention_ms: Option<Option<u64>>,
    #[serde(deserialize_with = "retention_bytes")]
    retention_bytes: Option<Option<u64>>,
    #[serde(deserialize_with = "text_values::boolean")]
    keep_all: Option<bool>,
    #[serde(deserialize_with = "text_values::boolean")]
    compact: Option<bool>,
}

/// Tells a field that is `null` from a field that is missing.
fn retention_ms<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u64>>, D::Error> {
    text_values::milliseconds(deserializer).map(Some)
}

fn retention_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u64>>, D::Error> {
    text_values::bytes(deserializer).map(Some)
}

impl StreamFields {
    async fn read(request: &mut RestRequest) -> Result<StreamFields, RestError> {
        let body = request.read_body(BODY_BYTES_MAX).await?;
        match json_text(&body) {
            [] => Ok(StreamFields::default()),
            text => {
                from_json(text).map_err(|error| RestError::invalid(format!("the stream is invalid: {error}")))
            }
        }
    }

    fn applied_to(self, retention: StreamRetention) -> StreamRetention {
        StreamRetention {
            time_ms: self.retention_ms.unwrap_or(retention.time_ms),
            bytes: self.retention_bytes.unwrap_or(retention.bytes),
            keep_all: self.keep_all.unwrap_or(retention.keep_all),
        }
    }
}

fn rest_error(error: ChangeError) -> RestError {
    let status = match error {
        ChangeError::Hub(error) => return error.into(),
        ChangeError::Stream(StreamError::NotFound(_)) => StatusCode::NOT_FOUND,
        ChangeError::Stream(StreamError::Exists(_) | StreamError::Limit(_)) => StatusCode::CONFLICT,
        ChangeError::Stream(_) => StatusCode::BAD_REQUEST,
    };
    RestError::new(status, error.to_string())
}

/// A stream has no ETag, so a request that demands a certain ETag must change nothing.
fn refuse_etag(request: &RestRequest) -> Result<(), RestError> {
    if request.headers.get(header::IF_MATCH).is_some_and(|tag| tag != "*") {
        return Err(RestError::coded(
            ErrorCode::PreconditionFailed,
            "a stream has no ETag: leave out If-Match",
        ));
    }
    Ok(())
}

impl StreamsApi {
    /// The service of a node.
    pub fn new(cluster: Arc<dyn Cluster>, discards: DiscardCheck) -> Arc<StreamsApi> {
        Arc::new(StreamsApi { cluster, discards })
    }

    fn describe<'a>(&self, streams: impl IntoIterator<Item = &'a NamedStream>) -> Vec<Value> {
        let (hub_ms, hub_bytes) = self.cluster.hub().metadata().retention.unzip();
        let (catalog, level) = (self.cluster.hub().streams(), self.cluster.devices().feature_level());
        let describe = |stream: &NamedStream| {
            let StreamRetention { time_ms, bytes, keep_all } = stream.retention;
            json!({
                "name": stream.name,
                "number": stream.number,
                "partitions": stream.partitions,
                "retentionMs": time_ms,
                "retentionBytes": bytes,
                "keepAll": keep_all,
                "compact": catalog.compaction_of(stream.number).is_some(),
                "effectiveRetentionMs": time_ms.or(hub_ms).filter(|_| !keep_all),
                "effectiveRetentionBytes": bytes.or(hub_bytes),
                "refusesWhenFull": stream.retention.refuses_when_full(level),
            })
        };
        streams.into_iter().map(describe).collect()
    }

    fn describe_one(&self, stream: &NamedStream) -> Value {
        self.describe([stream]).pop().unwrap_or_default()
    }

    /// Another node may have just changed the catalog. Without a control group, this node's view is the best there is.
    async fn catch_up(&self) {
        drop(timeout(PARTITION_TIMEOUT, self.cluster.latest_settings()).await);
    }

    async fn list(self: Arc<Self>, request: RestRequest) -> RestResult {
        self.catch_up().await;
        let catalog = self.cluster.hub().streams();
        let mut streams: Vec<&NamedStream> = catalog.iter().collect();
        streams.retain(|stream| request.principal.may(Action::ReadStreams, Resource::Stream(&stream.name)));
        streams.sort_by_key(|stream| stream.name.to_ascii_lowercase());
        Ok(json_response(StatusCode::OK, &Value::Array(self.describe(streams))))
    }

    async fn existing(&self, name: &str) -> Result<NamedStream, RestError> {
        self.catch_up().await;
        let found = self.cluster.hub().streams().get(name).cloned();
        found.ok_or_else(|| rest_error(StreamError::not_found(name).into()))
    }

    async fn show(self: Arc<Self>, request: RestRequest) -> RestResult {
        let stream = self.existing(request.params.get("stream")).await?;
        let partitions =
            join_all(stream.partition_ids().map(|partition| self.partition_details(partition))).await;
        let mut shown = self.describe_one(&stream);
        shown["partitionDetails"] = partitions.into();
        Ok(json_response(StatusCode::OK, &shown))
    }

    async fn partition_details(&self, partition: PartitionId) -> Value {
        let hub = self.cluster.hub();
        let failed = |error: String| json!({ "index": partition.index(), "id": partition.0, "error": error });
        match timeout(PARTITION_TIMEOUT, hub.partition_info(partition)).await {
            Ok(Ok(info)) => json!({
                "index": partition.index(),
                "id": partition.0,
                "leader": info.leader.map(|node| node.0),
                "firstOffset": info.start.0,
                "nextOffset": info.high_watermark.0,
                "bytes": info.bytes,
                "lastEnqueuedTime": (info.last_enqueued.0 > 0).then(|| format_time(info.last_enqueued.0)),
            }),
            Ok(Err(error)) => failed(error.to_string()),
            Err(_) => failed("no leader has answered".to_owned()),
        }
    }

    /// Creates a stream, or replaces the retention of an existing stream.
    async fn put(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        refuse_etag(&request)?;
        let fields = StreamFields::read(&mut request).await?;
        let name = request.params.get("stream");
        let may_exist = !request.headers.contains_key(header::IF_NONE_MATCH);
        let partitions = fields.partitions.unwrap_or(STREAM_PARTITIONS_DEFAULT);
        let retention = fields.applied_to(StreamRetention::default());
        let is_compacted = fields.compact.unwrap_or(false);
        let mut configs = StreamConfigs::new();
        Compaction::set(&mut configs, is_compacted);
        match named_streams::create_configured(&*self.cluster, name, partitions, retention, &configs).await {
            Ok(stream) => {
                named_streams::wait_until_ready(&*self.cluster, &stream, READY_TIMEOUT).await;
                Ok(json_response(StatusCode::CREATED, &self.describe_one(&stream)))
            }
            Err(ChangeError::Stream(StreamError::Exists(_))) if may_exist => {
                self.change(&request, StreamFields { compact: Some(is_compacted), ..fields }, move |_| {
                    retention
                })
                .await
            }
            Err(error) => Err(rest_error(error)),
        }
    }

    async fn patch(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        refuse_etag(&request)?;
        let fields = StreamFields::read(&mut request).await?;
        self.change(&request, fields, move |old| fields.applied_to(old)).await
    }

    async fn change(
        &self,
        request: &RestRequest,
        StreamFields { partitions, compact, .. }: StreamFields,
        edit: impl Fn(StreamRetention) -> StreamRetention + Send + Sync,
    ) -> RestResult {
        let name = request.params.get("stream");
        let stream = self.existing(name).await?;
        if partitions.is_some_and(|wanted| wanted != stream.partitions) {
            let text = format!(
                "the stream {name:?} has {} partitions, and that number can't be changed",
                stream.partitions
            );
            return Err(RestError::new(StatusCode::CONFLICT, text));
        }
        let (wanted, settings) = (edit(stream.retention), self.cluster.devices().settings());
        wanted.check().map_err(|error| rest_error(error.into()))?;
        let discards =
            self.discards.of_stream_change(&stream, wanted, compact == Some(true), settings.get(&RETENTION));
        Consent::of(&request.headers).check(discards).await?;
        let edit = |retention: &mut StreamRetention, configs: &mut StreamConfigs| {
            *retention = edit(*retention);
            if let Some(compact) = compact {
                Compaction::set(configs, compact);
            }
            Ok(())
        };
        let stream = named_streams::configure(&*self.cluster, name, edit).await.map_err(rest_error)?;
        Ok(json_response(StatusCode::OK, &self.describe_one(&stream)))
    }

    async fn delete(self: Arc<Self>, request: RestRequest) -> RestResult {
        refuse_etag(&request)?;
        let stream = self.existing(request.params.get("stream")).await?;
        Consent::of(&request.headers).check(self.discards.of_stream_deletion(&stream)).await?;
        named_streams::delete(&*self.cluster, &stream.name).await.map_err(rest_error)?;
        Ok(reply::empty(StatusCode::NO_CONTENT))
    }
}

impl RestApi for StreamsApi {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/streams";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /hub/streams", Action::ReadStreams, "List the named streams")
                .scope(Scope::AnyStream),
            |api, request| Box::pin(api.list(request)),
        ),
        Endpoint(
            Route::new(
                "GET /hub/streams/{stream}",
                Action::ReadStreams,
                "Get a named stream and its offsets",
            )
            .scope(Scope::Stream),
            |api, request| Box::pin(api.show(request)),
        ),
        Endpoint(
            Route::new("PUT /hub/streams/{stream}", Action::WriteStreams, "Create a named stream")
                .audited(Kind::Hub, "create stream"),
            |api, request| Box::pin(api.put(request)),
        ),
        Endpoint(
            Route::new(
                "PATCH /hub/streams/{stream}",
                Action::WriteStreams,
                "Change a named stream's retention",
            )
            .audited(Kind::Hub, "change stream"),
            |api, request| Box::pin(api.patch(request)),
        ),
        Endpoint(
            Route::new("DELETE /hub/streams/{stream}", Action::WriteStreams, "Delete a named stream")
                .audited(Kind::Hub, "delete stream"),
            |api, request| Box::pin(api.delete(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

impl Service for StreamsApi {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}
