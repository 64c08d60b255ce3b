//! The events that a partition's task has read and the application has not received, and the application's position.
//!
//! A pause keeps the events, and a seek discards them. Each event holds a permit, with which the task limits how far it reads ahead.

use std::collections::VecDeque;
use std::task::Waker;

use fleetline_types::Offset;
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::events::GroupEvent;

/// The application's position in a partition. The partition's task reads ahead of it.
#[derive(Clone, Copy, Default)]
pub(super) struct Cursor {
    /// The first record that the application has not received.
    pub next: Offset,
    pub is_paused: bool,
    /// Counts the seeks. Each restarts the task's read.
    pub seeks: u64,
}

#[derive(Default)]
pub(super) struct Inbox {
    /// Batches and gaps, in order.
    events: VecDeque<(GroupEvent, OwnedSemaphorePermit)>,
    /// Notifies the task only of pauses and seeks.
    cursor: watch::Sender<Cursor>,
    /// The task that waits on the partition's own stream.
    pub waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn start_at(&mut self, next: Offset) -> watch::Receiver<Cursor> {
        self.cursor.send_modify(|cursor| cursor.next = next);
        self.cursor.subscribe()
    }

    /// Adds an event, unless the application has sought since the read began.
    pub(super) fn push(&mut self, seeks: u64, event: GroupEvent, room: OwnedSemaphorePermit) {
        if self.cursor.borrow().seeks == seeks {
            self.events.push_back((event, room));
            self.wake();
        }
    }

    /// The next event, unless the partition is paused. A batch is cut after `records_max` records.
    pub(super) fn pop(&mut self, records_max: usize) -> Option<GroupEvent> {
        let piece = match self.events.front_mut()? {
            _ if self.cursor.borrow().is_paused => return None,
            (GroupEvent::Batch(batch), _) => batch.split_to(records_max.max(1)),
            _ => None,
        };
        let event =
            piece.map(GroupEvent::Batch).or_else(|| self.events.pop_front().map(|(event, _)| event))?;
        self.cursor.send_if_modified(|cursor| {
            match &event {
                GroupEvent::Batch(batch) => cursor.next = batch.next_offset(),
                GroupEvent::Gap { start, .. } => cursor.next = *start,
                _ => {}
            }
            false
        });
        Some(event)
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.cursor
            .send_if_modified(|cursor| std::mem::replace(&mut cursor.is_paused, is_paused) != is_paused);
    }

    pub(super) fn seek(&mut self, next: Offset) {
        if self.cursor.borrow().next != next {
            self.events.clear();
            self.cursor.send_modify(|cursor| (cursor.next, cursor.seeks) = (next, cursor.seeks + 1));
        }
    }

    /// Discards the events, and lets the partition's stream notice its end.
    pub(super) fn close(&mut self) {
        self.events.clear();
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.close();
    }
}
