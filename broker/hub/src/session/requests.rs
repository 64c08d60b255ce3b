//! Sends a session's requests to the leader of the device's partition, and interprets the answers.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use fleetline_devices::{
    Ask, DesiredChange, DeviceAnswer, DeviceCommand, ErrorReply, Op, PatchReported, Request, Settle,
    SettleCommand, Subscribe, TwinRow,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::json_text;
use fleetline_iothub::time::format_time;
use fleetline_iothub::topics::error_body;
use fleetline_twins::Section;
use fleetline_types::PartitionId;
use serde_json::Value;

use super::{Done, End, TwinAnswer, Work, deliveries, with_version_last};
use crate::devices::connections::Link;
use crate::devices::hub::{AskError, DeviceHub, answered};
use crate::retry::Retry;

/// The delays between retries.
const RETRY: Retry = Retry::backoff(Duration::from_millis(50), Duration::from_secs(1));

/// Performs one request for the session of `link`.
///
/// # Errors
/// The session can't continue.
pub async fn perform<T, S, C>(
    hub: Arc<dyn DeviceHub>,
    partition: PartitionId,
    link: Arc<Link>,
    work: Work<T, S, C>,
) -> Result<Done<T, S, C>, End> {
    if matches!(work, Work::TwinGet { .. } | Work::Reported { .. } | Work::Subscribe { .. }) {
        link.may_ask().await;
        link.has_asked();
    }
    let epoch = link.epoch();
    let ask = |after, limit: usize| Ask { key: link.key.clone(), epoch, after, limit: limit as u32 };
    match work {
        Work::TwinGet { request } => {
            let read = hub.ask(partition, Request::Get(ask(0, 1))).await.map_err(AskError::Hub);
            let read = read.and_then(answered).map(|answer| {
                answer.views.first().and_then(|view| twin_answer(&view.twin)).unwrap_or_else(|| {
                    refusal(hub.as_ref(), ErrorCode::DeviceNotFound, "the twin doesn't exist")
                })
            });
            Ok(Done::Twin { request, answer: or_refusal(hub.as_ref(), read)? })
        }
        Work::Reported { request, if_version, patch } => {
            // Trimmed before it is proposed, so that replicas of all releases apply the same text.
            let patch = patch.slice_ref(json_text(&patch));
            let op = Op::PatchReported(PatchReported { key: link.key.clone(), epoch, patch, if_version });
            let changed = hub.change(partition, op).await.map(|reply| TwinAnswer {
                status: 204,
                version: Some(reply.number),
                ..TwinAnswer::default()
            });
            Ok(Done::Twin { request, answer: or_refusal(hub.as_ref(), changed)? })
        }
        Work::Subscribe { request, add, remove } => {
            if !add.is_empty() || !remove.is_empty() {
                let add = add.clone();
                let remove = remove.clone();
                let op = Op::Subscribe(Subscribe { key: link.key.clone(), epoch, add, remove });
                ask_until_answered(&hub, partition, Request::Change(DeviceCommand::new(op)))
                    .await
                    .0
                    .map_err(ended)?;
            }
            Ok(Done::Subscribed { request, add, remove })
        }
        Work::Settle { request, sequence, settle } => {
            let is_uncounted = settle == Settle::Abandon && !deliveries::take_noted(&link, sequence);
            let op = Op::SettleCommand(SettleCommand {
                key: link.key.clone(),
                token: String::new(),
                epoch,
                sequence,
                settle: settle as i32,
                auth_version: 0,
            });
            let lost =
                match ask_until_answered(&hub, partition, Request::Change(DeviceCommand::new(op))).await {
                    (Ok(_), _) => None,
                    // An earlier attempt has settled it. If that attempt released the command, its delivery count is one
                    // too high.
                    (Err(error), true) if is_lock_lost(&error) => None,
                    (Err(error), false) if is_lock_lost(&error) => Some(error),
                    (Err(error), may_be_done) => {
                        let end = ended(error);
                        if end == End::Over && is_uncounted && !may_be_done {
                            deliveries::count_late(hub.as_ref(), partition, &link, sequence).await;
                        }
                        return Err(end);
                    }
                };
            Ok(Done::Settled { request, sequence, settle, lost })
        }
        Work::Commands { .. } if link.skips_fetch(Link::COMMANDS) => Ok(Done::Commands(Vec::new())),
        Work::Desired { .. } if link.skips_fetch(Link::DESIRED) => Ok(Done::Desired(Vec::new())),
        Work::Commands { after, limit } => loop {
            let answer = ask_until_answered(&hub, partition, Request::Commands(ask(after, limit))).await.0;
            let mut rows = answer.map_err(ended)?.commands;
            // A later fetch may be behind a command that the device has not settled.
            let Some(first) = rows.first_mut().filter(|_| after == 0) else { break Ok(Done::Commands(rows)) };
            if deliveries::may_deliver(hub.as_ref(), partition, &link, first).await {
                break Ok(Done::Commands(rows));
            }
        },
        Work::Desired { after } => {
            let answer = ask_until_answered(&hub, partition, Request::Desired(ask(after, 0)))
                .await
                .0
                .map_err(ended)?;
            // If some changes are missing, the leader returns the twin instead.
            let changes = match answer.views.first().map(|view| Section::decode(&view.twin.desired)) {
                None => answer.changes,
                Some(Ok(Section { document, version, .. })) => {
                    let patch = Value::Object(document).to_string().into();
                    vec![DesiredChange { version, patch }]
                }
                Some(Err(error)) => {
                    tracing::warn!(device = link.key.text(), %error, "the desired properties can't be read");
                    return Ok(Done::Forgotten { version: after });
                }
            };
            link.fetched_desired(changes.last().map_or(after, |change| change.version));
            Ok(Done::Desired(changes))
        }
    }
}

