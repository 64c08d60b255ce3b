//! The events of a running workload: each gets its time, passes the checks, and is appended to the history file.
//!
//! Invariant: the file has exactly the events that the checks have taken, in the same order.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use fleetline_checker::{HistoryError, Recorder, write_line};
use parking_lot::Mutex;

use crate::checks::Checks;
use crate::error::VerifyError;
use crate::event::{Entry, Event, Header, SendResult, StreamEvent};

/// A run ends when no record was acknowledged for this long. That lets other runs tell when its objects are leftovers.
pub const OUTAGE_MAX: Duration = Duration::from_secs(30 * 60);

pub struct Journal {
    started: Instant,
    state: Mutex<State>,
}

struct State {
    checks: Checks,
    clock: Recorder,
    file: BufWriter<File>,
    /// The wall clock is used here, because it also counts the time in which this machine was suspended.
    last_stored: SystemTime,
    is_closed: bool,
}

impl Journal {
    pub fn create(path: &Path, header: Header) -> Result<Journal, VerifyError> {
        let mut file =
            BufWriter::new(File::create_new(path).map_err(|error| VerifyError::file(path, error))?);
        write_line(&mut file, &header).map_err(|error| VerifyError::file(path, error))?;
        let (checks, clock) = (Checks::new(header), Recorder::default());
        let state = State { checks, clock, file, last_stored: SystemTime::now(), is_closed: false };
        Ok(Journal { started: Instant::now(), state: Mutex::new(state) })
    }

    /// Records an event, and returns its time. `None` for a send that must wait for the readers, and after the end.
    pub fn record(&self, event: Event) -> Option<u64> {
        let mut state = self.state.lock();
        if state.last_stored.elapsed().is_ok_and(|outage| outage > OUTAGE_MAX) {
            let reason = format!("no record was acknowledged for {} minutes", OUTAGE_MAX.as_secs() / 60);
            state.abandon(self.started.elapsed(), reason);
        }
        if matches!(event, Event::Stream(_, StreamEvent::Sent { result: SendResult::Stored(_), .. })) {
            state.last_stored = SystemTime::now();
        }
        let written = state.append(self.started.elapsed(), event);
        written.unwrap_or_else(|error| {
            state.abandon(self.started.elapsed(), error.to_string());
            None
        })
    }

    /// Looks at the checks so far.
    pub fn view<T>(&self, look: impl FnOnce(&Checks) -> T) -> T {
        look(&self.state.lock().checks)
    }

    /// Writes the buffered events to the file.
    pub fn flush(&self) {
        let mut state = self.state.lock();
        if let Err(error) = state.file.flush() {
            state.abandon(self.started.elapsed(), HistoryError::from(error).to_string());
        }
    }

    /// Flushes the file, and ignores later events.
    pub fn close(&self) {
        self.flush();
        self.state.lock().is_closed = true;
    }
}

impl State {
    fn append(&mut self, elapsed: Duration, event: Event) -> Result<Option<u64>, HistoryError> {
        let entry = Entry { at: self.clock.stamp(elapsed), event };
        if self.is_closed || !self.checks.apply(&entry) {
            return Ok(None);
        }
        write_line(&mut self.file, &entry)?;
        Ok(Some(entry.at))
    }

    fn abandon(&mut self, elapsed: Duration, reason: String) {
        // The checks have the event even if the file can't take it.
        drop(self.append(elapsed, Event::Abandoned(reason)));
        self.is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::tests::header;
    use crate::{Verdict, check_history};

    /// Another run may have removed the objects meanwhile, which says nothing about the hub.
    #[test]
    fn a_run_that_was_away_for_too_long_ends_as_unknown() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history");
        let journal = Journal::create(&path, header()).unwrap();
        journal.state.lock().last_stored -= OUTAGE_MAX * 2;
        assert_eq!(journal.record(Event::Vanished("the stream is gone".to_owned())), None);
        journal.close();
        let outcome = check_history(&path).unwrap();
        assert_eq!(outcome.verdict(), Verdict::Unknown);
        assert!(outcome.to_string().contains("no record was acknowledged for 30 minutes"), "{outcome}");
    }
}
