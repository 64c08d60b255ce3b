//! Answers to detach, end and close that wait until the caller has finished its part.
//!
//! The end of a link can have effects outside the connection: a receiver gives up its partition, a device's session closes. A
//! client that sees the answer relies on these effects, so the caller confirms each detach when they have happened. The answer to
//! `end` follows the confirmations of all links of its session.
//!
//! Invariants:
//! 1. No answer to a detach or an end waits longer than the time given to [`Engine::defer_answers`].
//! 2. Our handles and channels are the peer's. If the peer reuses one without waiting, the pending answer is written first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::link::LinkState;
use super::{Engine, LinkId};
use crate::error::Error;

#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// How long an answer may wait, in milliseconds. `None`: answers are written at once.
    wait_ms: Option<u64>,
    links: BTreeMap<LinkId, Pending>,
    /// Channels whose `end` isn't answered.
    ends: BTreeSet<u16>,
    /// The peer's `close` isn't answered.
    close: bool,
    /// No answer is overdue before this time.
    pub(super) due: Option<u64>,
}

#[derive(Debug)]
struct Pending {
    due: u64,
    answer: Answer,
}

/// The reply that is written when a link stops waiting.
#[derive(Debug)]
pub(super) enum Answer {
    /// The answer to the peer's detach.
    Detach { closed: bool },
    /// The second half of a refusal.
    Refusal(Box<Error>),
    /// Nothing: the link has ended with its session.
    None,
}

impl Deferred {
    pub(super) fn is_on(&self) -> bool {
        self.wait_ms.is_some()
    }

    /// Links that wait.
    pub(super) fn len(&self) -> usize {
        self.links.len()
    }

    pub(super) fn clear(&mut self) {
        *self = Deferred { wait_ms: self.wait_ms, ..Deferred::default() };
    }

    fn insert(&mut self, link: LinkId, due: u64, answer: Answer) {
        self.links.insert(link, Pending { due, answer });
        self.due = Some(self.due.map_or(due, |earliest| earliest.min(due)));
    }
}

/// All links with these handles in a session.
fn links_of(channel: u16, handles: RangeInclusive<u32>) -> RangeInclusive<LinkId> {
    LinkId { channel, handle: *handles.start(), serial: 0 }..=LinkId {
        channel,
        handle: *handles.end(),
        serial: u64::MAX,
    }
}

impl Engine {
    /// From now on, each [`super::Event::Detached`] needs [`Engine::confirm_detach`] before the peer gets its answer, and the
    /// peer's `close` needs [`Engine::confirm_close`]. After `wait_ms` a detach or an end is answered without a confirmation.
    pub fn defer_answers(&mut self, wait_ms: u64) {
        self.deferred.wait_ms = Some(wait_ms);
    }

    /// The end of a link has taken effect. Does nothing if the link isn't waiting for that.
    pub fn confirm_detach(&mut self, link: LinkId) {
        let Some(pending) = self.deferred.links.remove(&link) else { return };
        match pending.answer {
            Answer::Detach { closed } => self.write_detach(link, closed, None),
            Answer::Refusal(error) => self.write_detach(link, true, Some(&error)),
            Answer::None => {}
        }
        if self.deferred.links.is_empty() {
            self.deferred.due = None;
        }
        self.write_end_if_due(link.channel);
    }

    /// Whether the peer has closed the connection and waits for [`Engine::confirm_close`].
    pub fn is_close_unanswered(&self) -> bool {
        self.deferred.close
    }

    /// Answers the peer's `close`, after all other answers that still wait.
    pub fn confirm_close(&mut self) {
        if std::mem::take(&mut self.deferred.close) {
            while let Some(link) = self.deferred.links.keys().next().copied() {
                self.confirm_detach(link);
            }
            self.write_end(0, 0x18, None);
        }
    }

    /// Like [`Engine::refuse`], but the detach with the error follows the attach after `delay_ms`.
    pub fn refuse_after(&mut self, id: LinkId, error: Error, delay_ms: u64) {
        let Some(link) = self.link(id) else { return };
        match std::mem::replace(&mut link.state, LinkState::Detaching) {
            LinkState::Asked(wanted) => {
                self.write_refusal(id, &wanted);
                self.deferred.insert(id, self.now + delay_ms, Answer::Refusal(Box::new(error)));
            }
            state => link.state = state,
        }
    }

    /// Writes the answer for a link that the peer has ended, now or when the caller confirms it.
    pub(super) fn answer_detach(&mut self, link: LinkId, answer: Answer) {
        self.deferred.insert(link, self.now + self.deferred.wait_ms.unwrap_or(0), answer);
        if !self.deferred.is_on() {
            self.confirm_detach(link);
        }
    }

    /// Answers the peer's `end` as soon as no link of the session waits.
    pub(super) fn answer_end(&mut self, channel: u16) {
        self.deferred.ends.insert(channel);
        self.write_end_if_due(channel);
    }

    pub(super) fn answer_close(&mut self) {
        self.deferred.close = true;
        if !self.deferred.is_on() {
            self.confirm_close();
        }
    }

    fn write_end_if_due(&mut self, channel: u16) {
        let is_idle = self.deferred.links.range(links_of(channel, 0..=u32::MAX)).next().is_none();
        if is_idle && self.deferred.ends.remove(&channel) {
            self.write_end(channel, 0x17, None);
        }
    }

    /// Writes the answers for these handles without waiting any longer.
    pub(super) fn write_answers(&mut self, channel: u16, handles: RangeInclusive<u32>) {
        while let Some((&link, _)) = self.deferred.links.range(links_of(channel, handles.clone())).next() {
            self.confirm_detach(link);
        }
    }

    pub(super) fn write_overdue_answers(&mut self) {
        if self.deferred.due.is_none_or(|due| due > self.now) {
            return;
        }
        let overdue = self.deferred.links.iter().filter(|(_, pending)| pending.due <= self.now);
        for link in overdue.map(|(link, _)| *link).collect::<Vec<_>>() {
            self.confirm_detach(link);
        }
        self.deferred.due = self.deferred.links.values().map(|pending| pending.due).min();
    }
}
