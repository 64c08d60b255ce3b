//! Triggers that read the stream. Each function has one consumer group member on each active node, and one processor
//! (a *run*) for each partition that the member owns.
//!
//! ```text
//!  scaler ─► member ── join, heartbeat ──► coordinator
//!              │ a run per owned partition
//!              ▼
//!  run: claim ─► read ─► batch ─► attempt ─► effects elsewhere ─► commit ─┐
//!                  ▲                │ failed: wait, again; dead letter    │
//!                  └────────────────┴─────────────────────────────────────┘
//! ```
//!
//! Invariants:
//! 1. A partition's batches are processed in order. The next batch starts once the previous batch's changes are stored.
//! 2. A batch's changes to its own partition are in the entry that stores its checkpoint, so they are applied exactly
//!    once (P15). A fenced run changes nothing.
//! 3. The checkpoint passes a record only if its function succeeded, if it is stored as a dead letter, or if it is in its
//!    sender's backlog (`partition/deferred.rs`).
//! 4. A record becomes a dead letter only if the function succeeds with other records. Otherwise the partition waits.
//!
//! A function on a named stream has no device in its partition. Its checkpoint's entry holds only its state, and all
//! outputs are delivered before that entry, at least once.

pub(crate) mod backlogs;
mod batch;
mod batch_size;
mod checkpoint;
mod checkpoint_move;
mod commit;
mod consumer_group;
mod dead_letters;
mod idle_letters;
mod lag;
mod lookahead;
mod member;
mod partition;
mod readers;
mod report;
mod retries;
mod scaler;
mod suspects;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use fleetline_bindings::placement::event_hub;
use fleetline_hub::named_streams::NamedStream;
use fleetline_types::PartitionId;
use tokio::sync::watch;

use crate::app::App;
use crate::bindings::records::StreamRecord;
use crate::config::spec::{FunctionSpec, StreamKind, StreamTrigger, Trigger};
use crate::context::Core;
use crate::recent_results::RecentResults;
use crate::stats::FunctionStats;

pub(crate) use consumer_group::{GroupNames, group_of, is_group_of_app, private_prefix};
pub(crate) use idle_letters::count_idle_letters;
pub(crate) use lag::watch_lag;
pub(crate) use readers::FunctionReaders;
pub(crate) use scaler::{ScalingOrders, hand_over, rank, scale};

/// A function that the stream starts, on this node.
#[derive(Clone)]
pub(crate) struct StreamFunction {
    pub(crate) core: Arc<Core>,
    pub(crate) app: Arc<App>,
    pub(crate) spec: Arc<FunctionSpec>,
    pub(crate) trigger: StreamTrigger,
    /// The trigger's named stream, while that stream exists.
    stream: Option<NamedStream>,
    /// The stream was created after the trigger was deployed, so all of its records are new to the function.
    is_stream_new: bool,
    /// The consumer group that it reads with: one of `names`.
    pub(crate) group: String,
    names: GroupNames,
    /// A run has found that the function has moved to its private group.
    has_moved: Arc<AtomicBool>,
    pub(crate) stats: Arc<FunctionStats>,
    recent: Arc<RecentResults>,
}

impl StreamFunction {
    /// `None` if the function has no active stream trigger.
    pub(crate) fn new(app: &Arc<App>, spec: &Arc<FunctionSpec>) -> Option<Arc<StreamFunction>> {
        StreamFunction::of(app, spec).filter(|_| !spec.disabled)
    }

