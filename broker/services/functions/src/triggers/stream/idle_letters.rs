//! Counts and expires the dead letters that no run holds: those of a function that is disabled, can't run or was removed, and those
//! in a stream that it has left. The leader of each partition does this, and sends nothing.
//!
//! Not here: the dead letters in the partitions that the function reads (`dead_letters`).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_delivery::owners::{Courier, Outlet, Outputs, Owner};
use fleetline_hub::stream::HubError;
use fleetline_runtime::leader::while_leading;
use fleetline_types::{Offset, PartitionId, Term};
use tokio::time::sleep;

use super::dead_letters::load;
use super::{Stop, StreamFunction};
use crate::app::App;
use crate::context::Core;
use crate::ids::dead_letter_owner;

/// Runs until the app has to stop.
pub(crate) async fn count_idle_letters(app: Arc<App>, name: String, mut stop: Stop) {
    let core = &app.core;
    let spec = app.functions.iter().find(|spec| spec.name == name);
    let running = spec.and_then(|spec| StreamFunction::new(&app, spec));
    let idle = || {
        let current = running.as_ref().map(|function| function.rebound().unwrap_or_else(|| function.clone()));
        let read = current.map(|function| function.partitions()).unwrap_or_default();
        let mut partitions = core.all_partitions();
        partitions.retain(|partition| !read.contains(partition));
        partitions
    };
    let owner = dead_letter_owner(&app.name, &name);
    let task = |partition: PartitionId, _: Term| count(core.clone(), owner.clone(), partition);
    tokio::select! {
        () = while_leading(&*core.cluster, idle, task) => {}
        () = stop.stopped() => {}
    }
}

/// Returns if the partition has no dead letters.
async fn count(core: Arc<Core>, owner: String, partition: PartitionId) {
    // The report of a run has a higher term, and takes precedence.
    let courier = Courier::new(core.dead_letters.outbox(&owner), Arc::new(Idle), partition, Term(0));
    let (parked, resending) = (courier.parked(), courier.resending());
    let loading = async {
        // The previous revision may add dead letters until it has stopped on all nodes.
        for pause in [Duration::ZERO, core.options.revoke_grace + core.options.session_timeout] {
            sleep(pause).await;
            load(&courier, partition, core.retry()).await;
        }
        if !parked.is_empty() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = loading => {}
        () = resending => {}
    }
}

/// An owner that has nowhere to send to.
struct Idle;

#[async_trait]
impl Owner for Idle {
    fn outlet(&self) -> Option<Arc<Outlet>> {
        None
    }

    async fn outputs_from(&self, from: Offset, _wait: Duration) -> Result<Outputs, HubError> {
        Ok(Outputs { next: from, ..Outputs::default() })
    }

    async fn rebuild(&self, _offset: Offset, _sender: &str, _is_held: bool) -> Result<Outputs, HubError> {
        Ok(Outputs::default())
    }
}
