//! Numbers the messages of a case, and checks that the stream has every acknowledged message. It needs two bits for
//! each message.

use std::sync::Arc;

use fleetline_client::Client;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{Outcome, fleetline};

const BODY_BYTES: usize = 100;

/// The body of the message with this number.
pub fn body(number: usize) -> String {
    format!("{number:0BODY_BYTES$}")
}

/// The state of all messages. Clones share it.
#[derive(Clone, Default)]
pub struct Ledger(Arc<Mutex<Messages>>);

#[derive(Default)]
struct Messages {
    count: usize,
    acknowledged: Vec<u64>,
    stored: Vec<u64>,
    duplicates: u64,
}

/// Sets a bit, and returns whether it was set before.
fn set(bits: &mut [u64], number: usize) -> bool {
    let (word, bit) = (&mut bits[number / 64], 1u64 << (number % 64));
    let was_set = *word & bit != 0;
    *word |= bit;
    was_set
}

impl Ledger {
    /// The number of a new message.
    pub fn issue(&self) -> usize {
        let mut messages = self.0.lock();
        messages.count += 1;
        let words = messages.count.div_ceil(64);
        messages.acknowledged.resize(words, 0);
        messages.stored.resize(words, 0);
        messages.count - 1
    }

    /// The number of messages so far.
    pub fn issued(&self) -> usize {
        self.0.lock().count
    }

    pub fn acknowledge(&self, number: usize) {
        set(&mut self.0.lock().acknowledged, number);
    }

    /// Reads the whole stream, and returns the counts to print. All senders must have stopped.
    ///
    /// # Errors
    /// When an acknowledged message is missing, or the stream can't be read.
    pub async fn check(&self, client: &Client, partitions: u32) -> Outcome<Value> {
        let ledger = self.clone();
        fleetline::read_bodies(client, partitions, move |body| ledger.found(body)).await?;
        self.verdict()
    }

    /// Notes a record of the stream. The hub's own events have other bodies.
    fn found(&self, body: &[u8]) {
        let text = std::str::from_utf8(body).ok().filter(|text| text.len() == BODY_BYTES);
        let Some(number) = text.and_then(|text| text.parse::<usize>().ok()) else {
            return;
        };
        let mut messages = self.0.lock();
        if number < messages.count && set(&mut messages.stored, number) {
            messages.duplicates += 1;
        }
    }

    fn verdict(&self) -> Outcome<Value> {
        let messages = self.0.lock();
        let (mut acknowledged, mut lost) = (0u64, 0u64);
        for (expected, stored) in messages.acknowledged.iter().zip(&messages.stored) {
            acknowledged += u64::from(expected.count_ones());
            lost += u64::from((expected & !stored).count_ones());
        }
        if acknowledged == 0 {
            return Err("no message was acknowledged".into());
        }
        if lost > 0 {
            return Err(
                format!("{lost} of {acknowledged} acknowledged messages are not in the stream").into()
            );
        }
        Ok(json!({ "acknowledged": acknowledged, "lost": lost, "duplicates": messages.duplicates }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_records_do_not_hide_a_lost_message() {
        let ledger = Ledger::default();
        let unacknowledged = ledger.issue();
        assert!(ledger.verdict().is_err());
        (0..100).for_each(|_| ledger.acknowledge(ledger.issue()));
        for number in (1..100).chain([7, unacknowledged, 5000]) {
            ledger.found(body(number).as_bytes());
        }
        ledger.found(b"100");
        assert!(ledger.verdict().unwrap_err().to_string().starts_with("1 of 100 "));
        ledger.found(body(100).as_bytes());
        assert_eq!(ledger.verdict().unwrap(), json!({ "acknowledged": 100, "lost": 0, "duplicates": 1 }));
    }
}
