//! Decides whether an absent member still belongs to its shared subscription.
//!
//! A member stays as long as its session does. The share's document only has an estimate of that time, from the member's last
//! call. The session can end earlier (a clean start, deletion by an operator) or later (an outage of the whole cluster). So the
//! session's own document decides before a share or a member is given up.

use std::time::Duration;

use fleetline_types::PartitionId;
use futures::{StreamExt, stream};
use tokio::time::timeout;

use super::rows::{GRACE_PERIOD_MS, MemberRow, SHARES, ShareRow};
use crate::document_store::DocumentStore;
use crate::error::TopicsError;
use crate::sessions::rows::StoredSession;
use crate::sessions::store::Sessions;

/// How long the read of a session may hold up a share.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Sessions that are read at the same time.
pub(super) const CONCURRENT_READS: usize = 32;

/// Whether the session with this client id and number is known to have ended. A session that can't be read now hasn't ended.
pub(super) async fn has_ended(sessions: &Sessions, client: &str, session: u64, now_ms: u64) -> bool {
    let Ok(Ok(found)) = timeout(READ_TIMEOUT, sessions.find(client)).await else { return false };
    found.is_none_or(|StoredSession { row, .. }| {
        let has_expired = row.owner.is_none() && row.ended_ms + u64::from(row.expiry_secs) * 1000 <= now_ms;
        row.since != session || has_expired
    })
}

async fn is_member(sessions: &Sessions, member: MemberRow, now_ms: u64) -> bool {
    let is_in_time = member.until_ms > now_ms;
    if member.session == 0 {
        // The member stands for displaced members, or was stored below feature level 3.
        return is_in_time;
    }
    // The last call of a session that has just ended may still return messages to the share.
    let may_call = !member.bound.is_empty() || member.until_ms <= now_ms + GRACE_PERIOD_MS;
    is_in_time && may_call || !has_ended(sessions, &member.client, member.session, now_ms).await
}

/// Whether the share still has a member.
pub(crate) async fn has_members(sessions: &Sessions, share: &ShareRow, now_ms: u64) -> bool {
    let checks: Vec<_> =
        share.members.iter().map(|member| is_member(sessions, member.clone(), now_ms)).collect();
    stream::iter(checks).buffer_unordered(CONCURRENT_READS).any(std::future::ready).await
}

/// Deletes the shares of a partition whose members have all left.
pub(crate) async fn delete_abandoned_shares(
    documents: &DocumentStore,
    sessions: &Sessions,
    partition: PartitionId,
) -> Result<(), TopicsError> {
    let now_ms = documents.devices.now_ms();
    let mut scan = SHARES.scan(&*documents.devices, partition, "");
    while let Some(page) = scan.next_page().await? {
        for share in page {
            // An active share is saved more often than this. If a share becomes active meanwhile, its version changes.
            if share.changed_ms + GRACE_PERIOD_MS < now_ms
                && !has_members(sessions, &share.value, now_ms).await
            {
                documents.delete(SHARES, &share.key, share.version).await?;
            }
        }
    }
    Ok(())
}
