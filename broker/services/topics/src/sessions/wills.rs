//! Wills: when a will becomes due, whether it may still be published, and its publication.
//!
//! A will becomes due when its connection ends without a DISCONNECT and its delay has passed, or when its session ends. The
//! connection's node waits for a short delay itself. `expiry` finds long delays, and the wills of failed nodes.
//!
//! Invariants: a due will stays in the session's document until it is published. It is published once, by whichever node.
//! Until then, the document keeps the identity that set the will.

use std::sync::Arc;

use fleetline_devices::Once;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_topics::message::{ONCE, of_document};
use fleetline_topics::{Message, message};
use fleetline_types::{PartitionId, mutant, situation};

use super::rows::{Extension, SessionRow, StoredSession, WillRow};
use super::store::Sessions;
use crate::clients::permissions::Rights;
use crate::clients::rows::ClientRow;
use crate::error::TopicsError;
use crate::retained::reader::RetainedReader;

impl SessionRow {
    /// Logs that a will of this session is discarded because of a revocation. The rate is limited.
    pub(super) fn report_revoked_will(&self, client: &str) {
        static LOG: LogLimit = LogLimit::new();
        if let Some(suppressed) = LOG.allow(client) {
            tracing::info!(
                ?client,
                login = ?self.login,
                suppressed,
                "an MQTT will is discarded: its credential or permission was revoked"
            );
        }
    }

    /// Moves the will to the due wills if it `is_due`. `version` is the document's current version.
    pub(super) fn falls_due(&mut self, version: u64, is_due: impl FnOnce(&WillRow) -> bool) {
        let will = self.will.take_if(|will| is_due(will));
        self.due.extend(will.map(|will| WillRow { connection: version, ..will }));
    }
}

impl Sessions {
    /// Publishes the wills of a session that are due, and takes them out of its row.
    pub(super) async fn publish_due(&self, client: &str, row: &mut SessionRow) -> Result<(), TopicsError> {
        while let Some(will) = row.due.first().cloned() {
            let once = Once { names: vec![format!("{ONCE}{client}/will/{}", will.name)], ..Once::default() };
            let batch = message::by_connection(&will.batch, will.connection).unwrap_or(will.batch);
            let published = self.publish_once(PartitionId(will.partition), once, batch).await;
            if published.is_err() && !mutant("a will that can't be published is forgotten") {
                situation("a will has to wait for its partition");
                return published;
            }
            tracing::debug!(client, will = will.name, "a will is published");
            row.due.remove(0);
        }
        Ok(())
    }

    /// Discards the retained will of a lost connection if its device has returned under another client ID. That is so if the
    /// topic's retained message is from a connected client with the same login and the same will.
    pub(super) async fn discard_outdated_will(
        &self,
        lost: &mut StoredSession,
        retained: &Arc<RetainedReader>,
    ) {
        let will_of =
            |row: &SessionRow| of_document(&row.will.as_ref().filter(|_| row.owner.is_some())?.batch);
        let has_returned = async {
            let will = will_of(&lost.row).filter(Message::retain)?;
            let (_, status) = retained.next_retained(&mut retained.cursor(will.topic())).await.ok()??;
            let (_, client) = status.system().find(|(id, _)| *id == message::property::CLIENT)?;
            let client = std::str::from_utf8(&client).ok().filter(|client| *client != lost.client)?;
            let successor = self.find(client).await.ok()??.row;
            let its_will = will_of(&successor).filter(|_| successor.login == lost.row.login)?;
            Some(its_will.topic() == will.topic() && its_will.payload() == will.payload())
        };
        if has_returned.await == Some(true) {
            tracing::debug!(client = lost.client, "a will is discarded, because its device has returned");
            lost.row.will = None;
        }
    }

    /// Discards the due wills that the session's login may no longer publish, or all of them if it is disabled, is removed or has
    /// new credentials.
    pub(super) async fn discard_revoked_wills(
        &self,
        client_id: &str,
        row: &mut SessionRow,
        extension: &Extension,
    ) -> Result<(), HubError> {
        let count = row.due.len();
        self.retain_permitted_wills(client_id, row, extension).await?;
        if row.due.len() < count {
            row.report_revoked_will(client_id);
        }
        Ok(())
    }

    async fn retain_permitted_wills(
        &self,
        client_id: &str,
        row: &mut SessionRow,
        extension: &Extension,
    ) -> Result<(), HubError> {
        if row.due.is_empty() {
            return Ok(());
        }
        let is_allowed = |rights: &Rights, will: &WillRow| {
            of_document(&will.batch)
                .is_some_and(|will| rights.may_publish_with(will.topic(), will.qos(), will.retain()))
        };
        if !extension.anonymous_from.is_empty() {
            let settings = self.devices.leased_settings().await?;
            let address = extension.anonymous_from.parse().ok();
            let rights = address.and_then(|address| Rights::anonymous(&settings, address, client_id));
            row.due.retain(|will| rights.as_ref().is_some_and(|rights| is_allowed(rights, will)));
        }
        if row.due.is_empty() || row.login.is_empty() {
            return Ok(());
        }
        let stored = self.login(&row.login).await?;
        if let Some(grant) = extension.grant.as_deref() {
            let settings = self.devices.leased_settings().await?;
            let rights = Rights::of_login(stored.as_ref(), Some(grant), &row.login, client_id, &settings);
            row.due.retain(|will| rights.as_ref().is_some_and(|rights| is_allowed(rights, will)));
            return Ok(());
        }
        let has_new_credentials = |client: &ClientRow| {
            extension.will_credentials.is_some_and(|digest| digest != client.credentials_digest())
        };
        match stored {
            Some(login) if login.row.disabled || has_new_credentials(&login.row) => row.due.clear(),
            Some(login) => {
                // A node without a lease may have missed a group that allows or denies the will.
                let settings = self.devices.leased_settings().await?;
                let rights = Rights::of(&login, &row.login, client_id, &settings);
                row.due.retain(|will| is_allowed(&rights, will));
            }
            // Before feature level 3, the name may be a user name that an anonymous client made up.
            None if !extension.login_is_identity => {}
            None => row.due.clear(),
        }
        Ok(())
    }
}
