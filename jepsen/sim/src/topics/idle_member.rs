//! A shared subscription with a member that stays connected and acknowledges nothing (P26).
//!
//! The other member must get every message that doesn't have to wait for the idle member. In a work queue only the messages that the
//! idle member has received wait. With order per topic, the later messages of their topics wait too.

use std::collections::HashSet;

use fleetline_checker::{History, Kind, Outcome, hash_bytes};
use fleetline_mqtt::QoS;
use fleetline_session::{Event, Message, Session};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::cluster::Balancer;
use super::seen::{TOPICS, stream_topic};
use super::{LIVENESS_TIMEOUT, RunContext};

/// The publisher whose topics are shared. It uses QoS 2 only.
const PUBLISHER: u64 = 1;

pub(super) struct IdleMember {
    /// Each task returns its member's received messages: for the idle member only those of its last connection.
    idle: JoinHandle<Vec<Message>>,
    free: JoinHandle<Vec<Message>>,
    keeps_order: bool,
}

pub(super) async fn start(run_context: &RunContext) -> Result<IdleMember, String> {
    let idle = member(run_context, "idle", true).await?;
    let free = member(run_context, "free", false).await?;
    Ok(IdleMember { idle, free, keeps_order: run_context.cluster.shares_keep_order() })
}

async fn member(
    run_context: &RunContext,
    name: &str,
    is_idle: bool,
) -> Result<JoinHandle<Vec<Message>>, String> {
    let mut session = Session::new(name.to_owned(), "", Balancer(run_context.cluster.clone()));
    session.subscribe(&format!("$share/idle/line/{PUBLISHER}/#"), QoS::AtLeastOnce);
    if is_idle {
        session.stop_acknowledging();
    }
    let subscribed = timeout(LIVENESS_TIMEOUT, session.next()).await;
    subscribed.map_err(|_| format!("liveness: the member {name} can't subscribe in a calm cluster"))?;
    let mut done = run_context.done.clone();
    Ok(tokio::spawn(async move {
        let mut received = Vec::new();
        loop {
            tokio::select! {
                event = session.next() => if let Event::Came(message) = event {
                    received.push((session.connection(), message));
                },
                _ = done.changed() => break,
            }
        }
        received.retain(|(connection, _)| !is_idle || *connection == session.connection());
        received.into_iter().map(|(_, message)| message).collect()
    }))
}

impl IdleMember {
    /// Call it when the readers have been told to end.
    pub(super) async fn verify(self, history: &History) -> Result<(), String> {
        let idle = self.idle.await.map_err(|error| error.to_string())?;
        let free = self.free.await.map_err(|error| error.to_string())?;
        let is_blocked =
            |topic: &String| self.keeps_order && idle.iter().any(|message| message.topic == *topic);
        let topics =
            (0..TOPICS).map(|number| stream_topic(PUBLISHER, number)).filter(|topic| !is_blocked(topic));
        let topics: HashSet<u64> = topics.map(|topic| hash_bytes(topic.as_bytes())).collect();
        let received: HashSet<u64> =
            idle.iter().chain(&free).map(|message| hash_bytes(message.text.as_bytes())).collect();
        let waiting = history.records().iter().filter(|record| {
            record.kind == Kind::Publish
                && record.outcome == Outcome::Ok
                && topics.contains(&record.key)
                && !received.contains(&record.value)
        });
        match waiting.count() {
            0 => Ok(()),
            count => {
                Err(format!("P26: {count} messages of a share wait although a member has room for them"))
            }
        }
    }
}
