//! Adds, replaces or removes a topic rule.
//!
//! Nothing is moved. A rule changes only while nothing depends on the partitions of its topics: no retained message or will below
//! the prefix, no subscription or bridge that would reach other partitions afterwards, and no stored message. The last condition
//! can be relaxed to "no recent message".
//!
//! The conditions are checked twice. The first check doesn't affect clients. During the second check, the prefix is closed on
//! every node (`topic_rules::placement`), so the conditions stay true until the new rule applies.

use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;
use fleetline_topics::message;
use fleetline_types::{NodeId, PartitionId, TimestampMs};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::broker::Broker;
use crate::error::TopicsError;
use crate::rpc::CallNumber;
use crate::sessions::rows::StoredSession;
use crate::shared_subscriptions::rows::SHARE;
use crate::topic_rules::placement::{Change, RulesSetting, RulesVersion, SETTING, changing};

#[cfg(test)]
mod tests;

/// Asks a node about a planned change: the setting's version that closes the prefix (0 before that), and the setting. The
/// response is a filter that prevents the change, or empty.
pub(crate) const RULE_CHANGE: Method<(u64, RulesSetting), String> = CallNumber::RuleChange.method(
    Codec::new(
        |(version, stored)| [&version.to_le_bytes()[..], &stored.encode()].concat().into(),
        |bytes| {
            let (version, stored) = bytes.split_first_chunk::<8>().ok_or("the request is too short")?;
            Ok((
                u64::from_le_bytes(*version),
                serde_json::from_slice(stored).map_err(|error| error.to_string())?,
            ))
        },
    ),
    Codec::TEXT,
);
/// A message that is newer than this shows that the prefix still has publishers.
const QUIET_MS: u64 = 10_000;
/// How long messages that a node accepted before it closed the prefix get to reach the log.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// How long a node may take to learn of the change.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the log is searched for stored messages.
const LOG_SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Sessions that are read at a time.
const SESSIONS_PAGE: usize = 1000;

fn in_use(reason: &str) -> TopicsError {
    TopicsError::Refused(format!("the rule can't change now: {reason}"))
}

/// Waits until this node knows the version of the rules that closes the prefix, and would still know it after a crash.
pub(crate) async fn confirm_rules_version(cluster: &dyn Cluster, version: u64) -> Result<(), String> {
    let mut changes = cluster.changes();
    let known = changes.wait_for(|_| cluster.setting(SETTING).version >= version);
    if !timeout(CONFIRM_TIMEOUT, async { known.await.is_ok() }).await.unwrap_or(false) {
        return Err("the node lags behind the control group".to_owned());
    }
    cluster.persist_settings().await.map_err(|error| error.to_string())
}

impl Broker {
    /// A filter of this node's subscribers that would reach other partitions after the change.
    pub(crate) fn moved_filter(&self, planned: &RulesVersion) -> Option<String> {
        self.placement.refresh();
        self.partitions().find_map(|partition| {
            self.tails.tail(partition).find_filter(|filter| planned.moves_filter(filter))
        })
    }

    /// Changes a rule. With `ignore_stored`, older messages below the prefix may remain in the log.
    ///
    /// # Errors
    /// `Refused` with what is in the way; nothing has changed then.
    pub(crate) async fn change_rule(&self, change: Change, ignore_stored: bool) -> Result<(), TopicsError> {
        let current = self.placement.refresh();
        if current.stored.change.is_some() {
            return Err(changing().into());
        }
        let filter = [&change.prefix, "/#"].concat();
        let started_ms = self.devices.now_ms();
        let stored = RulesSetting { change: Some(change), ..current.stored.clone() };
        let planned = RulesVersion::new(current.version + 1, stored).map_err(TopicsError::Refused)?;
        let changed = planned.stored.clone().changed();
        if changed == current.stored {
            return Ok(());
        }
        let recent = ReadFrom::Time(TimestampMs(started_ms.saturating_sub(QUIET_MS)));
        self.check_unused(&planned, &filter, (recent, false)).await?;
        if !ignore_stored {
            // In this order, because a message is copied before it leaves the log.
            self.check_log(&filter, ReadFrom::Earliest).await?;
            self.check_backlogs(&filter).await?;
        }

        self.devices.put_setting(SETTING, planned.stored.encode(), current.version).await?;
        if let Err(error) = self.check_unused(&planned, &filter, (recent, true)).await {
            self.placement.cancel(&planned).await;
            return Err(error);
        }
        let changed =
            RulesSetting { changes: changed.changes + 1, changed_ms: self.devices.now_ms(), ..changed };
        self.devices.put_setting(SETTING, changed.encode(), planned.version).await?;
        self.placement.refresh();
        tracing::info!(rules = ?changed.rules, "the topic rules have changed");
        Ok(())
    }

