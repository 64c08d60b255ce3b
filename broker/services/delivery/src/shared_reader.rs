//! [`SharedReader`], which reads a partition for all endpoints that have nothing to deliver.
//!
//! Such an endpoint's follower joins as a [`Member`], and sleeps. The reader evaluates each page for all members in one pass, so a
//! record is read and parsed once. A member without outputs advances, and isn't woken. Any other member is dismissed: with its
//! outputs, or to read the next records by itself, if they need a window, much memory or the report of a loss.
//!
//! Members that are behind, as after a restart, share a second loop. So they don't delay the members at the end of the log.
//!
//! Invariants:
//! 1. The reader never waits for a follower or a destination, and keeps no record after a page.
//! 2. A member's place passes only records without outputs, and changes only while it is a member.
//!
//! Not here: checkpoints and deliveries (`follower`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_routes::Rules;
use fleetline_runtime::losses;
use fleetline_runtime::page::Page;
use fleetline_types::Offset;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::active_endpoint::{ActiveEndpoint, Plan, Target};
use crate::outputs::Outputs;
use crate::owner_name::reader_id;
use crate::parked::Parking;
use crate::progress::PartitionProgress;
use crate::route_matching::{Part, Selection, Selector, select_together};
use crate::route_versions::History;
use crate::route_versions::reader::{Reader, Span};

/// The size of a page, also for a follower that reads by itself.
pub(crate) const READ_BYTES: u64 = 1 << 20;
/// The longest time that a read waits for records.
pub(crate) const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How many pages a node reads at once for members that are behind. Each such read can take a thread.
pub(crate) const BACKLOG_READS: usize = 4;
/// Positions that differ by at most this many records are read together.
const NEAR_RECORDS: u64 = 1000;
/// How many followers of a partition load or save their state at once. Each such request takes about 30 KiB.
const CHORES: usize = 2;

/// The position of a follower.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    /// The first record that isn't finished.
    pub(crate) next: Offset,
    /// See [`Cursor::save_limit`](fleetline_runtime::cursor::Cursor::save_limit).
    pub(crate) save_limit: Option<Offset>,
    /// The records before this offset are in the counts of the routes.
    pub(crate) counted: Offset,
}

impl Place {
    /// The first record that may have to be evaluated again.
    pub(crate) fn confirmed(self) -> Offset {
        self.save_limit.map_or(self.next, |limit| limit.min(self.next))
    }
}

/// The courier that takes the outputs of a member.
pub(crate) struct Receiver {
    pub(crate) parking: Arc<Parking>,
    pub(crate) outputs_max: usize,
}

/// Why a membership has ended.
pub(crate) enum Dismissal {
    /// The follower has left, or its plan has changed.
    Left,
    /// The follower must read the next page by itself.
    Alone,
    /// These are the outputs from the member's place on.
    Matched(Outputs),
}

/// The loop that reads for a member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    End,
    Backlog,
}

struct State {
    place: Place,
    lane: Lane,
    /// When it has joined, or has last been given a page.
    served_at: Instant,
    dismissal: Option<Dismissal>,
}

/// One endpoint for which the partition is read.
pub(crate) struct Member {
    endpoint: Arc<ActiveEndpoint>,
    plan: Arc<Plan>,
    reader: Arc<Reader>,
    progress: Arc<PartitionProgress>,
    /// `None` for a follower that has just started. It reads the page with its first outputs again.
    receiver: Option<Receiver>,
    state: Mutex<State>,
    dismissed: Notify,
}

impl Member {
    pub(crate) fn new(
        endpoint: Arc<ActiveEndpoint>,
        plan: Arc<Plan>,
        reader: Arc<Reader>,
        progress: Arc<PartitionProgress>,
        receiver: Option<Receiver>,
        place: Place,
    ) -> Arc<Member> {
        let state =
            Mutex::new(State { place, lane: Lane::Backlog, served_at: Instant::now(), dismissal: None });
        Arc::new(Member { endpoint, plan, reader, progress, receiver, state, dismissed: Notify::new() })
    }

    /// Its place, if it is still in this lane.
    fn place_in(&self, lane: Lane) -> Option<Place> {
        let state = self.state.lock();
        (state.lane == lane && state.dismissal.is_none()).then_some(state.place)
    }

    fn dismiss(&self, dismissal: Dismissal) {
        self.state.lock().dismissal.get_or_insert(dismissal);
        self.dismissed.notify_one();
    }

    /// The rules of the plan, if a route reads the partition.
    fn rules(&self) -> Option<&Rules> {
        let pipeline = self.plan.pipeline.as_ref().ok().filter(|pipeline| pipeline.reads(&self.reader))?;
        Some(&*pipeline.rules)
    }

