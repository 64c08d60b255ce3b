//! `$management` of the Event Hubs-compatible endpoint: the properties of the hub and its partitions.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_access::login::LoginError;
use fleetline_amqp::message::{Message, MessageWriter, Properties};
use fleetline_amqp::value::Value;
use fleetline_amqp::{Error, Outcome, Receipt, Writer, condition};
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::stream::HubError;
use fleetline_hub::visible::{Found, Last};
use fleetline_runtime::visible_start::empty_topic_end;
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_types::{Offset, PartitionId};

use super::replies::{Replies, ReplyKind};
use super::shared::Shared;
use super::{Done, Nodes};
use crate::address::number;
use crate::entity::{Entity, learn};
use crate::permissions::MANAGEMENT;
use crate::tokens::covers;
use crate::{AmqpContext, errors, refusal_log};

/// .NET's `DateTime.MinValue`, which means "none".
const NO_TIME: i64 = -62_135_596_800_000;

/// A parsed management request that owns its data.
#[derive(Clone, PartialEq, Eq)]
struct Request {
    /// The message id as it was written.
    id: Vec<u8>,
    reply_to: Option<String>,
    operation: String,
    kind: String,
    /// The event hub's name.
    name: String,
    partition: Option<String>,
    /// The request's own token. Some clients put no token at `$cbs` first.
    token: Option<String>,
}

fleetline_types::debug_without_secrets!(Request { id, reply_to, operation, kind, name, partition });

impl Request {
    fn of(message: &Message<'_>) -> Request {
        let text = |name: &str| {
            let value = message.application_properties.get(name);
            value.and_then(|value| value.as_text()).unwrap_or_default().to_owned()
        };
        let partition = message.application_properties.get("partition").and_then(|value| match value {
            Value::String(text) | Value::Symbol(text) => Some(text.to_owned()),
            value => value.as_i64().map(|number| number.to_string()),
        });
        let properties = message.properties().unwrap_or_default();
        let mut id = Vec::new();
        Writer::new(&mut id).value(&properties.message_id);
        Request {
            id,
            reply_to: properties.reply_to.map(str::to_owned),
            operation: text("operation"),
            kind: text("type"),
            name: text("name"),
            partition,
            token: Some(text("security_token")).filter(|token| !token.is_empty()),
        }
    }
}

/// The response to a request, and where to send it.
pub(crate) struct Response {
    receipt: Receipt,
    reply_to: Option<String>,
    message: Vec<u8>,
}

/// Authorizes a request, and starts to answer it.
pub(crate) fn on_request(
    shared: &mut Shared,
    nodes: &mut Nodes,
    replies: &mut Replies,
    receipt: Receipt,
    payload: &[u8],
) {
    let Some(message) = shared.parse_or_reject(receipt, payload) else { return };
    let (link, request) = (receipt.link, Request::of(&message));
    let Some(settings) = shared.hub().held_settings() else {
        // Event Hubs clients retry after this condition.
        let busy = Error::new(condition::SERVER_BUSY, errors::UNCONFIRMED);
        let response = refused(&request, &busy);
        shared.engine.settle(receipt, &Outcome::Accepted);
        return replies.respond(
            shared,
            nodes,
            link,
            ReplyKind::Management,
            request.reply_to.as_deref(),
            response,
        );
    };
    if let Err(error) = authorize(shared, &settings, &request) {
        refusal_log::refused(shared.peer.address, "management request", &error);
        let response = refused(&request, &errors::of_login(&error));
        shared.engine.settle(receipt, &Outcome::Accepted);
        replies.respond(shared, nodes, link, ReplyKind::Management, request.reply_to.as_deref(), response);
        return shared.on_login_refused();
    }
    shared.on_authenticated();
    let context = shared.context.clone();
    let reply_to = request.reply_to.clone();
    let client = shared.peer.address;
    shared.requests.begin(link);
    shared.requests.cancellable.push(Box::pin(async move {
        let message = answer(context, client, request).await;
        Done::ManagementResponse { link: receipt.link, response: Response { receipt, reply_to, message } }
    }));
}

