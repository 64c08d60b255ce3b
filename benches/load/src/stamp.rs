//! Times inside of messages: how a receiver in another process knows when one should have been sent.
//!
//! `@` and 16 digits, microseconds since 1970. Senders leave room with [`BLANK`] and put the time there
//! ([`put`]); a [`Scanner`] finds it in whatever comes over a connection, wherever reads cut it and whatever
//! protocol is around it. So one client program serves all systems, and a frame that holds several messages
//! counts as several.
//!
//! Invariant: nothing else in the traffic looks like a time. Sixteen digits behind an `@` are in no head and
//! no envelope of the protocols that are measured.

use std::time::{SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

const DIGITS: usize = 16;
/// Room for a time.
pub const BLANK: &str = "@0000000000000000";

/// Microseconds since 1970.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The same of a moment near now.
pub fn of(moment: Instant) -> u64 {
    let passed = moment.elapsed().as_micros() as u64;
    let ahead = moment.saturating_duration_since(Instant::now()).as_micros() as u64;
    now() + ahead - passed
}

/// Where a message has room for a time.
pub fn find(message: &[u8]) -> Option<usize> {
    message.windows(BLANK.len()).position(|part| part == BLANK.as_bytes())
}

/// Puts a time where [`find`] has found room.
pub fn put(message: &mut [u8], at: usize, mut micros: u64) {
    for digit in message[at + 1..at + BLANK.len()].iter_mut().rev() {
        *digit = b'0' + (micros % 10) as u8;
        micros /= 10;
    }
}

/// A text of that many bytes that begins with room for a time.
pub fn text(bytes: usize) -> String {
    format!("{BLANK:x<bytes$}")
}

/// Finds times in what one connection brings.
#[derive(Default)]
pub struct Scanner {
    /// Of the time at hand: its `@` and digits that were seen, and their value. 0: there is none.
    seen: usize,
    value: u64,
}

impl Scanner {
    /// Gives each time that ends in `bytes`.
    pub fn scan(&mut self, mut bytes: &[u8], mut found: impl FnMut(u64)) {
        loop {
            if self.seen == 0 {
                let Some(at) = memchr::memchr(b'@', bytes) else { return };
                bytes = &bytes[at + 1..];
                (self.seen, self.value) = (1, 0);
            }
            while self.seen <= DIGITS {
                let Some((digit, rest)) = bytes.split_first() else { return };
                if !digit.is_ascii_digit() {
                    break;
                }
                self.value = self.value * 10 + u64::from(digit - b'0');
                self.seen += 1;
                bytes = rest;
            }
            if self.seen > DIGITS {
                found(self.value);
            }
            self.seen = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn scan(parts: &[&[u8]]) -> Vec<u64> {
        let mut scanner = Scanner::default();
        let mut found = Vec::new();
        parts.iter().for_each(|part| scanner.scan(part, |time| found.push(time)));
        found
    }

    /// Times are found wherever a read ends, and between anything else.
    #[test]
    fn times_are_found() {
        let mut message = format!("[\"{}\"]", text(40)).into_bytes();
        assert_eq!((message.len(), find(&message)), (44, Some(2)));
        put(&mut message, 2, 1_766_069_000_123_456);
        let traffic = [b"a@b@@12\x81@", &message[..], &message, b"@123456789012345x"].concat();
        for cut in 0..traffic.len() {
            let (first, second) = traffic.split_at(cut);
            assert_eq!(scan(&[first, second]), [1_766_069_000_123_456; 2], "{cut}");
        }
        assert_eq!(find(b"@000000000000000x"), None);
    }

    /// A moment before now and one behind it are told as far apart as they are.
    #[test]
    fn timestamps_are_read() {
        let moment = Instant::now();
        let second = Duration::from_secs(1);
        let before = of(moment - second);
        let behind = of(moment + second);
        assert!((1_900_000..2_500_000).contains(&(behind - before)), "{before} {behind}");
    }
}
