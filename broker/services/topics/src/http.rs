//! The REST API of the MQTT broker: clients, sessions, retained messages and topic rules.
//!
//! The list of clients is complete. Other lists have at most 1,000 rows. The sessions continue with `from`, a client ID, and the
//! retained messages with `continuation`. No response here contains a password or its hash.

mod client_names;
pub(crate) mod sessions;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::{Query, Route};
use fleetline_acl::{CLIENT_BYTES_MAX, LEVEL_HEADER, NAME_BYTES_MAX};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply::{self, JSON, empty};
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_hub::memory_pool::{Purpose, Reservation};
use fleetline_hub::stream::HubError;
use fleetline_iothub::model::{IfMatch, parse_if_match};
use fleetline_mqtt::{split_shared, validate_topic_filter};
use fleetline_settings::hub_file::{self, messaging::MQTT_CLIENTS};
use fleetline_topics::message::{LONG_TOPIC_BYTES_MAX, Outgoing};
use fleetline_topics::rules::default_levels;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{Response, StatusCode, header};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};

use self::client_names::ClientNames;
use crate::broker::Broker;
use crate::clients::{Change, Changed, Client, Precondition};
use crate::delivery::slow_subscribers::SlowClient;
use crate::error::TopicsError;
use crate::http_subscribe::listen;
use crate::service::Topics;

/// Rows of a list.
const ROWS_MAX: usize = 1000;
/// The approximate memory for building a page of retained messages, or a piece of another list.
const LIST_BYTES: usize = 4 << 20;
/// How long a list waits for that memory.
const LIST_WAIT: Duration = Duration::from_secs(20);

impl RestApi for Topics {
    const KIND: &'static str = "topics";
    const PREFIX: &'static str = "/hub/mqtt/";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(Route::new("GET /hub/mqtt/clients", Action::ReadMqtt, "List MQTT clients"), |topics, _| {
            Box::pin(topics.list_clients())
        }),
        Endpoint(
            Route::new(
                "GET /hub/mqtt/clients/{*name}",
                Action::ReadMqtt,
                "Get a client's permissions and last refusal",
            ),
            |topics, request| Box::pin(topics.get_client(request)),
        ),
        Endpoint(
            Route::new("PUT /hub/mqtt/clients/{*name}", Action::WriteMqtt, "Create or replace a client")
                .audited(Kind::Hub, "change mqtt client"),
            |topics, request| Box::pin(topics.write_client(request, Change::put)),
        ),
        Endpoint(
            Route::new(
                "PATCH /hub/mqtt/clients/{*name}",
                Action::WriteMqtt,
                "Change some fields of a client",
            )
            .audited(Kind::Hub, "change mqtt client"),
            |topics, request| Box::pin(topics.write_client(request, Change::patch)),
        ),
        Endpoint(
            Route::new(
                "DELETE /hub/mqtt/clients/{*name}",
                Action::WriteMqtt,
                "Delete a client with its connections and sessions",
            )
            .audited(Kind::Hub, "delete mqtt client"),
            |topics, request| Box::pin(topics.remove_client(request)),
        ),
        Endpoint(
            Route::new("GET /hub/mqtt/sessions", Action::ReadMqtt, "List sessions and their subscriptions"),
            |topics, request| Box::pin(topics.list_sessions(request)),
        ),
        Endpoint(
            Route::new(
                "DELETE /hub/mqtt/sessions/{client}",
                Action::WriteMqtt,
                "Close a connection and delete its session",
            )
            .audited(Kind::Hub, "delete mqtt session"),
            |topics, request| Box::pin(topics.end_session(request, true)),
        ),
        Endpoint(
            Route::new(
                "POST /hub/mqtt/sessions/{client}/disconnect",
                Action::WriteMqtt,
                "Close a connection",
            )
            .audited(Kind::Hub, "disconnect mqtt client"),
            |topics, request| Box::pin(topics.end_session(request, false)),
        ),
        Endpoint(Route::new("GET /hub/mqtt/slow", Action::ReadMqtt, "List slow subscribers"), |topics, _| {
            Box::pin(topics.list_slow())
        }),
        Endpoint(
            Route::new("GET /hub/mqtt/retained", Action::ReadMqtt, "List retained messages"),
            |topics, request| Box::pin(topics.list_retained(request)),
        ),
        Endpoint(
            Route::new("POST /hub/mqtt/publish", Action::PublishMqtt, "Publish a message")
                .audited(Kind::Devices, "publish mqtt message")
                .about("{topic}"),
            |topics, request| Box::pin(topics.publish_body(request)),
        ),
        Endpoint(
            Route::new("PUT /hub/mqtt/publish", Action::PublishMqtt, "The same as POST")
                .audited(Kind::Devices, "publish mqtt message")
                .about("{topic}"),
            |topics, request| Box::pin(topics.publish_body(request)),
        ),
        Endpoint(
            Route::new("GET /hub/mqtt/messages", Action::ListenMqtt, "Receive messages as lines of JSON"),
            |topics, request| Box::pin(topics.stream_messages(request)),
        ),
        Endpoint(Route::new("GET /hub/mqtt/rules", Action::ReadMqtt, "List topic rules"), |topics, _| {
            Box::pin(topics.list_rules())
        }),
        Endpoint(
            Route::new("PUT /hub/mqtt/rules", Action::WriteMqtt, "Set a topic rule")
                .audited(Kind::Hub, "set topic rule")
                .about("{prefix}"),
            |topics, request| Box::pin(topics.write_rule(request, true)),
        ),
        Endpoint(
            Route::new("DELETE /hub/mqtt/rules", Action::WriteMqtt, "Delete a topic rule")
                .audited(Kind::Hub, "delete topic rule")
                .about("{prefix}"),
            |topics, request| Box::pin(topics.write_rule(request, false)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.devices.clone()
    }
}

