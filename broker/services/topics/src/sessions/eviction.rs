//! Ending connections and sessions from outside: for an operator, and because their login was removed.
//!
//! The session's document decides. A connection whose node can't be told ends when that node is back (`fencing`).

use std::collections::BTreeSet;

use fleetline_hub::stream::HubError;
use fleetline_types::PartitionId;
use futures::{StreamExt, TryStreamExt, stream};

use super::rows::StoredSession;
use super::store::{ATTEMPTS, Sessions, keeps_changing};
use super::takeover::{self, DISCONNECT};
use crate::error::TopicsError;

/// Sessions that are ended, and logins that are read, at the same time.
const AT_ONCE: usize = 64;

impl Sessions {
    /// Ends the connection of a client id. Its will is published, and a persistent session stays. Returns whether there was a
    /// connection.
    ///
    /// # Errors
    /// When a partition doesn't answer. The connection may have ended.
    pub async fn disconnect(&self, client: &str) -> Result<bool, TopicsError> {
        let Some(owner) = self.find(client).await?.and_then(|stored| stored.row.owner) else {
            return Ok(false);
        };
        // The connection knows best what its client has acknowledged, so it gets the chance to save the session.
        takeover::close(self.cluster.as_ref(), &owner, DISCONNECT).await;
        for _ in 0..ATTEMPTS {
            let stored = self.find(client).await?.filter(|stored| stored.row.owner.as_ref() == Some(&owner));
            let Some(stored) = stored else { return Ok(true) };
            self.evict(stored).await?;
        }
        Err(keeps_changing())
    }

    /// Ends the connection of a client id and deletes its session. Its will is published. Returns whether there was a session.
    ///
    /// # Errors
    /// When a partition doesn't answer. The session may have ended.
    pub async fn delete(&self, client: &str) -> Result<bool, TopicsError> {
        let was_connected = self.disconnect(client).await?;
        for _ in 0..ATTEMPTS {
            let Some(stored) = self.find(client).await? else { return Ok(was_connected) };
            if self.expire(stored).await? {
                return Ok(true);
            }
        }
        Err(keeps_changing())
    }

    /// Deletes all sessions of a login that was removed, without publishing their wills. The sessions of the authentication
    /// service's client of that name stay.
    ///
    /// # Errors
    /// When a partition doesn't answer. The periodic sweep deletes the remaining sessions later.
    pub async fn delete_all_of(&self, login: &str) -> Result<(), TopicsError> {
        let partitions = self.documents.partitions();
        let outcomes =
            futures::future::join_all(partitions.map(|partition| self.delete_in(partition, login)));
        outcomes.await.into_iter().collect()
    }

    async fn delete_in(&self, partition: PartitionId, login: &str) -> Result<(), TopicsError> {
        let mut scan = self.scan_with_short_pages(partition, "");
        while let Some(mut sessions) = scan.next_page().await? {
            sessions.retain(|stored| stored.row.login == login && stored.extension.grant.is_none());
            self.revoke_all(sessions).await?;
        }
        Ok(())
    }

    /// Deletes the sessions of a partition whose logins no longer exist. Only an interrupted removal leaves such sessions.
    pub(crate) async fn delete_of_removed_logins(&self, partition: PartitionId) -> Result<(), TopicsError> {
        let mut scan = self.scan(partition, "");
        while let Some(mut sessions) = scan.next_page().await? {
            sessions.retain(|stored| {
                stored.extension.login_is_identity
                    && !stored.row.login.is_empty()
                    && stored.extension.grant.is_none()
            });
            let logins: BTreeSet<String> = sessions.iter().map(|stored| stored.row.login.clone()).collect();
            let reads: Vec<_> = logins.into_iter().map(|login| self.if_removed(login)).collect();
            let removed: BTreeSet<_> = stream::iter(reads).buffer_unordered(AT_ONCE).try_collect().await?;
            sessions.retain(|stored| removed.contains(&Some(stored.row.login.clone())));
            self.revoke_all(sessions).await?;
        }
        Ok(())
    }

    async fn if_removed(&self, login: String) -> Result<Option<String>, HubError> {
        Ok(self.login(&login).await?.is_none().then_some(login))
    }

    async fn revoke_all(&self, sessions: Vec<StoredSession>) -> Result<(), TopicsError> {
        let endings: Vec<_> = sessions.into_iter().map(|stored| self.revoke(stored)).collect();
        stream::iter(endings).buffer_unordered(AT_ONCE).try_collect().await
    }

    /// Deletes a session without its wills, unless another session has replaced it.
    async fn revoke(&self, mut stored: StoredSession) -> Result<(), TopicsError> {
        let client = stored.client.clone();
        let since = stored.row.since;
        for _ in 0..ATTEMPTS {
            if stored.row.will.is_some() || !stored.row.due.is_empty() {
                stored.row.report_revoked_will(&client);
            }
            (stored.row.will, stored.row.due) = (None, Vec::new());
            if self.expire(stored).await? {
                return Ok(());
            }
            let Some(newer) = self.find(&client).await?.filter(|newer| newer.row.since == since) else {
                return Ok(());
            };
            stored = newer;
        }
        Err(keeps_changing())
    }

    /// Ends a session now. `false`: it has changed since it was read.
    async fn expire(&self, mut stored: StoredSession) -> Result<bool, TopicsError> {
        (stored.row.expiry_secs, stored.row.ended_ms) = (0, 0);
        self.evict(stored).await
    }

    /// Takes a session from its connection. `false`: it has changed since it was read.
    async fn evict(&self, mut stored: StoredSession) -> Result<bool, TopicsError> {
        if let Some(owner) = stored.row.owner.clone() {
            if stored.row.will.is_some() {
                takeover::close(&*self.cluster, &owner, DISCONNECT)
                    .await
                    .unwrap_or_default()
                    .apply(&mut stored.row)?;
            }
            self.end_connection(&stored.client, owner, stored.version).await;
        }
        self.settle(stored).await
    }
}