    /// Checks every condition except older messages. `is_closed`: the setting already holds the planned change.
    async fn check_unused(
        &self,
        planned: &RulesVersion,
        filter: &str,
        (recent, is_closed): (ReadFrom, bool),
    ) -> Result<(), TopicsError> {
        // Version 0 asks only for subscriptions.
        let version = if is_closed { planned.version } else { 0 };
        let question = (version, planned.stored.clone());
        let nodes = self.cluster.hub().metadata().nodes;
        try_join_all(nodes.iter().map(|info| self.ask_node(info.node, &question))).await?;
        if is_closed {
            sleep(SETTLE_DELAY).await;
        }
        let settings = self.devices.settings();
        for (name, bridge) in settings.get(&MQTT_BRIDGES) {
            if let Some(route) = bridge.to.iter().find(|route| planned.moves_filter(&route.filter)) {
                return Err(in_use(&format!("the bridge {name} forwards {:?}", route.filter)));
            }
        }
        for partition in self.partitions() {
            check_documents(self, planned, partition).await?;
        }
        self.check_log(filter, recent).await?;
        // Expired messages count too, until the partition has removed them.
        let mut retained = self.retained.cursor(filter);
        while self.retained.read_retained(&mut retained, |_| None).await? {
            if let Some((_, message)) = retained.take() {
                return Err(in_use(&format!(
                    "{:?} has a retained message; remove it first",
                    message.topic()
                )));
            }
        }
        Ok(())
    }

    async fn ask_node(&self, node: NodeId, question: &(u64, RulesSetting)) -> Result<(), TopicsError> {
        match RULE_CHANGE.call(&*self.cluster, node, question, 2 * CONFIRM_TIMEOUT).await {
            Ok(filter) if filter.is_empty() => Ok(()),
            Ok(filter) => Err(in_use(&format!("a client of node {} is subscribed to {filter:?}", node.0))),
            Err(error) => {
                tracing::info!(%node, %error, "a node doesn't confirm the change of a topic rule");
                Err(in_use(&format!("every node must confirm it, and node {} doesn't answer", node.0)))
            }
        }
    }

    /// Refuses if a backlog keeps a message for the filter. Newer messages in another partition could overtake it.
    async fn check_backlogs(&self, filter: &str) -> Result<(), TopicsError> {
        let advice = "connect or delete the sessions that are behind, or pass --ignore-stored";
        for partition in self.reached(filter) {
            let Ok(found) = timeout(LOG_SEARCH_TIMEOUT, self.backlogs.find_topic(partition, filter)).await
            else {
                return Err(in_use(&format!("searching the waiting messages takes too long; {advice}")));
            };
            if let Some(topic) = found? {
                return Err(in_use(&format!("a message of {topic:?} waits for a session; {advice}")));
            }
        }
        Ok(())
    }

    /// Refuses if the log has a message for the filter from `from` on.
    async fn check_log(&self, filter: &str, from: ReadFrom) -> Result<(), TopicsError> {
        let hub = self.cluster.hub();
        let deadline = Instant::now() + LOG_SEARCH_TIMEOUT;
        let advice = match from {
            ReadFrom::Earliest => {
                "wait until retention has removed the stored messages, or pass --ignore-stored"
            }
            _ => "stop its publishers for ten seconds",
        };
        for partition in self.reached(filter) {
            let end = self.tails.tail(partition).end().await?;
            let mut at = hub.resolve(partition, from).await?;
            while at < end {
                if Instant::now() >= deadline {
                    return Err(in_use(&format!(
                        "searching the log for {filter:?} takes too long; {advice}"
                    )));
                }
                let page = match self.tails.read(partition, at, std::iter::once(filter)).await {
                    Err(HubError::OffsetGone { start, .. }) => {
                        at = start;
                        continue;
                    }
                    page => page?,
                };
                let is_below = |topic: &&str| fleetline_topics::matching::matches(filter, topic);
                if let Some(topic) = page.messages.iter().map(|message| message.topic()).find(is_below) {
                    return Err(in_use(&format!("the log has a message of {topic:?}; {advice}")));
                }
                at = page.next;
            }
        }
        Ok(())
    }
}

/// Refuses if a session or a shared subscription whose documents lie in this partition depends on the old placement.
async fn check_documents(
    broker: &Broker,
    planned: &RulesVersion,
    partition: PartitionId,
) -> Result<(), TopicsError> {
    for share in broker.documents.keys(partition, SHARE).await? {
        if share.split_once('/').is_some_and(|(_, filter)| planned.moves_filter(filter)) {
            return Err(in_use(&format!("there is a shared subscription {share:?}")));
        }
    }
    let mut from = String::new();
    loop {
        let sessions = broker.sessions.list(partition, &from, SESSIONS_PAGE).await?;
        let Some(last) = sessions.last() else { return Ok(()) };
        from = format!("{}\0", last.client);
        for StoredSession { client, row: mut session, extension, .. } in sessions {
            if broker.sessions.read_segments(&client, &mut session, &extension).await?.is_none() {
                return Err(in_use(&format!("the subscriptions of {client:?} are changing; try again")));
            }
            if let Some(row) = session.subscriptions.iter().find(|row| planned.moves_filter(&row.filter)) {
                return Err(in_use(&format!("the session of {client:?} is subscribed to {:?}", row.filter)));
            }
            let wills = session.will.iter().chain(&session.due);
            let mut wills = wills.filter_map(|will| message::of_document(&will.batch));
            if let Some(will) = wills.find(|will| planned.moves_topic(will.topic())) {
                return Err(in_use(&format!("{client:?} has a will for {:?}", will.topic())));
            }
        }
    }
}
