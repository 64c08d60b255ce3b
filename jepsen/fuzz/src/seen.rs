//! The coverage of an execution: small numbers that tell behaviours apart.
//!
//! Targets note which error came, which packet decoded, which command was refused for what. The mutation
//! engine keeps an input that shows something new, which is feedback without an instrumented build.

use std::fmt::{self, Debug, Write};

/// Letters of a note that count.
const LETTERS_MAX: usize = 96;

/// Collects what one execution shows.
#[derive(Debug, Default)]
pub struct Seen {
    listening: bool,
    features: Vec<u64>,
}

impl Seen {
    /// One that listens.
    pub fn new() -> Seen {
        Seen { listening: true, features: Vec::new() }
    }

    /// One that doesn't, for engines with feedback of their own.
    pub fn deaf() -> Seen {
        Seen::default()
    }

    /// Notes a value by the letters of its debug form up to the first text in it: what a variant is called
    /// counts, what the input said doesn't.
    pub fn note(&mut self, what: &str, value: &dyn Debug) {
        if self.listening {
            let mut hash = Letters { hash: 0xcbf2_9ce4_8422_2325, left: LETTERS_MAX };
            let _ = write!(hash, "{what}");
            let _ = write!(hash, "{value:?}");
            self.features.push(hash.hash);
        }
    }

    /// Notes a number by its size: so many, about twice as many.
    pub fn count(&mut self, what: &str, number: usize) {
        self.mark(what, number.saturating_add(1).ilog2() as usize);
    }

    /// Notes one of a few numbers: a step, a kind.
    pub fn mark(&mut self, what: &str, number: usize) {
        if self.listening {
            let mut hash = Letters { hash: 0xcbf2_9ce4 ^ (number as u64) << 40, left: LETTERS_MAX };
            let _ = write!(hash, "{what}");
            self.features.push(hash.hash);
        }
    }

    /// Forgets what was seen; gives it: each thing with how often it came, and each pair that came in a row.
    pub(crate) fn take(&mut self) -> Vec<u64> {
        let mut single = std::mem::take(&mut self.features);
        let pairs = single.windows(2).map(|pair| pair[0].rotate_left(21) ^ pair[1]);
        let mut all: Vec<u64> = pairs.collect();
        single.sort_unstable();
        let times = |same: &[u64]| same[0].wrapping_add(u64::from(same.len().ilog2()));
        all.extend(single.chunk_by(|a, b| a == b).map(times));
        all
    }
}

struct Letters {
    hash: u64,
    left: usize,
}

impl Write for Letters {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for letter in text.bytes().filter(|byte| byte.is_ascii_alphabetic() || *byte == b'"') {
            // An error ends the writing early.
            self.left = self.left.checked_sub(1).filter(|_| letter != b'"').ok_or(fmt::Error)?;
            self.hash = (self.hash ^ u64::from(letter)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Ok(())
    }
}