fn failure(error: &TopicsError) -> RestError {
    let status = match error {
        TopicsError::Hub(_) => StatusCode::SERVICE_UNAVAILABLE,
        TopicsError::Refused(_) | TopicsError::OtherLogin => StatusCode::BAD_REQUEST,
        TopicsError::PreconditionFailed(_) => StatusCode::PRECONDITION_FAILED,
    };
    RestError::new(status, error.to_string())
}

fn is_set(request: &RestRequest, parameter: &str) -> Result<bool, RestError> {
    Ok(request.query.flag(parameter)?.unwrap_or(false))
}

/// The parameter `filter`. A `+` that is a whole level is the wildcard, and any other `+` is a form-encoded space.
fn topic_filter(query: &Query) -> String {
    let (Some(literal), Some(decoded)) = (query.get("filter"), query.form("filter")) else {
        return "#".to_owned();
    };
    let levels = literal.split('/').zip(decoded.split('/'));
    levels
        .map(|(literal, decoded)| if literal == "+" { literal } else { decoded })
        .collect::<Vec<_>>()
        .join("/")
}

fn client_name(request: &RestRequest) -> Result<&str, RestError> {
    let name = request.params.get("name");
    if name.len() > NAME_BYTES_MAX {
        return Err(RestError::invalid(format!("a name has {NAME_BYTES_MAX} bytes at the most")));
    }
    Ok(name)
}

fn precondition(request: &RestRequest) -> Result<Precondition, RestError> {
    let parsed =
        |name| request.headers.get(name).map(|value| parse_if_match(value.to_str().unwrap_or_default()));
    let must_be_absent = match parsed(header::IF_NONE_MATCH) {
        None => false,
        Some(IfMatch::Any) => true,
        Some(IfMatch::Tag(_)) => return Err(RestError::invalid("If-None-Match can only be *")),
    };
    Ok(Precondition { if_match: parsed(header::IF_MATCH), must_be_absent })
}

