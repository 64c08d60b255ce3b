//! Mutation with feedback by behaviour: a fuzzer of a few lines that needs no special build.
//!
//! It keeps inputs that showed something that none before did ([`Seen`]), and makes new ones of them by small changes
//! and by grafting one on another. Everything comes from a seed: the same seed finds the same. Unlike libFuzzer, it has
//! no branch coverage.

use std::cell::RefCell;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use crate::{Seen, Target};

/// Inputs that are kept.
const KEPT_MAX: usize = 4096;
/// Tries to make a failing input smaller.
const SHRINK_TRIES: usize = 4000;

const NUMBERS: [u64; 9] = [0, 1, 127, 128, 255, 65_535, u32::MAX as u64, i64::MAX as u64, u64::MAX];

thread_local! {
    /// The message and location of the current execution's first panic; `None` when this thread runs none.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The input that shows it.
    pub input: Vec<u8>,
    /// The panic's message and location.
    pub message: String,
}

/// Drives one target.
pub struct Fuzzer {
    target: &'static Target,
    random: u64,
    kept: Vec<Vec<u8>>,
    features: HashSet<u64>,
    /// How often the target was run.
    pub executions: u64,
}

impl Fuzzer {
    /// For a target, from a seed.
    pub fn new(target: &'static Target, seed: u64) -> Fuzzer {
        let random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5bf0_3635;
        Fuzzer { target, random, kept: Vec::new(), features: HashSet::new(), executions: 0 }
    }

    /// Inputs that each showed something new, in the order of finding.
    pub fn kept(&self) -> &[Vec<u8>] {
        &self.kept
    }

    /// How many behaviours were seen.
    pub fn features(&self) -> usize {
        self.features.len()
    }

    /// Runs one input, and keeps it when it shows something new.
    ///
    /// # Errors
    /// When it breaks a promise.
    pub fn try_input(&mut self, input: &[u8]) -> Result<(), Failure> {
        self.executions += 1;
        let shown = match run(self.target, input) {
            Ok(shown) => shown,
            Err(message) => return Err(Failure { input: input.to_vec(), message }),
        };
        let before = self.features.len();
        self.features.extend(shown);
        if self.features.len() > before && self.kept.len() < KEPT_MAX {
            self.kept.push(input.to_vec());
        }
        Ok(())
    }

    /// Makes the next input and runs it.
    ///
    /// # Errors
    /// As with [`Fuzzer::try_input`]; the input is not made smaller yet, see [`shrink`].
    pub fn step(&mut self) -> Result<(), Failure> {
        let input = self.next_input();
        self.try_input(&input)
    }

    /// The next input, made of what was kept.
    pub fn next_input(&mut self) -> Vec<u8> {
        // Half of the time one of the newest.
        let len = self.kept.len();
        let newest = self.below(2) == 0;
        let back = 1 + self.below(if newest { len.min(32) } else { len });
        let mut input = len.checked_sub(back).map(|at| self.kept[at].clone()).unwrap_or_default();
        for _ in 0..=self.below(5) {
            self.change(&mut input);
        }
        input.truncate(self.target.len_max);
        input
    }

    fn next(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.random;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    fn change(&mut self, input: &mut Vec<u8>) {
        let len = input.len();
        let at = self.below(len + 1);
        let piece = at..(at + 1 + self.below(16)).min(len).max(at);
        match self.below(12) {
            0 | 1 if at < len => input[at] ^= 1 << self.below(8),
            2 if at < len => input[at] = self.next() as u8,
            3 if at < len => {
                let by = 1 + self.below(8) as u8;
                input[at] =
                    if self.below(2) == 0 { input[at].wrapping_add(by) } else { input[at].wrapping_sub(by) };
            }
            4 | 5 if at < len => {
                // A number with a meaning, in two, four or eight bytes, of either end.
                let width = [2, 4, 8][self.below(3)];
                let number = NUMBERS[self.below(NUMBERS.len())];
                let little = number.to_le_bytes();
                let mut bytes = little[..width].to_vec();
                if self.below(2) == 0 {
                    bytes.reverse();
                }
                input.iter_mut().skip(at).zip(bytes).for_each(|(old, new)| *old = new);
            }
            6 => drop(input.drain(piece)),
            7 => {
                let copy = input[piece].to_vec();
                let to = self.below(len + 1);
                drop(input.splice(to..to, copy));
            }
            8 => {
                let new: Vec<u8> = (0..1 + self.below(8)).map(|_| self.next() as u8).collect();
                drop(input.splice(at..at, new));
            }
            9 if !self.kept.is_empty() => {
                // The beginning of this one and the end of another.
                let other = self.below(self.kept.len());
                let from = self.below(self.kept[other].len() + 1);
                input.truncate(at);
                input.extend_from_slice(&self.kept[other][from..]);
            }
            10 if !self.kept.is_empty() => {
                let other = self.below(self.kept.len());
                let from = self.below(self.kept[other].len() + 1);
                let to = (from + 1 + self.below(32)).min(self.kept[other].len()).max(from);
                let copy = self.kept[other][from..to].to_vec();
                drop(input.splice(at..at, copy));
            }
            _ => input.push(self.next() as u8),
        }
    }
}

/// Runs a target on one input: what it showed, or what the panic said.
///
/// # Errors
/// When the input breaks a promise.
pub fn run(target: &Target, input: &[u8]) -> Result<Vec<u64>, String> {
    listen_to_panics();
    let mut seen = Seen::new();
    PANIC.set(Some(String::new()));
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input, &mut seen)));
    let panic_text = PANIC.take().unwrap_or_default();
    // A panic inside of a task is caught by the runtime, and is one all the same.
    if outcome.is_err() || !panic_text.is_empty() { Err(panic_text) } else { Ok(seen.take()) }
}

/// The smallest input found that fails at the same place.
pub fn shrink(target: &Target, failure: Failure) -> Failure {
    let place = |message: &str| message.lines().next().unwrap_or_default().to_owned();
    let wanted = place(&failure.message);
    let mut best = failure;
    let mut tries = 0;
    let mut size = best.input.len().div_ceil(2);
    while size > 0 && tries < SHRINK_TRIES {
        let before = best.input.len();
        let mut at = 0;
        while at < best.input.len() && tries < SHRINK_TRIES {
            tries += 1;
            let end = (at + size).min(best.input.len());
            let input = [&best.input[..at], &best.input[end..]].concat();
            match run(target, &input) {
                Err(message) if place(&message) == wanted => best = Failure { input, message },
                _ => at = end,
            }
        }
        if size > 1 || best.input.len() == before {
            size /= 2;
        }
    }
    best
}

/// Keeps what panics of executions say, instead of printing it. The first line is the place, by which
/// failures are told apart.
fn listen_to_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let place = info.location().map(ToString::to_string).unwrap_or_default();
            let text = info.payload_as_str().unwrap_or("panic");
            let is_ours = PANIC.with_borrow_mut(|panic_text| match panic_text {
                Some(panic_text) if panic_text.is_empty() => {
                    *panic_text = format!("{place}\n{text}");
                    true
                }
                panic_text => panic_text.is_some(),
            });
            if !is_ours {
                before(info);
            }
        }));
    });
}