/// Retries until the leader answers. Also returns whether an earlier attempt may have taken effect.
async fn ask_until_answered(
    hub: &Arc<dyn DeviceHub>,
    partition: PartitionId,
    request: Request,
) -> (Result<DeviceAnswer, ErrorReply>, bool) {
    let mut retry = RETRY;
    let mut may_be_done = false;
    loop {
        match hub.ask(partition, request.clone()).await {
            Ok(mut answer) => {
                let refused = answer.error.take();
                let refused = refused.or_else(|| answer.reply.as_mut().and_then(|reply| reply.error.take()));
                return (refused.map_or(Ok(answer), Err), may_be_done);
            }
            Err(error) => tracing::debug!(%error, "a request to the leader failed, retrying"),
        }
        may_be_done = true;
        retry.wait().await;
    }
}

fn is_lock_lost(error: &ErrorReply) -> bool {
    ErrorCode::from_number(error.code) == Some(ErrorCode::DeviceMessageLockLost)
}

/// How a refused request ends the session.
fn ended(error: ErrorReply) -> End {
    match ErrorCode::from_number(error.code) {
        Some(ErrorCode::DeviceConnectionClosedRemotely) => End::Over,
        _ => End::Refused(error),
    }
}

/// The twin as its device sees it.
fn twin_answer(twin: &TwinRow) -> Option<TwinAnswer> {
    let desired = Section::decode(&twin.desired).ok()?;
    let reported = Section::decode(&twin.reported).ok()?;
    let body = format!(
        r#"{{"desired":{},"reported":{}}}"#,
        with_version_last(desired.document, desired.version),
        with_version_last(reported.document, reported.version)
    );
    Some(TwinAnswer { status: 200, version: None, body, desired: Some(desired.version) })
}

/// Turns an error into a response, unless the session has ended.
fn or_refusal(hub: &dyn DeviceHub, answer: Result<TwinAnswer, AskError>) -> Result<TwinAnswer, End> {
    match answer {
        Ok(answer) => Ok(answer),
        Err(AskError::Refused(error)) => match ErrorCode::from_number(error.code) {
            Some(ErrorCode::DeviceConnectionClosedRemotely) => Err(End::Over),
            code => Ok(refusal(hub, code.unwrap_or(ErrorCode::ArgumentInvalid), &error.text)),
        },
        Err(AskError::Hub(error)) => Ok(refusal(hub, ErrorCode::ServerBusy, &error.to_string())),
    }
}

/// An error response to a twin request, with a random tracking ID.
pub fn refusal(hub: &dyn DeviceHub, code: ErrorCode, text: &str) -> TwinAnswer {
    let mut tracking = [0; 16];
    hub.random(&mut tracking);
    let tracking = HEXLOWER.encode(&tracking);
    let body = error_body(code.number(), &tracking, text, &format_time(hub.now_ms()));
    TwinAnswer { status: code.http_status(), body, ..TwinAnswer::default() }
}