fn with_etag(mut response: Response<Body>, etag: &str) -> Response<Body> {
    reply::put(&mut response, "etag", &format!("\"{etag}\""));
    response
}

impl Topics {
    async fn list_clients(self: Arc<Self>) -> RestResult {
        let level = self.devices.feature_level();
        let mut response = self.client_names().await?;
        // Without this header, the CLI of release 0.5.0 imports no deny rules and only some password hashes.
        response.headers_mut().insert(LEVEL_HEADER, level.into());
        Ok(response)
    }

    async fn client_names(self: Arc<Self>) -> RestResult {
        let mut names = ClientNames::default();
        let Some(open) = self.opened() else { return Ok(nothing()) };
        let first = names.next_piece(open).await.map_err(|error| failure(&error.into()))?;
        if names.is_complete() {
            return Ok(reply::text(StatusCode::OK, JSON, first));
        }
        let rest = stream::try_unfold((self, names), |(topics, mut names)| async move {
            let Some(open) = topics.opened().filter(|_| !names.is_complete()) else { return Ok(None) };
            let piece = names.next_piece(open).await.map_err(io::Error::other)?;
            Ok::<_, io::Error>(Some((piece, (topics, names))))
        });
        Ok(json_in_pieces(first, rest))
    }

    async fn get_client(self: Arc<Self>, request: RestRequest) -> RestResult {
        let name = client_name(&request)?;
        let open = self.ensure().await.map_err(|error| failure(&error))?;
        let found = open.clients.find_with_etag(name).await.map_err(|error| failure(&error))?;
        let (stored, etag) = found.ok_or_else(|| no_client(name))?;
        let mut client = shown(name, &stored);
        if let Some(refusal) = self.last_refusal(name).await {
            client["lastRefusal"] = refusal;
        }
        Ok(with_etag(json_response(StatusCode::OK, &client), &etag))
    }

    /// The client's connections are closed, unless they only gain permissions. With `wait=false`, the request doesn't wait
    /// for an unresponsive node.
    async fn write_client(
        self: Arc<Self>,
        mut request: RestRequest,
        parse: fn(&[u8]) -> Result<Change, String>,
    ) -> RestResult {
        let body = request.read_body(CLIENT_BYTES_MAX).await.map_err(|error| match error.status {
            StatusCode::UNAUTHORIZED | StatusCode::SERVICE_UNAVAILABLE => error,
            _ => RestError::invalid(error.text),
        })?;
        let change = parse(&body).map_err(RestError::invalid)?;
        let name = client_name(&request)?;
        let waits = request.query.flag("wait")?.unwrap_or(true);
        let precondition = precondition(&request)?;
        let open = self.ensure().await.map_err(|error| failure(&error))?;
        let changed = self.change_client(name, Some(change), precondition, waits).await;
        let Changed { existed, before, now } = changed.map_err(|error| failure(&error))?;
        let client = now.ok_or_else(|| no_client(name))?;
        request.audited_details().set(|| difference(name, before.as_ref(), &client));
        let status = if existed { StatusCode::OK } else { StatusCode::CREATED };
        let response = json_response(status, &shown(name, &client));
        // The change has succeeded. Its response has no ETag if another change has followed already, or the read fails.
        Ok(match open.clients.find_with_etag(name).await {
            Ok(Some((stored, etag))) if stored == client => with_etag(response, &etag),
            _ => response,
        })
    }

    async fn remove_client(self: Arc<Self>, request: RestRequest) -> RestResult {
        let name = client_name(&request)?;
        let precondition = precondition(&request)?;
        self.ensure().await.map_err(|error| failure(&error))?;
        let existed = self.delete_client_if(name, precondition).await.map_err(|error| failure(&error))?;
        if existed { Ok(empty(StatusCode::NO_CONTENT)) } else { Err(no_client(name)) }
    }

