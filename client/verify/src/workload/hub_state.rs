//! Notices that the hub has gone back in time, or has lost the run's stream. The other clients would only see errors then.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Context;
use crate::event::Event;

const INTERVAL: Duration = Duration::from_secs(1);
/// How often in a row the stream must be missing. A node that has just started may not know it yet.
const MISSING_MIN: u32 = 3;

pub async fn watch(context: Arc<Context>) {
    let name = context.name.to_string();
    let mut missing = 0;
    while missing < MISSING_MIN {
        sleep(INTERVAL).await;
        // Without a leader of the control group, a node answers with the streams that it knows.
        if check_era(&context).await
            && let Ok(streams) = context.access.client.admin().streams().await
        {
            missing = if streams.iter().any(|stream| stream.name == name) { 0 } else { missing + 1 };
        }
    }
    context.journal.record(vanished("stream", &name));
}

/// Records a restore or a recovery since the start. Returns whether the control group is known to have a leader.
pub async fn check_era(context: &Context) -> bool {
    let Ok(metadata) = context.access.client.admin().metadata().await else { return false };
    if metadata.era > context.start.era {
        context.journal.record(Event::Restored);
    }
    metadata.control_leader.is_some()
}

pub fn vanished(kind: &str, name: &str) -> Event {
    Event::Vanished(format!(
        "the run's {kind} {name} no longer exists: somebody has deleted it, or the hub has gone back to an older state"
    ))
}
