//! Converts between the stored row of a persistent session and the state of a connection.
//!
//! Not here: when and how the row is saved (`open_session`).

use std::collections::BTreeMap;
use std::mem::take;

use fleetline_topics_service::sessions::{CursorRow, SubscriptionRow, follow_permissions};
use fleetline_topics_service::{RetainedCursor, TopicsError};
use fleetline_types::{Offset, PartitionId, mutant, situation};

use super::client::Client;
use super::delivery::Delivery;
use super::open_session::OpenSession;
use super::shared_subscriptions::share_of;
use super::subscriber::Subscriber;
use super::withheld::Withheld;
use crate::refusal_log::Event;

fn rows(offsets: &BTreeMap<PartitionId, Offset>) -> Vec<CursorRow> {
    let row = |(partition, next): (&PartitionId, &Offset)| CursorRow {
        partition: partition.0,
        next: next.0,
        done: Vec::new(),
    };
    offsets.iter().map(row).collect()
}

pub(super) fn offsets(rows: &[CursorRow]) -> BTreeMap<PartitionId, Offset> {
    rows.iter().map(|row| (PartitionId(row.partition), Offset(row.next))).collect()
}

/// Updates the row of a persistent session from the connection's state.
pub(super) fn update_row(client: &Client, session: &mut OpenSession, delivery: &mut Delivery) {
    if !session.is_persistent() {
        return;
    }
    let Delivery { subscriber, outbound, .. } = delivery;
    let cursors = subscriber.subscriptions.reached().filter_map(|partition| {
        let position = client.broker.position(partition, &subscriber.mailbox)?;
        let (next, done) = outbound.cursor(partition, position);
        Some(CursorRow { partition: partition.0, next: next.0, done })
    });
    session.stored.row.cursors = cursors.collect();
    session.stored.row.open = outbound.rows();
    *session.journal.retained_topics() = outbound.retained_topics();
    session.stored.row.withheld = subscriber.withheld.row(&client.rights);
    session.update_subscriptions(&subscriber.subscriptions, |number| subscription_row(subscriber, *number));
}

/// The stored form of a subscription.
pub(super) fn subscription_row(subscriber: &Subscriber, number: u32) -> Option<SubscriptionRow> {
    let subscription = subscriber.subscriptions.get(&number)?;
    let row = SubscriptionRow { since: rows(&subscription.since), ..subscription.row.clone() };
    if subscription.is_suspended {
        return Some(row);
    }
    let retained = subscriber.retained.get(number).map(|pending| pending.messages.row(rows(&pending.until)));
    let taken = subscriber.shared.taken(number);
    Some(SubscriptionRow { retained, taken, ..row })
}

/// Restarts the subscriptions of a resumed session. Those that its login may not use are suspended.
pub(super) async fn resume(
    client: &Client,
    session: &mut OpenSession,
    delivery: &mut Delivery,
) -> Result<(), TopicsError> {
    let Delivery { subscriber, outbound, .. } = delivery;
    let is_changed = follow_permissions(&client.id, &mut session.stored.row, &client.rights);
    if session.is_persistent() || !session.stored.row.open.is_empty() {
        outbound.track_progress(&session.stored.row, take(session.journal.retained_topics()));
    }
    if let Some(row) = &session.stored.row.withheld {
        subscriber.withheld = Withheld::resume(row, &client.rights);
    }
    for cursor in &session.stored.row.cursors {
        subscriber.mailbox.read_from(PartitionId(cursor.partition), Offset(cursor.next));
    }
    let mut shares = Vec::new();
    for (position, mut row) in take(&mut session.stored.row.subscriptions).into_iter().enumerate() {
        let is_allowed = client.rights.may_use_filter(&row.filter);
        let since = offsets(&take(&mut row.since));
        let retained = row.retained.take_if(|_| is_allowed);
        let number = subscriber.add(client, row.clone());
        subscriber.subscriptions.set_since(number, since);
        if is_allowed {
            shares.extend(share_of(&row.filter).map(|_| (number, row.clone())));
        } else {
            let reason = "the login has no permission for this subscription, which resumes when the permission returns";
            client.report(Event::SubscriptionSuspended, &row.filter, &reason);
        }
        if let Some(pending) =
            retained.filter(|_| !mutant("who comes back gets no more of what topics retain"))
        {
            situation("a client comes back before it has got all that topics retain");
            let messages = RetainedCursor::resume(&row.filter, &pending);
            let until = offsets(&pending.until);
            subscriber.retained.add(number, messages, until);
        }
        session.subscription_resumed(position, number);
        if is_changed {
            session.subscription_changed(number);
        }
    }
    session.stored.forget_rows();
    if let Some((_, error)) = subscriber.shared.join(shares).await.pop() {
        return Err(error);
    }
    let filters = subscriber.subscriptions.values().map(|subscription| subscription.row.filter.as_str());
    let filters: Vec<(u32, &str)> = subscriber.subscriptions.numbers().zip(filters).collect();
    if filters.is_empty() {
        return Ok(());
    }
    for joined in client.broker.subscribers.subscribe_all(&subscriber.mailbox, &filters).await {
        for (partition, now) in joined? {
            outbound.set_offline_until(partition, now);
        }
    }
    Ok(())
}