    async fn list_retained(self: Arc<Self>, request: RestRequest) -> RestResult {
        let filter = topic_filter(&request.query);
        let memory = match self.opened() {
            Some(open) => Some(reserve_for_list(open).await.map_err(|error| failure(&error.into()))?),
            None => None,
        };
        let rows = self.retained_page(&filter, request.query.form("continuation")).await;
        let text = Value::from(rows.map_err(|error| failure(&error))?).to_string().into_bytes();
        Ok(match memory {
            Some(memory) => reply::text(StatusCode::OK, JSON, memory.account().charge_buffer(text)),
            None => reply::text(StatusCode::OK, JSON, text),
        })
    }

    /// Streams the messages that match `filter`. With `retained=true`, the retained messages come first.
    async fn stream_messages(self: Arc<Self>, request: RestRequest) -> RestResult {
        let filter = topic_filter(&request.query);
        let is_shared = !matches!(split_shared(&filter), Ok(None));
        if is_shared || validate_topic_filter(&filter).is_err() || filter.len() > LONG_TOPIC_BYTES_MAX {
            return Err(RestError::invalid(format!("{filter:?} is no filter of topics")));
        }
        let with_retained = is_set(&request, "retained")?;
        let listening = listen(&self, filter, with_retained, request.still_authorized()).await;
        listening.map_err(|error| failure(&error))
    }

