//! Saves a session while its connection lasts, and when the connection ends.

use std::time::Duration;

use fleetline_devices::ConnectionPlace;
use tokio::time::{Instant, sleep};

use super::store::{ATTEMPTS, Session, Sessions, keeps_changing};
use super::subscription_journal::Journal;
use crate::error::TopicsError;

/// How long saving the end of a connection is retried, and the delay between attempts. After that, a sweep ends the session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The delay between later attempts, which a whole fleet may make at once.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(5);

impl Sessions {
    /// Saves a session whose row has only the subscriptions that are new or changed since the journal's last segment. If the
    /// row has no subscriptions afterwards, they have moved to a segment. `false`: another connection has the session.
    ///
    /// # Errors
    /// When its partition doesn't answer, or the session is too large.
    pub async fn save(&self, session: &mut Session, journal: &mut Journal) -> Result<bool, TopicsError> {
        if !self.append(session, journal).await? {
            return Ok(false);
        }
        let is_saved = self.write_session(session, &journal.extension).await?;
        if is_saved {
            self.delete_outdated(session, journal).await;
        }
        Ok(is_saved)
    }

    /// Ends a connection's ownership: publishes its will unless that is delayed, and starts the expiry interval. The row is as
    /// for [`Sessions::save`]. For a delayed will, returns its delay and the version to pass to [`Sessions::settle_if`].
    pub async fn close(&self, session: Session, journal: Journal) -> Option<(Duration, u64)> {
        self.save_end(session, journal, false).await
    }

    /// [`Sessions::close`] for a connection whose will was cancelled or revoked. A will that is still in the row is logged
    /// as revoked.
    ///
    /// It outwaits an outage of any length, because a sweep would publish the stored will. The connection stays registered
    /// meanwhile, which keeps sweeps away. No session opens in that partition during the outage, so waiting ones can't pile up.
    pub async fn close_without_will(&self, mut session: Session, journal: Journal) {
        if session.row.will.take().is_some() {
            session.row.report_revoked_will(&session.client);
        }
        self.save_end(session, journal, true).await;
    }

    async fn save_end(
        &self,
        mut session: Session,
        mut journal: Journal,
        outwaits_outage: bool,
    ) -> Option<(Duration, u64)> {
        let owner = session.row.owner.take();
        session.row.ended_ms = self.devices.now_ms();
        let ends = session.row.expiry_secs == 0;
        session.row.falls_due(session.version, |will| will.delay_secs == 0 || ends);
        let given_up = Instant::now() + CLOSE_TIMEOUT;
        let mut end = self.write_end(&mut session, &mut journal, &owner).await;
        while let Err(TopicsError::Hub(error)) = &end
            && (Instant::now() < given_up || outwaits_outage && error.is_retryable())
        {
            tracing::debug!(client = ?session.client, %error, "the end of a connection can't be saved yet");
            sleep(if Instant::now() < given_up { CLOSE_RETRY_DELAY } else { OUTAGE_RETRY_DELAY }).await;
            end = self.write_end(&mut session, &mut journal, &owner).await;
        }
        if let Err(error) = end {
            tracing::debug!(client = ?session.client, %error, "the end of a connection wasn't saved, and is left to the next sweep");
            return None;
        }
        // A will is published when its session expires, at the latest.
        let delay = session.row.will.as_ref()?.delay_secs.min(session.row.expiry_secs);
        Some((Duration::from_secs(delay.into()), session.version))
    }

    async fn write_end(
        &self,
        session: &mut Session,
        journal: &mut Journal,
        owner: &Option<ConnectionPlace>,
    ) -> Result<(), TopicsError> {
        // The connection or operator that has taken or deleted the session has also dealt with its will.
        if !session.row.due.is_empty()
            && self.find(&session.client).await?.is_none_or(|stored| stored.row.owner != *owner)
        {
            return Ok(());
        }
        self.discard_revoked_wills(&session.client, &mut session.row, &journal.extension).await?;
        // A will that can't be published now stays in the row, and a sweep tries again.
        let published = self.publish_due(&session.client, &mut session.row).await;
        for _ in 0..ATTEMPTS {
            let is_written = if session.row.expiry_secs == 0 && published.is_ok() {
                self.remove(session, journal.written()).await?
            } else {
                self.save(session, journal).await?
            };
            if is_written {
                return Ok(());
            }
            // If the owner is unchanged, the conflict is with its own earlier save, whose outcome was unknown.
            match self.find(&session.client).await? {
                Some(stored) if owner.is_some() && stored.row.owner == *owner => {
                    session.version = stored.version;
                }
                _ => return Ok(()),
            }
        }
        Err(keeps_changing())
    }
}