    /// Counts a selection from the member's place on, and hands its outputs over or passes its records.
    fn apply(&self, page: &Page, is_confirmed: bool, selection: Selection) {
        let has_outputs = !selection.outputs.is_empty();
        let has_own_follower =
            self.plan.pipeline.as_ref().is_ok_and(|found| matches!(found.target, Target::Own(..)));
        if has_outputs && (self.receiver.is_none() || has_own_follower) {
            // The follower reads and counts these records again.
            return self.dismiss(Dismissal::Alone);
        }
        let state = &mut *self.state.lock();
        if state.dismissal.is_some() {
            return;
        }
        let place = &mut state.place;
        place.save_limit = (!is_confirmed).then_some(place.save_limit.unwrap_or(place.next));
        if selection.matched + selection.unmatched > 0 {
            self.progress.count(&selection);
            place.counted = place.counted.max(selection.counted_until());
        }
        if has_outputs {
            state.dismissal = Some(Dismissal::Matched(selection.into_outputs(page)));
        } else {
            let next = selection.next;
            place.next = next;
            self.progress.advanced(next);
            if let Some(receiver) = &self.receiver {
                receiver.parking.pass(place.confirmed());
            }
            self.reader.windows.release(next);
            state.lane = if page.lag_from(next) == 0 { Lane::End } else { Lane::Backlog };
            state.served_at = Instant::now();
            state.dismissal = selection.is_cut_short.then_some(Dismissal::Alone);
        }
        if state.dismissal.is_some() {
            self.dismissed.notify_one();
        }
    }
}

/// A follower's handle of its membership, which ends when this is dropped.
pub(crate) struct Membership {
    shared: Arc<SharedReader>,
    member: Arc<Member>,
}

impl Membership {
    pub(crate) fn place(&self) -> Place {
        self.member.state.lock().place
    }

    /// Waits until the reader has dismissed the member.
    pub(crate) async fn dismissed(&self) {
        self.member.dismissed.notified().await;
    }

    /// Ends the membership, and returns the final place.
    pub(crate) fn leave(&self) -> (Place, Dismissal) {
        let mut state = self.member.state.lock();
        (state.place, state.dismissal.replace(Dismissal::Left).unwrap_or(Dismissal::Left))
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.leave();
        self.shared.members.lock().retain(|other| !Arc::ptr_eq(other, &self.member));
    }
}

/// The reader of a partition that this node leads.
pub(crate) struct SharedReader {
    cluster: Arc<dyn Cluster>,
    hub: Arc<dyn Hub>,
    pub(crate) history: Arc<History>,
    /// The turns of the followers for [`CHORES`], which they all have at the same moments.
    pub(crate) chores: Semaphore,
    /// The node's turns for [`BACKLOG_READS`].
    backlog_reads: Arc<Semaphore>,
    members: Mutex<Vec<Arc<Member>>>,
    /// The end of the partition at the latest read.
    end: Mutex<Offset>,
    /// Notified when a member may have entered a lane.
    entered: [Notify; 2],
    has_run: AtomicBool,
}

/// Tasks are restarted when their reader is another instance.
impl PartialEq for SharedReader {
    fn eq(&self, other: &SharedReader) -> bool {
        std::ptr::eq(self, other)
    }
}

