//! The invocations of a client's methods that wait for its result.
//!
//! The caller waits here. The connection's task receives the client's completion and hands it over. No caller waits
//! longer than the connection lasts.
//!
//! Invariant: an id is used once per connection.

use std::collections::HashMap;

use fleetline_realtime_protocol::{Completion, Outcome};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Calls of one client that wait: as many as it may have open the other way.
const WAITING_MAX: usize = 100;
/// The prefix of the server's invocation IDs. The IDs that clients choose are numbers.
const PREFIX: char = 's';

#[derive(Debug, Default)]
struct Calls {
    next: u64,
    waiting: HashMap<u64, oneshot::Sender<Outcome>>,
}

#[derive(Debug)]
enum State {
    /// Rare, so boxed.
    Open(Option<Box<Calls>>),
    Over,
}

/// The calls of one client.
#[derive(Debug)]
pub(crate) struct PendingInvocations(Mutex<State>);

/// Why a client can't be called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotAsked {
    /// Its connection is over.
    Over,
    /// Too many calls wait.
    TooMany,
}

impl Default for PendingInvocations {
    fn default() -> PendingInvocations {
        PendingInvocations(Mutex::new(State::Open(None)))
    }
}

impl PendingInvocations {
    /// Begins a call.
    pub(crate) fn begin(&self) -> Result<Waiting<'_>, NotAsked> {
        let mut state = self.0.lock();
        let State::Open(calls) = &mut *state else { return Err(NotAsked::Over) };
        let calls = calls.get_or_insert_default();
        if calls.waiting.len() >= WAITING_MAX {
            return Err(NotAsked::TooMany);
        }
        let (sender, answer) = oneshot::channel();
        let number = calls.next;
        calls.next += 1;
        calls.waiting.insert(number, sender);
        Ok(Waiting { asked: self, number, answer })
    }

    /// Hands over the client's result, or drops it if its caller has gone.
    pub(crate) fn answer(&self, completion: Completion) {
        let number = completion.invocation_id.strip_prefix(PREFIX).and_then(|number| number.parse().ok());
        if let Some(sender) = number.and_then(|number| self.take(number)) {
            drop(sender.send(completion.outcome));
        }
    }

    fn take(&self, number: u64) -> Option<oneshot::Sender<Outcome>> {
        match &mut *self.0.lock() {
            State::Open(Some(calls)) => calls.waiting.remove(&number),
            State::Open(None) | State::Over => None,
        }
    }

    /// Fails all waiting invocations, because the connection has closed.
    pub(crate) fn close(&self) {
        *self.0.lock() = State::Over;
    }
}

/// A call that waits for its answer.
#[derive(Debug)]
pub(crate) struct Waiting<'a> {
    asked: &'a PendingInvocations,
    number: u64,
    answer: oneshot::Receiver<Outcome>,
}

impl Waiting<'_> {
    /// The id of the call.
    pub(crate) fn id(&self) -> String {
        format!("{PREFIX}{}", self.number)
    }

    /// The client's reply; `None` when its connection ends before.
    pub(crate) async fn answer(&mut self) -> Option<Outcome> {
        (&mut self.answer).await.ok()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.asked.take(self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn completion(id: String) -> Completion {
        Completion { invocation_id: id, outcome: Outcome::Void }
    }

    #[test]
    fn answers_find_who_waits() {
        let asked = PendingInvocations::default();
        let mut first = asked.begin().expect("open");
        let second = asked.begin().expect("open");
        assert_ne!(first.id(), second.id());
        asked.answer(completion(second.id()));
        assert_eq!(first.answer().now_or_never(), None);
        asked.answer(completion("0".to_owned()));
        asked.answer(completion(first.id()));
        assert_eq!(first.answer().now_or_never(), Some(Some(Outcome::Void)));
    }

    /// A caller that gives up makes room. A caller that is waiting when the connection ends is notified.
    #[test]
    fn bounded_by_count_and_by_the_connection() {
        let asked = PendingInvocations::default();
        let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| asked.begin().expect("room")).collect();
        assert_eq!(asked.begin().err(), Some(NotAsked::TooMany));
        waiting.pop();
        waiting.push(asked.begin().expect("room"));
        asked.close();
        assert!(waiting.iter_mut().all(|one| one.answer().now_or_never() == Some(None)));
        assert_eq!(asked.begin().err(), Some(NotAsked::Over));
    }
}
