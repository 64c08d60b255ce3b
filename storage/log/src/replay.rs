//! Rebuilds the state of all groups from the frames that recovery has found, in their order.
//!
//! Called by `recovery.rs`, which also says where frames are missing. A complete *checkpoint* restates every group. So frames
//! that are missing before it cost only the bytes of their entries, while frames that are missing after the last checkpoint
//! may have held anything.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_types::{GroupId, situation};

use crate::entry_locations::Loc;
use crate::frame::{Frame, FrameKind, SegmentHead};
use crate::index::GroupIndex;
use crate::segment::Found;
use crate::segment_index::EntryRun;
use crate::vote_copy::Votes;

/// The state that the frames build up.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) groups: BTreeMap<GroupId, ReplayGroup>,
    pub(crate) dropped: BTreeSet<u64>,
    pub(crate) amnesia_unknown: bool,
    /// Frames were lost since the last complete checkpoint.
    pub(crate) damaged: bool,
    checkpoint: Option<Checkpoint>,
}

#[derive(Default)]
pub(crate) struct ReplayGroup {
    pub(crate) index: GroupIndex,
    /// Frames of this group may have been lost just before.
    suspect: bool,
    /// The last frame that records its vote.
    vote_seq: u64,
}

struct Checkpoint {
    left: u32,
    seen: BTreeSet<GroupId>,
}

impl Replay {
    pub(crate) fn collect_drops(&mut self, frames: &[Found]) {
        let drops = frames.iter().filter(|found| found.frame.kind == FrameKind::SegmentDrop);
        self.dropped.extend(drops.map(|found| found.frame.index));
    }

    pub(crate) fn damage(&mut self) {
        self.damaged = true;
        self.checkpoint = None;
        for group in self.groups.values_mut() {
            group.suspect = true;
        }
    }

    fn group(&mut self, id: GroupId) -> &mut ReplayGroup {
        let amnesia = self.amnesia_unknown;
        let suspect = self.damaged;
        self.groups.entry(id).or_insert_with(|| {
            let mut group = ReplayGroup { suspect, ..ReplayGroup::default() };
            group.index.meta.amnesia = amnesia;
            group
        })
    }

    /// Gives groups back the votes that went with what was lost.
    pub(crate) fn restore_votes(&mut self, votes: &Votes) {
        for (id, kept) in votes.all() {
            let group = self.group(id);
            if kept.seq > group.vote_seq {
                situation("a vote that the log has lost is known from its copy");
                group.index.meta.vote = Some(kept.vote.clone());
            }
        }
    }

    pub(crate) fn apply(&mut self, frame: &Frame, payload: &Bytes, loc: Loc) {
        if matches!(frame.kind, FrameKind::Vote | FrameKind::GroupState) {
            self.group(frame.group).vote_seq = frame.seq;
        }
        match frame.kind {
            FrameKind::SegmentHeader => self.begin_checkpoint(payload),
            FrameKind::GroupState => {
                let group = self.group(frame.group);
                group.index.apply_note(frame, payload);
                group.suspect = false;
                if let Some(checkpoint) = &mut self.checkpoint {
                    checkpoint.left = checkpoint.left.saturating_sub(1);
                    checkpoint.seen.insert(frame.group);
                }
                self.end_checkpoint();
            }
            FrameKind::Entry => {
                let group = self.group(frame.group);
                let suspect = std::mem::take(&mut group.suspect);
                group.index.replay_entry(frame.id(), loc, suspect);
            }
            FrameKind::Relocated | FrameKind::Repair | FrameKind::InstallEntry => {
                let index = &mut self.group(frame.group).index;
                if frame.kind != FrameKind::Relocated {
                    index.lose_doubtful();
                    if index.meta.fits(frame.id()) {
                        index.meta.set_term(frame.index, frame.term);
                    }
                }
                index.set_loc(frame.id(), loc);
            }
            FrameKind::RemoveGroup => {
                let group = self.group(frame.group);
                group.index.apply_note(frame, payload);
                group.suspect = false;
            }
            FrameKind::SegmentDrop => {}
            FrameKind::TrustUnknown => self.amnesia_unknown = false,
            FrameKind::Purge => {
                let group = self.group(frame.group);
                if group.suspect {
                    group.index.pad_to(frame.id());
                }
                group.index.apply_note(frame, payload);
            }
            FrameKind::Vote
            | FrameKind::Truncate
            | FrameKind::Retain
            | FrameKind::InstallBegin
            | FrameKind::ClearAmnesia => self.group(frame.group).index.apply_note(frame, payload),
        }
    }

    /// Applies entries of a sealed segment, as one by one.
    pub(crate) fn apply_run(&mut self, run: &EntryRun, segment: u32) {
        let group = self.group(run.group);
        let suspect = run.kind == FrameKind::Entry && std::mem::take(&mut group.suspect);
        group.index.replay_run(run, segment, suspect);
    }

    fn begin_checkpoint(&mut self, payload: &[u8]) {
        let Some(head) = SegmentHead::decode(payload) else { return };
        if head.amnesia_all {
            self.groups.values_mut().for_each(|group| group.index.meta.amnesia = true);
        }
        self.amnesia_unknown = head.amnesia_unknown;
        self.checkpoint = Some(Checkpoint { left: head.groups, seen: BTreeSet::new() });
        self.end_checkpoint();
    }

    /// A complete checkpoint is authoritative: groups that it omits do not exist.
    fn end_checkpoint(&mut self) {
        if let Some(checkpoint) = self.checkpoint.take_if(|checkpoint| checkpoint.left == 0) {
            self.groups.retain(|id, _| checkpoint.seen.contains(id));
            self.damaged = false;
        }
    }
}