impl SharedReader {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        history: Arc<History>,
        backlog_reads: Arc<Semaphore>,
    ) -> Arc<SharedReader> {
        Arc::new(SharedReader {
            hub: cluster.hub(),
            cluster,
            history,
            chores: Semaphore::new(CHORES),
            backlog_reads,
            members: Mutex::default(),
            end: Mutex::default(),
            entered: Default::default(),
            has_run: AtomicBool::new(false),
        })
    }

    /// Adds a member. A follower that has just started counts as behind, because its records may not be in memory.
    pub(crate) fn join(self: &Arc<Self>, member: Arc<Member>) -> Membership {
        let end = *self.end.lock();
        let lane = {
            let mut state = member.state.lock();
            if member.receiver.is_some() && state.place.next.plus(NEAR_RECORDS) >= end {
                state.lane = Lane::End;
            }
            state.lane
        };
        self.members.lock().push(member.clone());
        self.entered[lane as usize].notify_one();
        Membership { shared: self.clone(), member }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        if self.has_run.swap(true, Ordering::Relaxed) {
            // The task has panicked. Each member passes that page by itself, so that only the faulty member stops.
            self.members.lock().iter().for_each(|member| member.dismiss(Dismissal::Alone));
        }
        tokio::join!(biased; self.follow_end(), self.follow_backlogs());
    }

    fn members_of(&self, lane: Lane) -> Vec<(Arc<Member>, Place)> {
        let members = self.members.lock();
        members
            .iter()
            .filter_map(|member| member.place_in(lane).map(|place| (member.clone(), place)))
            .collect()
    }

    fn first_at_end(&self) -> Option<Offset> {
        self.members
            .lock()
            .iter()
            .filter_map(|member| member.place_in(Lane::End))
            .map(|place| place.next)
            .min()
    }

    async fn follow_end(&self) {
        let entered = &self.entered[Lane::End as usize];
        loop {
            let Some(from) = self.first_at_end() else {
                entered.notified().await;
                continue;
            };
            let overtaken = async {
                entered.notified().await;
                while self.first_at_end() >= Some(from) {
                    entered.notified().await;
                }
            };
            let page = tokio::select! {
                biased;
                page = Page::read(&*self.hub, self.history.partition, from, READ_BYTES, IDLE_READ_TIMEOUT) => page,
                () = overtaken => continue,
            };
            self.serve(Lane::End, from, page, Lane::Backlog).await;
        }
    }

    /// Starts near the member that has waited longest, so that a long backlog doesn't delay a short backlog.
    fn next_backlog(&self) -> Option<Offset> {
        let members = self.members_of(Lane::Backlog);
        let (_, chosen) = members.iter().min_by_key(|(member, _)| member.state.lock().served_at)?;
        members
            .iter()
            .map(|(_, place)| place.next)
            .filter(|next| next.plus(NEAR_RECORDS) >= chosen.next)
            .min()
    }

    async fn follow_backlogs(&self) {
        loop {
            self.entered[Lane::Backlog as usize].notified().await;
            while let Some(from) = self.next_backlog() {
                let turn = self.backlog_reads.acquire().await;
                let page =
                    Page::read(&*self.hub, self.history.partition, from, READ_BYTES, Duration::ZERO).await;
                drop(turn);
                self.serve(Lane::Backlog, from, page, Lane::End).await;
            }
        }
    }

    /// Gives the result of a read to the members of a lane. They can move to the `other` lane.
    async fn serve(&self, lane: Lane, from: Offset, page: Result<Page, HubError>, other: Lane) {
        let last = page.as_ref().map_or(from, |page| page.next);
        let mut members = self.members_of(lane);
        members.retain(|(_, place)| (from..=last).contains(&place.next));
        let outcome = match page {
            Ok(page) => self.evaluate(&page, &members).await,
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            // Each follower then meets the error itself, and pauses.
            members.iter().for_each(|(member, _)| member.dismiss(Dismissal::Alone));
        }
        if members.iter().any(|(member, _)| member.place_in(other).is_some()) {
            self.entered[other as usize].notify_one();
        }
        drop(members);
        // Reading and evaluating don't have to suspend the task.
        tokio::task::coop::consume_budget().await;
    }

    async fn evaluate(&self, page: &Page, members: &[(Arc<Member>, Place)]) -> Result<(), HubError> {
        let read_at = Instant::now();
        *self.end.lock() = page.end;
        let is_confirmed = self.history.confirm(page.end).await?;
        let mut routed: Vec<(&Arc<Member>, Place, &Rules, Span)> = Vec::new();
        for (member, place) in members {
            // The setting may have changed during the read.
            if !member.endpoint.usable_plan().is_some_and(|plan| Arc::ptr_eq(&plan, &member.plan)) {
                member.dismiss(Dismissal::Left);
                continue;
            }
            let Some(rules) = member.rules().filter(|_| place.next < page.next) else {
                member.apply(page, is_confirmed, Selection::without_outputs(page.next));
                continue;
            };
            let span = if place.next < page.first {
                None
            } else {
                member.reader.span(place.next..page.next).await.ok()
            };
            match span.filter(|span| span.is_exact && span.rules_or(rules).window_ms().is_none()) {
                Some(span) => routed.push((member, *place, rules, span)),
                None => member.dismiss(Dismissal::Alone),
            }
        }
        let mut parts = Vec::with_capacity(routed.len());
        for (member, place, rules, span) in &routed {
            let selector = Selector {
                outputs_max: member.receiver.as_ref().map_or(1, |receiver| receiver.outputs_max),
                count_from: place.counted,
                ..Selector::of(&member.reader, rules)
            };
            parts.push(Part::new(selector, span, place.next..page.next));
        }
        let selections = select_together(page, parts).await?;
        let mut passed = Vec::with_capacity(routed.len());
        for ((member, place, ..), selection) in routed.iter().zip(selections) {
            passed.push(place.next..if selection.outputs.is_empty() { selection.next } else { place.next });
            member.apply(page, is_confirmed, selection);
        }
        for ((member, ..), records) in routed.iter().zip(passed) {
            let reader = || reader_id(&member.endpoint.name);
            losses::withdraw(&*self.cluster, reader, page.partition, records, read_at).await;
        }
        Ok(())
    }
}