    /// The same, also for a disabled function.
    pub(crate) fn of(app: &Arc<App>, spec: &Arc<FunctionSpec>) -> Option<Arc<StreamFunction>> {
        let Ok(Trigger::Stream(trigger)) = &spec.trigger else { return None };
        let names = GroupNames::of(&app.name, spec)?;
        let group = app.private_groups.get(&names.private).unwrap_or(&names.plain).clone();
        let mut trigger = StreamTrigger {
            event_hub: event_hub(&trigger.hub_name, &app.core.hub_name()),
            ..trigger.clone()
        };
        let is_named =
            |name: &String| trigger.kind == StreamKind::Events && app.stored.named_streams.contains(name);
        let named_stream =
            trigger.named_stream.clone().or_else(|| trigger.event_hub.clone().filter(is_named));
        let stream = named_stream.as_deref().and_then(|name| app.core.stream(name));
        let first =
            named_stream.as_deref().and_then(|name| app.stored.first_streams.get(&names.on_stream(name)));
        let is_stream_new = stream.as_ref().zip(first).is_some_and(|(stream, first)| stream.number != *first);
        trigger.named_stream = named_stream;
        Some(Arc::new(StreamFunction {
            core: app.core.clone(),
            app: app.clone(),
            spec: spec.clone(),
            trigger,
            stream,
            is_stream_new,
            group,
            names,
            has_moved: Arc::default(),
            stats: app.core.stats(&app.name, &spec.name),
            recent: app.recent.get(&spec.name).cloned().unwrap_or_default(),
        }))
    }

    /// The same function with the current definition of its named stream, if the stream was deleted or created again.
    fn rebound(&self) -> Option<Arc<StreamFunction>> {
        let stream = self.core.stream(self.trigger.named_stream.as_deref()?);
        let number = |stream: Option<&NamedStream>| stream.map(|stream| stream.number);
        let has_changed = number(stream.as_ref()) != number(self.stream.as_ref());
        has_changed.then(|| Arc::new(StreamFunction { stream, is_stream_new: true, ..self.clone() }))
    }

    /// The name of the trigger's named stream, while that stream doesn't exist.
    fn missing_stream(&self) -> Option<&str> {
        self.trigger.named_stream.as_deref().filter(|_| self.stream.is_none())
    }

    /// The records with the same result keep their order. A queue's messages without a key have no order.
    fn sender_of(&self, record: &StreamRecord) -> Bytes {
        if self.trigger.kind == StreamKind::ServiceBus && record.view.device.is_empty() {
            return format!("#{}", record.offset).into();
        }
        record.view.device.clone()
    }

    /// The key of the document with its waiting senders, in each partition.
    fn backlogs_key(&self) -> String {
        backlogs::key(&self.app, &self.spec.name, &self.names)
    }

    /// The partitions that the function reads.
    fn partitions(&self) -> Vec<PartitionId> {
        match self.trigger.named_stream {
            Some(_) => self.stream.iter().flat_map(NamedStream::partition_ids).collect(),
            None => self.core.partitions().collect(),
        }
    }

    /// The name of a consumer group at its coordinator. Claims and checkpoints use the plain name.
    fn coordinated(&self, group: &str) -> String {
        self.stream.as_ref().map_or_else(|| group.to_owned(), |stream| stream.group_name(group))
    }

    /// Whether another revision of the function can continue this revision's membership in the consumer group.
    fn shares_group_with(&self, other: &StreamFunction) -> bool {
        self.coordinated(&self.group) == other.coordinated(&other.group)
            && self.partitions() == other.partitions()
    }

    /// The name that marks the records that this function wrote.
    pub(crate) fn origin(&self) -> String {
        format!("{}/{}", self.app.name, self.spec.name)
    }
}

/// A signal to stop gracefully.
#[derive(Clone, Debug)]
pub(crate) struct Stop(watch::Receiver<bool>);

impl Stop {
    /// The sender says `true`, or is dropped.
    pub(crate) fn new() -> (watch::Sender<bool>, Stop) {
        let (sender, receiver) = watch::channel(false);
        (sender, Stop(receiver))
    }

    pub(crate) fn is_set(&self) -> bool {
        *self.0.borrow() || self.0.has_changed().is_err()
    }

    /// The signal, for [`crate::app::InvokeOptions::stop`].
    pub(crate) fn signal(&self) -> watch::Receiver<bool> {
        self.0.clone()
    }

    /// Returns when it has to stop.
    pub(crate) async fn stopped(&mut self) {
        drop(self.0.wait_for(|stop| *stop).await);
    }

    /// Sleeps; returns `false` if the signal came first.
    pub(crate) async fn sleep(&mut self, time: std::time::Duration) -> bool {
        if self.is_set() {
            return false;
        }
        tokio::select! {
            () = tokio::time::sleep(time) => true,
            () = self.stopped() => false,
        }
    }
}