/// Queues a response, and settles its request.
pub(crate) fn on_response(shared: &mut Shared, nodes: &mut Nodes, replies: &mut Replies, response: Response) {
    let Response { receipt, reply_to, message } = response;
    replies.respond(shared, nodes, receipt.link, ReplyKind::Management, reply_to.as_deref(), message);
    shared.engine.settle(receipt, &Outcome::Accepted);
}

/// Authorizes a request by its own token or a token of the connection. A send-only token may query the partitions
/// too. SDKs put the host name that they were given into their tokens, so any name of the hub is accepted.
fn authorize(shared: &Shared, settings: &Confirmed, request: &Request) -> Result<(), LoginError> {
    let now_secs = shared.now_secs();
    let mut refusal = LoginError::Missing;
    // An unknown name is authorized as a named stream, so that a policy for streams learns that it doesn't exist.
    let is_of_hub = shared.context.is_built_in(&request.name)
        || settings.get(&TOPIC_STREAMS).contains_key(&request.name.to_ascii_lowercase());
    let needed = MANAGEMENT.on_stream((!is_of_hub).then_some(request.name.as_str()));
    let is_stream = !is_of_hub && settings.streams().get(&request.name).is_some();
    let mut names = if is_stream { Vec::new() } else { shared.context.names() };
    // A token for another name counts only for that name. If no such event hub exists, the response says so.
    names.push(request.name.clone());
    for name in &names {
        let path = format!("{name}/$management");
        let put = shared.tokens.service(settings, now_secs, &path, needed).map(drop);
        let checked = match &request.token {
            Some(own) if put.is_err() => covers(settings, now_secs, own, &path, needed),
            _ => put,
        };
        match checked {
            Ok(()) => return Ok(()),
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

/// Writes the sections of a response before its body.
pub(crate) fn response_head<'b>(
    out: &'b mut Vec<u8>,
    id: &[u8],
    status: i32,
    description: &str,
    condition: Option<&str>,
) -> MessageWriter<'b> {
    let mut raw = id;
    let correlation_id = Value::read(&mut raw).unwrap_or(Value::Null);
    let mut writer = MessageWriter::new(out);
    writer.properties(&Properties { correlation_id, ..Properties::default() }).application_properties(|w| {
        w.string("status-code");
        w.int(status);
        w.string("status-description");
        w.string(description);
        // The older clients look for these names.
        w.string("statusCode");
        w.int(status);
        w.string("statusDescription");
        w.string(description);
        if let Some(condition) = condition {
            w.string("error-condition");
            w.symbol(condition);
        }
    });
    writer
}

fn failed(request: &Request, status: i32, condition: &str, text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    response_head(&mut out, &request.id, status, text, Some(condition)).value(|w| w.null());
    out
}

/// The response to a refused request.
fn refused(request: &Request, error: &Error) -> Vec<u8> {
    let status = match error.condition.as_ref() {
        condition::UNAUTHORIZED_ACCESS => 401,
        condition::NOT_FOUND => 404,
        condition::SERVER_BUSY => 503,
        _ => 400,
    };
    failed(request, status, &error.condition, &error.description)
}

/// Answers a request.
async fn answer(context: Arc<AmqpContext>, client: SocketAddr, request: Request) -> Vec<u8> {
    if !request.operation.eq_ignore_ascii_case("READ") {
        return failed(&request, 501, "amqp:not-implemented", "only the operation READ is supported");
    }
    learn(&context, &request.name).await;
    let entity = match Entity::to_read(&context, &request.name) {
        Ok(entity) => entity,
        Err(error) => {
            refusal_log::refused(client, "management request", &error);
            return refused(&request, &error);
        }
    };
    match request.kind.to_ascii_lowercase().as_str() {
        "com.microsoft:eventhub" => hub(&context, &request, entity.partitions),
        "com.microsoft:partition" => partition(&context, &request, &entity).await,
        _ => {
            failed(&request, 400, "com.microsoft:argument-error", "type must be an event hub or a partition")
        }
    }
}

fn hub(context: &AmqpContext, request: &Request, count: u32) -> Vec<u8> {
    let ids: Vec<String> = (0..count).map(|partition| partition.to_string()).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let mut out = Vec::new();
    response_head(&mut out, &request.id, 200, "OK", None).value(|w| {
        w.map(|w| {
            w.string("name");
            w.string(&request.name);
            w.string("type");
            w.string("com.microsoft:eventhub");
            w.string("created_at");
            w.timestamp(context.identity.created_ms as i64);
            w.string("partition_count");
            w.int(count as i32);
            w.string("partition_ids");
            w.strings(&ids);
            w.string("georeplication_factor");
            w.int(1);
        });
    });
    out
}

async fn partition(context: &AmqpContext, request: &Request, entity: &Entity) -> Vec<u8> {
    let partition = request.partition.as_deref().and_then(number).unwrap_or(u32::MAX);
    let found = match entity.partition(partition) {
        Ok(id) => find_last(context, id, entity.topics.as_ref()).await,
        Err(error) => return refused(request, &error),
    };
    let (start, last) = match found {
        Ok(found) => found,
        Err(error @ HubError::NotFound(_)) => {
            return failed(request, 404, "amqp:not-found", &error.to_string());
        }
        Err(error) => return failed(request, 503, "com.microsoft:server-busy", &error.to_string()),
    };
    let mut out = Vec::new();
    response_head(&mut out, &request.id, 200, "OK", None)
        .value(|w| partition_map(w, request, partition, start, last));
    out
}

/// The partition's start, and the last record that receivers have been shown. That record may be deleted.
async fn find_last(
    context: &AmqpContext,
    partition: PartitionId,
    event_hub: Option<&Arc<str>>,
) -> Result<Found, HubError> {
    let (start, last) = context.ends.find(&context.hub, partition, event_hub).await?;
    if last.is_some() || start.0 == 0 {
        return Ok((start, last));
    }
    let deleted_end =
        empty_topic_end(&*context.gateway.hub, partition, event_hub.map(|name| &**name), start).await?;
    // The time of a deleted record is unknown. A partition without a time has never had a record.
    let enqueued_ms = context.hub.partition_info(partition).await?.last_enqueued.0;
    let offset = deleted_end.0.checked_sub(1).filter(|_| enqueued_ms > 0);
    Ok((start, offset.map(|offset| Last { offset, enqueued_ms })))
}

/// Writes a partition's properties as receivers see them.
fn partition_map(w: &mut Writer<'_>, request: &Request, partition: u32, start: Offset, last: Option<Last>) {
    // These are Azure's values for a partition that never had an event.
    let (number, enqueued_ms) =
        last.map_or((-1, NO_TIME), |last| (last.offset as i64, last.enqueued_ms as i64));
    // If retention has deleted hidden records, the partition can start after the end that receivers see.
    let begin = last.map_or(-1, |last| start.0.min(last.offset + 1) as i64);
    w.map(|w| {
        w.string("name");
        w.string(&request.name);
        w.string("type");
        w.string("com.microsoft:partition");
        w.string("partition");
        w.string(&partition.to_string());
        w.string("begin_sequence_number");
        w.long(begin);
        w.string("last_enqueued_sequence_number");
        w.long(number);
        // Sequence numbers never restart. The Rust client refuses a response without these fields.
        for epoch in ["begin_sequence_number_epoch", "last_enqueued_sequence_number_epoch"] {
            w.string(epoch);
            w.long(-1);
        }
        w.string("last_enqueued_offset");
        w.string(&number.to_string());
        w.string("last_enqueued_time_utc");
        w.timestamp(enqueued_ms);
        w.string("is_partition_empty");
        w.bool(last.is_none_or(|last| last.offset < start.0));
    });
}
