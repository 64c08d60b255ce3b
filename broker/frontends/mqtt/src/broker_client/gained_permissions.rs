//! Lets an open connection use the permissions that its login has gained.
//!
//! The session changes as it would if the client reconnected: suspended subscriptions resume with their backlog, withheld
//! messages are checked again, and the scopes grow.
//!
//! Invariant: the new permissions include the old ones, so no subscription is suspended here.

use fleetline_mqtt::reason;
use fleetline_topics_service::RetainedCursor;
use fleetline_topics_service::sessions::{CursorRow, SessionRow, SubscriptionRow, follow_permissions};
use fleetline_types::{Offset, PartitionId};

use super::client::Client;
use super::delivery::Delivery;
use super::open_session::OpenSession;
use super::persistent_session::{offsets, subscription_row};
use super::subscriber::Subscriber;
use crate::close_reason::Close;

/// Replaces the connection's permissions, and adapts its session to them.
pub(super) async fn apply(
    client: &mut Client,
    session: &mut OpenSession,
    delivery: &mut Delivery,
) -> Result<(), Close> {
    if let Some(admitted) = &client.admitted {
        admitted.copy_to(&mut client.rights);
    }
    let client = &*client;
    session.journal.set_grant(&client.rights);
    session.save_later();
    delivery.subscriber.withheld.check_again();
    delivery.outbound.resend_withheld();
    // This comes first, because a subscription must stay suspended in the saved session if it fails.
    join_shares(client, &mut delivery.subscriber).await?;

    let cursors = cursors(client, delivery);
    let Delivery { subscriber, outbound, .. } = delivery;
    let numbers: Vec<u32> = subscriber.subscriptions.numbers().collect();
    let before: Vec<SubscriptionRow> =
        numbers.iter().filter_map(|number| subscription_row(subscriber, *number)).collect();
    let mut row = SessionRow {
        login: session.stored.row.login.clone(),
        cursors: cursors.clone(),
        subscriptions: before.clone(),
        ..SessionRow::default()
    };
    follow_permissions(&client.id, &mut row, &client.rights);
    for (old, new) in cursors.iter().zip(&row.cursors).filter(|(old, new)| new.next < old.next) {
        let (partition, back) = (PartitionId(old.partition), Offset(new.next)..Offset(old.next));
        subscriber.mailbox.rewind(partition, back.clone());
        outbound.rewind(partition, back);
    }
    for ((number, old), new) in numbers.into_iter().zip(before).zip(row.subscriptions) {
        if new != old {
            session.subscription_changed(number);
        }
        update(client, subscriber, number, new);
    }
    Ok(())
}

/// Joins the shares of the suspended subscriptions that are permitted again.
async fn join_shares(client: &Client, subscriber: &mut Subscriber) -> Result<(), Close> {
    let subscriptions = &subscriber.subscriptions;
    let resumed: Vec<(u32, SubscriptionRow)> = subscriptions
        .numbers()
        .zip(subscriptions.values())
        .filter(|(_, found)| found.is_suspended && client.rights.may_use_filter(&found.row.filter))
        .map(|(number, found)| (number, found.row.clone()))
        .collect();
    let Some((_, error)) = subscriber.shared.join(resumed).await.pop() else { return Ok(()) };
    tracing::debug!(client = ?client.id, %error, "a share can't be joined now");
    Err(Close::error(reason::SERVER_BUSY, "unavailable"))
}

/// The first offset of each partition that the connection hasn't passed.
fn cursors(client: &Client, delivery: &mut Delivery) -> Vec<CursorRow> {
    let Delivery { subscriber, outbound, .. } = delivery;
    let cursors = subscriber.subscriptions.reached().filter_map(|partition| {
        let position = client.broker.position(partition, &subscriber.mailbox)?;
        // A subscriber that has read the log itself can be ahead of this node's tail.
        let position = subscriber.mailbox.live_start(partition).map_or(position, |start| start.max(position));
        let (next, done) = outbound.cursor(partition, position);
        Some(CursorRow { partition: partition.0, next: next.0, done })
    });
    cursors.collect()
}

/// Brings a subscription in line with the permissions, and with the row that was adapted to them.
fn update(client: &Client, subscriber: &mut Subscriber, number: u32, row: SubscriptionRow) {
    let Some(subscription) = subscriber.subscriptions.get_mut(&number) else { return };
    let resumes = subscription.is_suspended && !row.suspended;
    subscription.is_narrowed = !client.rights.may_subscribe(&row.filter);
    (subscription.is_suspended, subscription.row.suspended) = (row.suspended, row.suspended);
    subscription.since = offsets(&row.since);
    subscription.row.scopes = row.scopes;
    let Some(pending) = row.retained else { return };
    if resumes {
        subscription.row.retained = None;
        subscriber.retained.add(
            number,
            RetainedCursor::resume(&row.filter, &pending),
            offsets(&pending.until),
        );
    } else if let Some(unsent) = subscriber.retained.get_mut(number) {
        unsent.until = offsets(&pending.until);
    }
}
