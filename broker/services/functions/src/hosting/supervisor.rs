//! The task that runs an app's triggers through all its revisions, and drains the revisions that were replaced.
//!
//! Each function has its own task, which moves to the newest revision when the function's invocations have finished. A stream
//! function stays in its consumer group, and moves one partition at a time (`triggers/stream/member.rs`).
//!
//! A replaced revision has `functionTimeout` to finish. A deletion or a shutdown shortens that to `revoke_grace`, which is
//! also the limit for stream invocations.
//! Triggers end as soon as the node begins to stop. The node keeps its ports open while it waits for them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_runtime::outbound;
use futures::future::join_all;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::app::App;
use crate::config::spec::Trigger;
use crate::options::LOCAL_GRACE;
use crate::triggers::stream::{ScalingOrders, Stop, StreamFunction, count_idle_letters, scale};
use crate::triggers::{blob, queue, timer};

/// How long the triggers stay with the old revision while the new worker starts.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long group members may take to leave, after their invocations have ended.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Stands for the work that belongs to no single function.
const WHOLE_APP: &str = "";

/// A revision with its ID. The ID is dropped when the revision's work has ended.
type Revision = (Arc<App>, Arc<str>);

/// An app that is hosted here.
pub(super) struct Hosted {
    /// The newest revision.
    pub(super) app: Arc<App>,
    /// The reconciler limits the number of revisions.
    successors: mpsc::UnboundedSender<Revision>,
    ending: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Hosted {
    pub(super) fn new(first: Revision, orders: Arc<ScalingOrders>) -> Hosted {
        let (app, ending) = (first.0.clone(), CancellationToken::new());
        let (successors, received) = mpsc::unbounded_channel();
        let task = AbortOnDropHandle::new(tokio::spawn(supervise(first, received, orders, ending.clone())));
        Hosted { app, successors, ending, task }
    }

    pub(super) fn replace(&mut self, next: Revision) {
        self.app = next.0.clone();
        drop(self.successors.send(next));
    }

    /// Stops the app gracefully.
    pub(super) async fn retire(self) {
        self.ending.cancel();
        drop(self.successors);
        drop(self.task.await);
    }
}

async fn supervise(
    (mut app, mut id): Revision,
    mut successors: mpsc::UnboundedReceiver<Revision>,
    orders: Arc<ScalingOrders>,
    ending: CancellationToken,
) {
    let mut functions = HashMap::<String, watch::Sender<Arc<App>>>::new();
    let (mut triggers, mut draining, cutoff) = (JoinSet::new(), JoinSet::new(), CancellationToken::new());
    while !ending.is_cancelled() || !successors.is_empty() {
        app.has_taken_over.send_replace(true);
        functions.values().for_each(|function| drop(function.send_replace(app.clone())));
        for name in app.functions.iter().map(|spec| spec.name.as_str()).chain([WHOLE_APP]) {
            functions.entry(name.to_owned()).or_insert_with(|| {
                let (sender, revisions) = watch::channel(app.clone());
                triggers.spawn(follow(name.to_owned(), revisions, orders.clone()));
                sender
            });
        }
        let Some((next, next_id)) = successors.recv().await else { break };
        // A function that is disabled or removed doesn't wait for the new worker.
        let is_off =
            |name: &str| name != WHOLE_APP && next.function(name).is_none_or(|spec| spec.active().is_none());
        functions
            .iter()
            .filter(|(name, _)| is_off(name))
            .for_each(|(_, off)| drop(off.send_replace(next.clone())));
        if app.is_debugged {
            // The new worker needs the debugger's port.
            app.stop().await;
        }
        next.has_taken_over.send_replace(true);
        if app.is_warm() {
            let _ = ending.run_until_cancelled(timeout(WARM_UP_TIMEOUT, next.warm_up())).await;
        }
        app.core.outages.forget_app(&app.name);
        let (old, old_id) = (std::mem::replace(&mut app, next), std::mem::replace(&mut id, next_id));
        while draining.try_join_next().is_some() {}
        draining.spawn(drain(old, Some(old_id), cutoff.clone()));
    }
    drop(functions);
    draining.spawn(drain(app.clone(), None, cutoff.clone()));
    let grace = app.core.options.revoke_grace.saturating_sub(app.core.cluster.open_calls().since_stop());
    for limit in [grace, LEAVE_TIMEOUT] {
        drop(timeout(limit, async { while triggers.join_next().await.is_some() {} }).await);
        cutoff.cancel();
    }
    triggers.shutdown().await;
    app.core.outages.forget_app(&app.name);
    drop(id);
    while draining.join_next().await.is_some() {}
}

/// Stops a revision's workers when its triggers and accepted requests have finished.
async fn drain(app: Arc<App>, _id: Option<Arc<str>>, cutoff: CancellationToken) {
    app.calls.close();
    if cutoff.run_until_cancelled(timeout(app.host.function_timeout, app.calls.wait())).await.is_none() {
        app.cutoff.cancel();
    }
    let grace = app.local().map_or(app.core.options.stop_grace, |_| LOCAL_GRACE);
    drop(timeout(grace, app.calls.wait()).await);
    app.stop().await;
}

/// Runs the trigger of one function in one revision at a time, until the sender is dropped or the node stops.
async fn follow(name: String, mut revisions: watch::Receiver<Arc<App>>, orders: Arc<ScalingOrders>) {
    let reader =
        |app: &Arc<App>| StreamFunction::new(app, app.functions.iter().find(|spec| spec.name == name)?);
    let gate = revisions.borrow().core.cluster.open_calls().of_node().clone();
    while revisions.has_changed().is_ok() {
        let Some(_open) = gate.try_open() else { return };
        let app = revisions.borrow_and_update().clone();
        let (readers, (stopping, stop)) = (reader(&app).map(watch::Sender::new), Stop::new());
        let stream = readers.as_ref().map(|readers| (readers.subscribe(), orders.clone()));
        let trigger = AbortOnDropHandle::new(tokio::spawn(run(app, name.clone(), stream, stop)));
        while let Some(Ok(())) = gate.unless_paused(revisions.changed()).await {
            let next = reader(&revisions.borrow_and_update());
            let Some((readers, next)) = readers.as_ref().zip(next) else { break };
            readers.send_replace(next);
        }
        drop(stopping);
        if let Err(error) = trigger.await {
            tracing::error!(%error, function = name, "a part of a function app failed");
        }
    }
}

type StreamTrigger = (watch::Receiver<Arc<StreamFunction>>, Arc<ScalingOrders>);

async fn run(app: Arc<App>, name: String, stream: Option<StreamTrigger>, mut stop: Stop) {
    // After a restore, users' code runs only on request until the operator allows more.
    tokio::select! {
        biased;
        () = stop.stopped() => return,
        () = outbound::allowed(app.core.cluster.as_ref()) => {}
    }
    if let Some((readers, orders)) = stream {
        drop(app);
        return scale(readers, orders, stop).await;
    }
    if name == WHOLE_APP {
        if app.local().is_some() {
            app.start_ahead();
        }
        let count = |owner: &String| count_idle_letters(app.clone(), owner.clone(), stop.clone());
        join_all(app.dead_letter_owners.iter().map(count).collect::<Vec<_>>()).await;
    }
    let Some(spec) = app.functions.iter().find(|spec| spec.name == name) else { return };
    let trigger = async {
        let (app, own) = (app.clone(), spec.clone());
        match spec.active() {
            Some(Trigger::Timer(timer)) => timer::run(app, own, timer.as_ref().clone(), stop).await,
            Some(Trigger::Queue(_)) => queue::run(app, own, stop).await,
            Some(Trigger::Blob(_)) => {
                tokio::join!(queue::run(app.clone(), own.clone(), stop.clone()), blob::watch(app, own, stop));
            }
            _ => {}
        }
    };
    app.until_cutoff(trigger).await;
}
