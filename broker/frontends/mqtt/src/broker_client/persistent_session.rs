//! Saving a persistent session, and resuming it in a new connection.
//!
//! Invariant: whatever changes a subscription's saved row calls [`Connection::changed`] or [`Connection::unsubscribed`]. A save
//! looks only at those subscriptions, so its cost doesn't grow with the number of the others.

use std::collections::BTreeMap;
use std::mem::take;

use fleetline_mqtt::reason;
use fleetline_topics_service::sessions::{CursorRow, SubscriptionRow};
use fleetline_topics_service::{RetainedCursor, TopicsError};
use fleetline_types::{Offset, PartitionId, mutant, situation};
use tokio::time::Instant;

use super::connection::{Connection, taken_over};
use super::shared_subscriptions::share_of;
use super::subscribe::may_subscribe;
use super::subscriptions::{PendingRetained, Stage};
use crate::close::Close;
use crate::refusal_log::Event;

fn rows(places: &BTreeMap<PartitionId, Offset>) -> Vec<CursorRow> {
    let row = |(partition, next): (&PartitionId, &Offset)| CursorRow {
        partition: partition.0,
        next: next.0,
        done: Vec::new(),
    };
    places.iter().map(row).collect()
}

fn places(rows: &[CursorRow]) -> BTreeMap<PartitionId, Offset> {
    rows.iter().map(|row| (PartitionId(row.partition), Offset(row.next))).collect()
}

impl Connection {
    /// Saves the session.
    pub(super) async fn save(&mut self) -> Result<(), Close> {
        self.update_session_row();
        (self.is_changed, self.must_save, self.saved) = (false, false, Instant::now());
        let saved = self.broker.sessions.save_changes(&mut self.session, &mut self.journal).await;
        if self.session.row.subscriptions.is_empty() {
            self.unjournaled.clear();
        }
        self.session.forget_rows();
        match saved {
            Ok(true) => Ok(()),
            Ok(false) => Err(taken_over()),
            Err(error) => {
                tracing::debug!(client = ?self.session.client, %error, "a session can't be saved");
                Err(Close::error(reason::UNSPECIFIED_ERROR, "session"))
            }
        }
    }

    /// Updates the row of a persistent session from the connection's state.
    pub(super) fn update_session_row(&mut self) {
        if !self.is_persistent {
            return;
        }

        let cursors = self.subscriptions.reached().filter_map(|partition| {
            let position = self.broker.position(partition, &self.mailbox)?;
            let (next, done) = self.outbound.cursor(partition, position);
            Some(CursorRow { partition: partition.0, next: next.0, done })
        });
        self.session.row.cursors = cursors.collect();
        self.session.row.open = self.outbound.rows();
        *self.journal.retained_topics() = self.outbound.retained_topics();
        if self.journal.restart_if_outdated(self.subscriptions.len()) {
            self.unjournaled = self.subscriptions.numbers().collect();
        }
        let row = |number: &u32| {
            let subscription = self.subscriptions.get(number)?;
            let retained =
                self.retained.get(number).map(|pending| pending.messages.row(rows(&pending.until)));
            let since = rows(&subscription.since);
            let taken = self.shared.taken(*number);
            Some(SubscriptionRow { since, retained, taken, ..subscription.row.clone() })
        };
        self.session.row.subscriptions = self.unjournaled.iter().filter_map(row).collect();
    }

    /// Restarts the subscriptions of a resumed session.
    pub(super) async fn resume(&mut self) -> Result<(), TopicsError> {
        if self.journal.is_enabled() && (self.is_persistent || !self.session.row.open.is_empty()) {
            self.outbound.track_progress(&self.session.row, take(self.journal.retained_topics()));
        }
        for cursor in &self.session.row.cursors {
            self.mailbox.read_from(PartitionId(cursor.partition), Offset(cursor.next));
        }
        let mut shares = Vec::new();
        for (position, mut row) in take(&mut self.session.row.subscriptions).into_iter().enumerate() {
            if !may_subscribe(&self.rights, &row.filter) {
                let reason = "the login has lost the permission for this subscription of its session";
                self.report(Event::SubscriptionRefused, &row.filter, &reason);
                self.shared.resign(&row);
                self.unsubscribed(row.filter);
                self.must_save = true;
                continue;
            }
            let since = places(&take(&mut row.since));
            let retained = row.retained.take();
            let number = self.add(row.clone());
            self.subscriptions.set_since(number, since);
            shares.extend(share_of(&row.filter).map(|_| (number, row.clone())));
            if let Some(pending) =
                retained.filter(|_| !mutant("who comes back gets no more of what topics retain"))
            {
                situation("a client comes back before it has got all that topics retain");
                let messages = RetainedCursor::resume(&row.filter, &pending);
                let until = places(&pending.until);
                self.retained
                    .insert(number, Box::new(PendingRetained { messages, stage: Stage::New, until }));
            }
            if self.is_persistent && position >= self.journal.in_segments() {
                self.unjournaled.insert(number);
            }
        }
        self.session.forget_rows();
        if let Some((_, error)) = self.shared.join(shares).await.pop() {
            return Err(error);
        }
        let filters = self.subscriptions.values().map(|known| known.row.filter.as_str());
        let filters: Vec<(u32, &str)> = self.subscriptions.numbers().zip(filters).collect();
        if filters.is_empty() {
            return Ok(());
        }
        for joined in self.broker.subscribers.subscribe_all(&self.mailbox, &filters).await {
            for (partition, now) in joined? {
                self.outbound.away_until(partition, now);
            }
        }
        Ok(())
    }
}