    async fn publish_body(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let bytes_max = self.packet_bytes_max();
        let body = request.read_body(bytes_max).await.map_err(|mut error| {
            if error.status == StatusCode::PAYLOAD_TOO_LARGE {
                error.text = format!("a message has at most {bytes_max} bytes (setting mqtt.maxPacketBytes)");
            }
            error
        })?;
        let topic = request.query.form("topic").unwrap_or_default();
        let retain = is_set(&request, "retain")?;
        let open = self.ensure().await.map_err(|error| failure(&error))?;
        let partition = open.partition_of(topic);
        let message = Outgoing { topic, qos: 1, retain, payload: &body, ..Outgoing::default() };
        if retain
            && !body.is_empty()
            && !open.retained_quota.has_retained_room(partition, topic, message.size(), "HTTPS").await
        {
            let why = "the topic's partition has reached maxRetainedMessages or maxRetainedBytes of the setting mqtt";
            return Err(RestError::new(StatusCode::INSUFFICIENT_STORAGE, why));
        }
        self.publish("", &message).await.map_err(|error| failure(&error))?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    async fn list_slow(self: Arc<Self>) -> RestResult {
        let (all, missing) = self.slow().await;
        let cut = (all.len() >= ROWS_MAX).then(|| format!("it ends after {ROWS_MAX} clients"));
        let rows = all.into_iter().take(ROWS_MAX).map(|(node, slow)| {
            let SlowClient { client, waiting, behind, dropped } = slow;
            json!({ "client": client, "node": node.0, "waiting": waiting, "behind": behind, "dropped": dropped })
        });
        let mut response = json_response(StatusCode::OK, &rows.collect());
        let silent = missing.iter().map(|node| format!("node {} didn't answer", node.0));
        reply::mark_incomplete(&mut response, silent.chain(cut));
        Ok(response)
    }

    /// Sets or deletes the rule for `prefix`, and lists the rules.
    async fn write_rule(self: Arc<Self>, request: RestRequest, sets: bool) -> RestResult {
        let prefix = request.query.form("prefix").unwrap_or_default().to_owned();
        let levels = if sets {
            Some(request.query.number("levels")?.unwrap_or(default_levels(&prefix)))
        } else {
            None
        };
        let ignores_stored = is_set(&request, "ignoreStored")?;
        let change = crate::topic_rules::placement::Change { prefix, levels };
        self.change_rule(change, ignores_stored).await.map_err(|error| failure(&error))?;
        self.list_rules().await
    }

    async fn list_rules(self: Arc<Self>) -> RestResult {
        let Some(open) = self.opened() else { return Ok(nothing()) };
        let view = open.placement.refresh();
        let rows = view.rules.iter().map(|(prefix, levels)| json!({ "prefix": prefix, "levels": levels }));
        Ok(json_response(StatusCode::OK, &rows.collect()))
    }
}

/// Waits for the memory of a list. Lists share the account of queries.
async fn reserve_for_list(broker: &Broker) -> Result<Reservation, HubError> {
    let account = broker.devices.memory_pool().account(Purpose::Queries);
    let memory =
        account.reserve_within(LIST_BYTES, LIST_WAIT, "a request for a list was told to try again").await;
    memory.ok_or_else(|| HubError::Busy {
        reason: "other requests use all memory for lists and queries".to_owned(),
        retry_after_ms: 1000,
    })
}

/// Streams a JSON text. If a piece fails, the response is aborted.
fn json_in_pieces(
    first: Bytes,
    rest: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Response<Body> {
    let frames = stream::iter([Ok::<_, io::Error>(first)]).chain(rest).map_ok(Frame::data);
    let mut response = reply::with_body(StatusCode::OK, StreamBody::new(frames).boxed_unsync());
    reply::put(&mut response, "content-type", JSON);
    response
}

/// An empty list. Listing must not create the broker's partitions.
fn nothing() -> Response<Body> {
    json_response(StatusCode::OK, &json!([]))
}

fn no_client(name: &str) -> RestError {
    RestError::not_found(format!("no MQTT client is called {name}"))
}

/// The changes of a client for the audit log, without its password.
fn difference(name: &str, before: Option<&Client>, now: &Client) -> Vec<String> {
    let section = |client: &Client| json!({ name: client.to_json() });
    let changes =
        hub_file::difference(&MQTT_CLIENTS, &before.map(section).unwrap_or_default(), &section(now));
    let has_new_password = before.is_some_and(|before| before.row.password != now.row.password);
    let password = has_new_password.then(|| "credentials: changed".to_owned());
    changes.iter().flat_map(|change| change.audit_lines(true)).chain(password).collect()
}

fn shown(name: &str, client: &Client) -> Value {
    let mut shown = client.to_json();
    shown["name"] = name.into();
    shown
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::connections::Connections;
    use fleetline_hub::http::mount::PeerInfo;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::partitioning::PARTITIONS_SETTING;

    use super::client_names::PIECE_BYTES;
    use super::*;
    use crate::clients::ClientRow;
    use crate::service::TopicsOptions;

    #[test]
    fn the_audit_log_distinguishes_disabling_from_a_new_password() {
        let change = |row: ClientRow| {
            difference("pump", Some(&Client::default()), &Client { row, ..Client::default() })
        };
        let disabled = ClientRow { disabled: true, ..ClientRow::default() };
        assert_eq!(change(disabled), ["mqtt-clients.pump.disabled: false -> true"]);
        let with_password = ClientRow { password: "hash".to_owned(), ..ClientRow::default() };
        assert_eq!(change(with_password), ["credentials: changed"]);
    }

    /// Python's `requests` writes `True`, and a plus sign for a space.
    #[tokio::test]
    async fn a_publish_accepts_the_usual_spellings_of_its_parameters() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let publish = |query: &str| {
            let request = http::Request::post(format!("/hub/mqtt/publish?{query}"));
            let request = request.body(Bytes::from_static(b"on")).unwrap();
            topics.clone().publish_body(RestRequest::buffered(hub.node(1), PeerInfo::IN_PROCESS, request))
        };
        for query in ["topic=a%2Fliving+room&retain=True", "topic=a/hall&retain=1", "topic=a/cellar&retain=0"]
        {
            assert_eq!(publish(query).await.unwrap().status(), StatusCode::NO_CONTENT, "{query}");
        }
        let error = publish("topic=a/attic&retain=maybe").await.unwrap_err();
        assert!(error.status == StatusCode::BAD_REQUEST && error.text.contains("maybe"), "{error:?}");
        let rows = topics.retained_page("a/+", None).await.unwrap();
        let mut retained: Vec<&str> = rows.iter().filter_map(|row| row["topic"].as_str()).collect();
        retained.sort_unstable();
        assert_eq!(retained, ["a/hall", "a/living room"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_clients_are_listed_in_order_and_in_pieces_that_count_in_the_pool() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 3, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "3".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let broker = topics.opened().unwrap();
        let account = broker.devices.memory_pool().account(Purpose::Queries);
        let mut names: Vec<String> = Vec::new();
        for (count, piece_count) in [(0, 1), (2, 1), (PIECE_BYTES / 200, 2)] {
            for number in names.len()..count {
                let name = format!("\"{number:0200}");
                broker.clients.put(&name, Some(&ClientRow::default())).await.unwrap();
                names.push(name);
            }
            let mut body = topics.clone().list_clients().await.unwrap().into_body();
            let mut text = Vec::new();
            let mut pieces = 0;
            while let Some(frame) = body.frame().await {
                let piece = frame.unwrap().into_data().unwrap();
                assert!(piece.len() < PIECE_BYTES + 256 && account.used() >= piece.len());
                text.extend_from_slice(&piece);
                pieces += 1;
            }
            assert_eq!((pieces, account.used()), (piece_count, 0));
            assert_eq!(serde_json::from_slice::<Vec<String>>(&text).unwrap(), names);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_with_an_outdated_etag_changes_nothing() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let clients = &topics.opened().unwrap().clients;
        let etag = async || clients.find_with_etag("pump").await.unwrap().map(|(_, etag)| etag);
        // Without a filter, the client is deleted.
        let status = async |name: &str, value: &str, filter: Option<&str>| {
            let request = http::Request::put("/").header(name, value).body(Bytes::new()).unwrap();
            let request = RestRequest::buffered(hub.node(1), PeerInfo::IN_PROCESS, request);
            let body = json!({ "byToken": true, "publish": [filter], "subscribe": [] }).to_string();
            let change = filter.map(|_| Change::put(body.as_bytes()).unwrap());
            let changed = topics.change_client("pump", change, precondition(&request).unwrap(), true).await;
            changed.map_or_else(|error| failure(&error).status.as_u16(), |_| 200)
        };
        assert_eq!(status("if-match", "*", Some("a")).await, 412);
        assert_eq!(status("if-none-match", "*", Some("a")).await, 200);
        assert_eq!(status("if-none-match", "*", Some("b")).await, 412);
        let first = etag().await.unwrap();
        assert_eq!(status("if-match", &format!("\"{first}\""), Some("b")).await, 200);
        let second = etag().await.unwrap();
        for filter in [Some("c"), None] {
            assert_eq!(status("if-match", &first, filter).await, 412);
        }
        assert_eq!(etag().await.as_ref(), Some(&second));
        assert_eq!(status("if-match", &second, None).await, 200);
        assert_eq!(status("if-match", &second, Some("b")).await, 412);
        assert_eq!(status("if-none-match", "*", Some("b")).await, 200);
        assert_eq!(status("if-match", &second, Some("c")).await, 412);
    }

    #[test]
    fn a_filter_has_wildcards_and_form_encoded_spaces() {
        for (query, filter) in [
            ("filter=a/+/b", "a/+/b"),
            ("filter=a%2F%2B%2Fliving+room", "a/+/living room"),
            ("filter=+/living%20room/%23", "+/living room/#"),
            ("", "#"),
        ] {
            assert_eq!(topic_filter(&Query::parse(query)), filter, "{query}");
        }
    }

    #[test]
    fn the_manual_has_all_routes() {
        fleetline_hub::manual::check_routes("topics", Topics::ROUTES.iter().map(|endpoint| &endpoint.0));
    }
}
