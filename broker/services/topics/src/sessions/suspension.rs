//! Suspends the subscriptions that a session's login may not use, and resumes them when the permission returns.
//!
//! Both happen when a connection opens its session, and an open connection that gains permissions resumes subscriptions too.
//!
//! A session has one cursor for each partition, which moves on while a subscription is suspended. So a suspended subscription
//! notes in `since` where its backlog starts. When it resumes, the cursors return to that offset, and the other subscriptions
//! start where the cursors were.
//!
//! Invariant: no message is delivered twice because of this. While a subscription is suspended, every topic of its filter is
//! forbidden, so no other subscription delivers its messages.
//!
//! Not here: the backlog of a shared subscription. Its group keeps that, and a suspended member counts as absent. A
//! subscription that is only partly forbidden stays active (`scopes`).

use std::collections::BTreeMap;

use fleetline_hub::stream::HubError;

use super::ownership::StoredIdentity;
use super::rows::{Extension, SessionRow, SubscriptionRow};
use super::store::Sessions;
use crate::clients::permissions::Rights;

/// An offset for each partition.
type Offsets = BTreeMap<u32, u64>;

/// Makes a subscription skip the log before these offsets.
fn skip_to(subscription: &mut SubscriptionRow, offsets: &Offsets) {
    for since in &mut subscription.since {
        let Some(next) = offsets.get(&since.partition).filter(|next| **next > since.next) else { continue };
        // Its retained messages still end where it first started.
        if let Some(retained) = &mut subscription.retained
            && retained.until.iter().all(|until| until.partition != since.partition)
        {
            retained.until.push(since.clone());
        }
        since.next = *next;
    }
}

/// Suspends the subscriptions that have become forbidden. Returns whether there were any.
fn suspend(row: &mut SessionRow, is_allowed: impl Fn(&str) -> bool) -> bool {
    let cursors: Offsets = row.cursors.iter().map(|cursor| (cursor.partition, cursor.next)).collect();
    let mut is_changed = false;
    for subscription in &mut row.subscriptions {
        if !subscription.suspended && !is_allowed(&subscription.filter) {
            skip_to(subscription, &cursors);
            subscription.suspended = true;
            is_changed = true;
        }
    }
    is_changed
}

/// Resumes the suspended subscriptions that are allowed again. Returns their number.
fn resume(row: &mut SessionRow, is_allowed: impl Fn(&str) -> bool) -> usize {
    let resumes = |subscription: &SubscriptionRow| subscription.suspended && is_allowed(&subscription.filter);
    // Where the cursors were that move back.
    let mut passed = Offsets::new();
    for since in row
        .subscriptions
        .iter()
        .filter(|subscription| resumes(subscription))
        .flat_map(|subscription| &subscription.since)
    {
        let cursor = row.cursors.iter_mut().find(|cursor| cursor.partition == since.partition);
        if let Some(cursor) = cursor.filter(|cursor| cursor.next > since.next) {
            passed.entry(cursor.partition).or_insert(cursor.next);
            cursor.next = since.next;
        }
    }
    let mut count = 0;
    for subscription in &mut row.subscriptions {
        if resumes(subscription) {
            subscription.suspended = false;
            count += 1;
        } else if !subscription.suspended {
            skip_to(subscription, &passed);
        }
    }
    count
}

/// Adapts the subscriptions of a session to the permissions of its connection. Returns whether it has changed any.
pub fn follow_permissions(client: &str, row: &mut SessionRow, rights: &Rights) -> bool {
    let is_allowed = |filter: &str| rights.may_use_filter(filter);
    let has_suspended = suspend(row, is_allowed);
    let subscriptions = resume(row, is_allowed);
    if subscriptions > 0 {
        tracing::info!(client, login = row.login, subscriptions, "suspended MQTT subscriptions resume");
    }
    let mut has_new_scope = false;
    for subscription in &mut row.subscriptions {
        has_new_scope |= subscription.note_unknown_scope();
        has_new_scope |= subscription.note_scope(rights);
    }
    has_suspended || subscriptions > 0 || has_new_scope
}

/// The filters of a session that its login may not use now, whether or not its client has connected since the change.
pub(crate) async fn suspended_filters<'a>(
    sessions: &Sessions,
    client: &str,
    row: &'a SessionRow,
    extension: &Extension,
) -> Result<Vec<&'a str>, HubError> {
    if row.subscriptions.is_empty() {
        return Ok(Vec::new());
    }
    let identity = StoredIdentity {
        client,
        login: &row.login,
        anonymous_from: &extension.anonymous_from,
        grant: extension.grant.as_deref(),
    };
    let rights = sessions.rights_of(&[identity]).await?.pop().flatten();
    let Some(rights) = rights else { return Ok(Vec::new()) };
    let filters = row.subscriptions.iter().map(|subscription| subscription.filter.as_str());
    Ok(filters.filter(|filter| !rights.may_use_filter(filter)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::positions::CursorRow;
    use crate::sessions::rows::RetainedRow;

    fn at(next: u64) -> Vec<CursorRow> {
        vec![CursorRow { partition: 1, next, done: Vec::new() }]
    }

    /// The session's cursor, and where each subscription starts.
    fn offsets(row: &SessionRow) -> (u64, Vec<u64>) {
        (
            row.cursors[0].next,
            row.subscriptions.iter().map(|subscription| subscription.since[0].next).collect(),
        )
    }

    #[test]
    fn each_subscription_continues_where_it_stopped() {
        let subscription = |filter: &str| SubscriptionRow {
            filter: filter.to_owned(),
            since: at(2),
            retained: Some(RetainedRow::default()),
            ..SubscriptionRow::default()
        };
        let subscriptions = ["a", "b", "c"].map(subscription).into();
        let mut row = SessionRow { cursors: at(5), subscriptions, ..SessionRow::default() };
        assert!(suspend(&mut row, |filter| filter != "a"));
        row.cursors = at(20);
        assert!(suspend(&mut row, |filter| filter == "c"));
        row.cursors = at(30);
        assert!(!suspend(&mut row, |filter| filter == "c"));
        assert_eq!(offsets(&row), (30, vec![5, 20, 2]));

        assert_eq!(resume(&mut row, |filter| filter != "a"), 1);
        assert_eq!(offsets(&row), (20, vec![5, 20, 30]));
        row.cursors = at(25);
        assert_eq!(resume(&mut row, |_| true), 1);
        assert_eq!(offsets(&row), (5, vec![5, 25, 30]));
        assert!(
            row.subscriptions
                .iter()
                .all(|subscription| subscription.retained.as_ref().unwrap().until == at(2))
        );
    }
}
