//! Streams the messages that match a filter over HTTPS, for the console, the command line and scripts. Each message is one
//! line of JSON, and an empty line is a heartbeat.
//!
//! A listener is an ordinary subscriber, so it reads from the log when it falls behind. It has no session, and misses the
//! messages that are published while it is disconnected.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply;
use fleetline_hub::stream::HubError;
use fleetline_topics::Message;
use fleetline_topics::matching::matches;
use fleetline_types::{Offset, PartitionId};
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use crate::delivery::mailbox::Mailbox;
use crate::delivery::tail::Subscriber;
use crate::delivery::topic_index::Page;
use crate::error::TopicsError;
use crate::limits::LISTENERS_MAX;
use crate::retained::cursor::RetainedCursor;
use crate::service::Topics;

/// The idle time after which an empty line is sent, because proxies close idle connections.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The size limit of one chunk of the response. A single message may exceed it.
const CHUNK_BYTES: usize = 64 << 10;
/// The wait before an unavailable partition is read again.
const READ_RETRY_DELAY: Duration = Duration::from_millis(500);

struct Listener {
    /// One of [`LISTENERS_MAX`].
    _permit: OwnedSemaphorePermit,
    topics: Arc<Topics>,
    filter: String,
    subscriber: Subscriber,
    /// The offsets from which the tails deliver messages.
    since: BTreeMap<PartitionId, Offset>,
    retained: Option<RetainedCursor>,
    /// The messages that were read from the log because the listener is behind.
    page: VecDeque<Message>,
}

impl Drop for Listener {
    fn drop(&mut self) {
        metrics::gauge!("fleetline_topics_listeners").decrement(1);
        if let Some(open) = self.topics.opened() {
            open.unsubscribe(&self.filter, &self.subscriber);
        }
    }
}

/// Streams the messages that match a filter from now on, as long as `is_permitted` returns `true`. With
/// `sends_retained`, the retained messages come first.
pub(crate) async fn listen(
    topics: &Arc<Topics>,
    filter: String,
    sends_retained: bool,
    is_permitted: impl Fn() -> bool + Send + 'static,
) -> Result<Response<Body>, TopicsError> {
    let permit = topics.listeners.clone().try_acquire_owned().map_err(|_| HubError::Busy {
        reason: format!("{LISTENERS_MAX} listen to topics at this node"),
        retry_after_ms: 1000,
    })?;
    let open = topics.ensure().await?;
    let subscriber = Subscriber { mailbox: Arc::<Mailbox>::default(), number: 0 };
    metrics::gauge!("fleetline_topics_listeners").increment(1);
    let mut listener = Listener {
        _permit: permit,
        topics: topics.clone(),
        retained: sends_retained.then(|| RetainedCursor::new(open, &filter)),
        filter,
        subscriber,
        since: BTreeMap::new(),
        page: VecDeque::new(),
    };
    listener.since = open.subscribe(&listener.filter, &listener.subscriber).await?.into_iter().collect();
    let chunks = futures::stream::unfold(listener, |mut listener| async move {
        let lines = listener.lines().await;
        Some((lines, listener))
    });
    let mut response = reply::with_body(StatusCode::OK, reply::lasting(chunks, is_permitted));
    let kind = HeaderValue::from_static("application/x-ndjson; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

impl Listener {
    /// The lines of the next messages. Waits for a message, or until a heartbeat is due.
    async fn lines(&mut self) -> Bytes {
        let mut lines = String::new();
        while lines.len() < CHUNK_BYTES {
            match self.next().await {
                Ok(Some((message, is_retained))) => {
                    lines.push_str(&line(&message, is_retained));
                    lines.push('\n');
                }
                Ok(None) if !lines.is_empty() => break,
                Ok(None) => {
                    let mailbox = self.subscriber.mailbox.clone();
                    if timeout(HEARTBEAT_INTERVAL, poll_fn(|cx| mailbox.poll_filled(cx))).await.is_err() {
                        lines.push('\n');
                        break;
                    }
                }
                Err(error) => {
                    tracing::debug!(filter = self.filter, %error, "a partition of topics can't be read now");
                    sleep(READ_RETRY_DELAY).await;
                }
            }
        }
        lines.into()
    }

    /// The next message if there is one, and whether it is sent as a retained message.
    async fn next(&mut self) -> Result<Option<(Message, bool)>, HubError> {
        let Some(open) = self.topics.opened() else { return Ok(None) };
        while let Some(retained) = &mut self.retained {
            match open.retained.next_retained(retained).await? {
                Some((partition, message)) => {
                    if self.since.get(&partition).is_none_or(|since| message.offset < *since) {
                        return Ok(Some((message, true)));
                    }
                }
                None => self.retained = None,
            }
        }
        let mailbox = &self.subscriber.mailbox;
        loop {
            if let Some(message) = self.page.pop_front() {
                return Ok(Some((message, false)));
            }
            if let Some(next) = mailbox.take() {
                return Ok(Some((Message::clone(&next.message), false)));
            }
            let Some((partition, at)) = mailbox.behind() else { return Ok(None) };
            let filters = std::iter::once(self.filter.as_str());
            let (next, is_end) = match open.read(partition, at, filters).await {
                Ok(Page { messages, next, is_end }) => {
                    let wanted = |message: &Message| matches(&self.filter, message.topic());
                    self.page.extend(messages.into_iter().filter(wanted));
                    (next, is_end)
                }
                Err(HubError::OffsetGone { start, .. }) => (start, false),
                Err(error) => return Err(error),
            };
            if !is_end || !open.rejoin(partition, mailbox, next) {
                mailbox.read_from(partition, next);
            }
        }
    }
}

fn line(message: &Message, is_retained: bool) -> String {
    let mut line = json!({
        "topic": message.topic(),
        "qos": message.qos(),
        "retain": is_retained,
        "storedMs": message.enqueued.0,
    });
    match std::str::from_utf8(message.payload()) {
        Ok(text) => line["payload"] = text.into(),
        Err(_) => line["base64"] = STANDARD.encode(message.payload()).into(),
    }
    line.to_string()
}
