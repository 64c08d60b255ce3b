//! The session that a connection has open: tracks its unsaved changes, and saves it.
//!
//! Invariant: whatever changes a subscription's saved row calls [`OpenSession::subscription_changed`] or
//! [`OpenSession::unsubscribed`]. A save looks only at those subscriptions, so its cost doesn't grow with the number of the
//! others.
//!
//! Not here: what the saved row contains (`persistent_session`).

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_mqtt::reason;
use fleetline_topics_service::sessions::{Journal, Session, Sessions, SubscriptionRow};
use tokio::time::Instant;

use super::subscriptions::Subscriptions;
use crate::close_reason::{Close, taken_over};

/// How often a changed persistent session is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// A stored session, and what has changed since it was saved.
pub(super) struct OpenSession {
    pub(super) stored: Session,
    pub(super) journal: Journal,
    /// Subscriptions that are new or changed since the journal's last segment.
    unjournaled: BTreeSet<u32>,
    is_persistent: bool,
    /// The session has unsaved changes.
    is_changed: bool,
    /// Nothing may be sent before the session is saved.
    must_save: bool,
    saved_at: Instant,
}

impl OpenSession {
    pub(super) fn new(stored: Session, journal: Journal, is_persistent: bool) -> OpenSession {
        OpenSession {
            stored,
            journal,
            unjournaled: BTreeSet::new(),
            is_persistent,
            is_changed: false,
            must_save: false,
            saved_at: Instant::now(),
        }
    }

    pub(super) fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    /// Notes a change that can wait for the next periodic save.
    #[inline]
    pub(super) fn save_later(&mut self) {
        self.is_changed = true;
    }

    /// Notes a change that must be saved before anything more is sent to the client.
    #[inline]
    pub(super) fn save_before_sending(&mut self) {
        self.must_save = true;
    }

    /// The next save has to write this subscription.
    pub(super) fn subscription_changed(&mut self, number: u32) {
        if self.is_persistent {
            self.is_changed = true;
            self.unjournaled.insert(number);
        }
    }

    /// The subscription at this position of the stored row has got its number in this connection.
    pub(super) fn subscription_resumed(&mut self, position: usize, number: u32) {
        if self.is_persistent && position >= self.journal.in_segments() {
            self.unjournaled.insert(number);
        }
    }

    /// The connection has no subscription with this number any more.
    pub(super) fn subscription_stopped(&mut self, number: u32) {
        self.unjournaled.remove(&number);
    }

    /// The next save has to end the subscription with this filter.
    pub(super) fn unsubscribed(&mut self, filter: String) {
        if self.is_persistent {
            self.journal.unsubscribed(filter);
        }
    }

    /// Whether the session has to be saved before the next write to the client.
    #[inline]
    pub(super) fn is_save_due(&self) -> bool {
        self.is_persistent && (self.must_save || self.is_changed && self.saved_at.elapsed() >= SAVE_INTERVAL)
    }

    /// When the next periodic save is due; `None` if there is nothing to save.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.is_changed && self.is_persistent).then(|| self.saved_at + SAVE_INTERVAL)
    }

    /// Puts the subscriptions that the journal lacks into the row. `row_of` converts a subscription to its stored form.
    pub(super) fn update_subscriptions(
        &mut self,
        subscriptions: &Subscriptions,
        row_of: impl Fn(&u32) -> Option<SubscriptionRow>,
    ) {
        if self.journal.restart_if_outdated(subscriptions.len()) {
            self.unjournaled = subscriptions.numbers().collect();
        }
        self.stored.row.subscriptions = self.unjournaled.iter().filter_map(row_of).collect();
    }

    /// Saves the row, which the caller has brought up to date.
    pub(super) async fn save(&mut self, sessions: &Sessions) -> Result<(), Close> {
        (self.is_changed, self.must_save, self.saved_at) = (false, false, Instant::now());
        let saved = sessions.save(&mut self.stored, &mut self.journal).await;
        if self.stored.row.subscriptions.is_empty() {
            self.unjournaled.clear();
        }
        self.stored.forget_rows();
        match saved {
            Ok(true) => Ok(()),
            Ok(false) => Err(taken_over()),
            Err(error) => {
                tracing::debug!(client = ?self.stored.client, %error, "a session can't be saved");
                Err(Close::error(reason::UNSPECIFIED_ERROR, "session"))
            }
        }
    }
}
