//! Turns the records of a page into messages, and limits the memory in which routes parse their bodies.

use fleetline_hub::memory_pool::{Account, Reservation};
use fleetline_hub::viewer::Viewer;
use fleetline_routes::{Message, Origin};
use fleetline_runtime::page::Page;

/// A larger body is evaluated only while the account `RouteBodies` has room.
pub(crate) const SMALL_BODY_BYTES_MAX: usize = 64 << 10;

/// Waits until a message may be evaluated. `bodies` is that account.
pub(crate) async fn turn_for(bodies: &Account, message: &Message) -> Option<Reservation> {
    if is_large(message) { Some(bodies.reserve(message.record.body.len()).await) } else { None }
}

/// Whether a message has to wait for its turn.
pub(crate) fn is_large(message: &Message) -> bool {
    message.record.body.len() > SMALL_BODY_BYTES_MAX
}

/// Secrets are hidden in every body, because routes can copy twin events to streams and topics.
pub(crate) fn messages_of<'a>(
    page: &'a Page,
    origin: &'a Origin,
    viewer: Viewer,
) -> Box<dyn Iterator<Item = Message> + Send + 'a> {
    Box::new(page.records().map(move |mut record| {
        viewer.redact(&mut record.view);
        Message {
            origin: origin.clone(),
            partition: page.partition,
            offset: record.offset,
            enqueued: record.enqueued,
            record: record.view,
        }
    }))
}
