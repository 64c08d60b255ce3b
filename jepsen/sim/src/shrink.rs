//! Minimizes a failing run: less time, and fewer faults, clients and nodes, as long as the same guarantee is violated.
//! The result is printed as a command that reproduces it.
//!
//! Called by `fleetline-sim` when a seed fails. A smaller run has different interleavings, so it may pass. Each
//! candidate is therefore run, and kept only if it fails.
//!
//! The result may not be the smallest possible run. Shrinking stops when no single step helps, or at its time limit.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::fault_record::Done;
use crate::options::{Fault, Options};
use crate::world::{Run, run_noting};

/// A run that takes this long is considered to hang, with virtual time standing still. Other runs take seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// A run that fails.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The options that reproduce the failure.
    pub options: Options,
    /// The error message.
    pub error: String,
    /// The faults that were injected until then.
    pub faults: Vec<Done>,
}

impl Failure {
    /// The failure of a run, or `None` if the run has passed.
    pub fn of(options: &Options, run: &Run) -> Option<Failure> {
        let error = run.report.as_ref().err()?.clone();
        Some(Failure { options: options.clone(), error, faults: run.faults.clone() })
    }

    /// The violated property: a guarantee (`P3`), or `liveness`.
    pub fn promise(&self) -> &str {
        let words = self.error.split(|c: char| !c.is_ascii_alphanumeric());
        let is_promise = |word: &&str| {
            word.strip_prefix('P').is_some_and(|number| number.parse::<u8>().is_ok_and(|number| number > 0))
        };
        words.clone().find(is_promise).or(words.clone().next()).unwrap_or_default()
    }

    /// The arguments that `fleetline-sim` needs to reproduce the failure, besides the seed.
    pub fn arguments(&self) -> String {
        let usual = Options::from_seed(self.options.seed, self.options.seconds);
        let changes = self.options.changes_from(&usual);
        let mut arguments: Vec<String> =
            changes.split_whitespace().map(|change| format!("--with {change}")).collect();
        // Always pass one `--with`, so that the reproduction isn't shrunk again.
        arguments.push(format!("--with seconds={}", self.options.seconds));
        arguments.extend(self.options.mutant.map(|name| format!("--mutant {}", in_one_word(name))));
        arguments.join(" ")
    }

    /// The command that reproduces the failure.
    pub fn again(&self) -> String {
        format!("make sim SEED={} ARGS=\"{}\"", self.options.seed, self.arguments())
    }
}

/// The name of a planted bug, with dashes for the characters that a shell might need quoted.
pub fn in_one_word(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric(), "-")
}

/// Minimizes a failure within `limit`. Calls `on_progress` after each successful step.
pub fn shrink(failure: &Failure, limit: Duration, on_progress: impl FnMut(&Failure)) -> Failure {
    shrink_with(failure, limit, run_on_thread, on_progress)
}

/// Runs on a separate thread. If the run hangs, abandons the thread and returns `None`.
fn run_on_thread(options: &Options) -> Option<Run> {
    let (done, result) = mpsc::channel();
    let options = options.clone();
    std::thread::spawn(move || done.send(run_noting(&options)).is_ok());
    result.recv_timeout(HANG_TIMEOUT).ok()
}

fn shrink_with(
    failure: &Failure,
    limit: Duration,
    run: impl FnMut(&Options) -> Option<Run>,
    on_progress: impl FnMut(&Failure),
) -> Failure {
    let smallest =
        Failure { options: Options { history: None, ..failure.options.clone() }, ..failure.clone() };
    let mut shrinking = Shrinking { smallest, end: Instant::now() + limit, run, on_progress };
    while shrinking.round() {}
    shrinking.smallest
}

struct Shrinking<R, S> {
    /// The smallest failure so far.
    smallest: Failure,
    end: Instant,
    run: R,
    on_progress: S,
}

impl<R: FnMut(&Options) -> Option<Run>, S: FnMut(&Failure)> Shrinking<R, S> {
    /// Tries each kind of step once. Returns whether any step helped.
    fn round(&mut self) -> bool {
        // The array prevents short-circuit evaluation.
        [self.shorten(), self.drop_faults(), self.drop_others()].contains(&true)
    }

    /// Tries a change of the options, and keeps it if the run violates the same guarantee.
    fn try_with(&mut self, change: impl FnOnce(&mut Options)) -> bool {
        let mut options = self.smallest.options.clone();
        change(&mut options);
        if Instant::now() >= self.end || options.changes_from(&self.smallest.options).is_empty() {
            return false;
        }
        let Some(run) = (self.run)(&options) else {
            // A hanging run continues in the background, so stop shrinking.
            self.end = Instant::now();
            return false;
        };
        let failure = Failure::of(&options, &run);
        let Some(smaller) = failure.filter(|failure| failure.promise() == self.smallest.promise()) else {
            return false;
        };
        self.smallest = smaller;
        (self.on_progress)(&self.smallest);
        true
    }

    fn shorten(&mut self) -> bool {
        let last = self.smallest.faults.last().map_or(1, |last| last.at.as_secs() + 2);
        let mut helped = self.try_with(|options| options.seconds = options.seconds.min(last));
        while self.try_with(|options| options.seconds = options.seconds.div_ceil(2)) {
            helped = true;
        }
        helped
    }

    /// Tries the run without any faults, then without each kind, and then without halves, quarters and single faults.
    fn drop_faults(&mut self) -> bool {
        let numbers =
            |smallest: &Failure| -> Vec<u64> { smallest.faults.iter().map(|done| done.number).collect() };
        if numbers(&self.smallest).is_empty() {
            return false;
        }
        if self.keep_only(&[]) {
            return true;
        }
        let mut helped = false;
        for kind in Fault::ALL {
            let others = self.smallest.faults.iter().filter(|done| done.fault != kind);
            let others: Vec<u64> = others.map(|done| done.number).collect();
            helped |= others.len() < self.smallest.faults.len() && self.keep_only(&others);
        }
        let mut some = numbers(&self.smallest).len().div_ceil(2);
        while some > 0 {
            let mut at = 0;
            while at < numbers(&self.smallest).len() {
                let mut others = numbers(&self.smallest);
                others.drain(at..(at + some).min(others.len()));
                if self.keep_only(&others) { helped = true } else { at += some }
            }
            some /= 2;
        }
        helped
    }

    fn keep_only(&mut self, numbers: &[u64]) -> bool {
        self.try_with(|options| options.only = Some(BTreeSet::from_iter(numbers.iter().copied())))
    }

    /// Reduces clients, replicas and nodes, and the differences between their clocks and delays.
    fn drop_others(&mut self) -> bool {
        // A directed run depends on its options.
        if self.smallest.options.catch_up.is_some() {
            return false;
        }
        let steps: [fn(&mut Options); 21] = [
            |options| options.state_stalls = false,
            |options| options.restore = false,
            |options| options.devices = 0,
            |options| options.large_twin = false,
            |options| options.operator = false,
            |options| options.devices = options.devices.min(1),
            |options| options.functions = false,
            |options| options.members = 0,
            |options| options.members = options.members.min(2),
            |options| options.moves = false,
            |options| (options.partitions, options.members) = (1, 0),
            |options| options.producers = 1,
            |options| options.retention_bytes = 0,
            |options| options.catch_up_log_bytes = 0,
            |options| {
                let voters = options.voters.min(3);
                (options.voters, options.nodes) = (voters, voters + options.nodes - options.voters);
            },
            |options| options.nodes = options.voters,
            |options| options.clocks_ms = 0,
            |options| options.jumps = false,
            |options| options.transfer_rate = 0,
            |options| options.disk_us = 3000,
            |options| options.delay_ms = 1,
        ];
        // The sum prevents short-circuit evaluation.
        steps.into_iter().map(|step| u32::from(self.try_with(step))).sum::<u32>() > 0
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::NodeId;

    use super::*;
    use crate::world::Situations;

    /// A fake run that fails if it has faults 4 and 9 and a device. It violates P3 with members, and P1 without them.
    fn fake_run(options: &Options) -> Option<Run> {
        let numbers = (0..12).filter(|n| options.only.as_ref().is_none_or(|only| only.contains(n)));
        let done = |number: u64| Done {
            number,
            fault: Fault::ALL[number as usize % 3],
            node: NodeId(1),
            at: Duration::from_secs(number),
        };
        let faults: Vec<Done> =
            numbers.map(done).filter(|done| done.at.as_secs() < options.seconds).collect();
        let has = |number| faults.iter().any(|done| done.number == number);
        let report = match has(4) && has(9) && options.devices > 0 {
            true if options.members == 0 => Err("P1: lost".to_owned()),
            true => Err("checker: invalid, P3 is broken".to_owned()),
            false => Ok(Default::default()),
        };
        Some(Run { report, situations: Situations::new(), faults })
    }

    /// Irrelevant options are removed, relevant ones stay, and another failure isn't mistaken for this one.
    #[test]
    fn shrinking_keeps_only_the_options_that_cause_the_failure() {
        let options = Options { devices: 3, members: 3, producers: 3, ..Options::from_seed(1, 20) };
        let failure = Failure::of(&options, &fake_run(&options).unwrap()).unwrap();
        assert_eq!(failure.promise(), "P3");
        let mut steps = 0;
        let smallest = shrink_with(&failure, Duration::from_secs(60), fake_run, |_| steps += 1);
        let Options { only, devices, members, producers, seconds, .. } = &smallest.options;
        assert_eq!(only, &Some([4, 9].into()));
        assert_eq!((*devices, *members, *producers, *seconds), (1, 2, 1, 11));
        assert!(steps > 3 && smallest.promise() == "P3");
        let again = Options::from_seed(1, 20).with(&smallest.arguments().replace("--with ", "")).unwrap();
        assert_eq!(again.changes_from(&smallest.options), "");
    }

    /// The options stay unchanged if there is no time to shrink, or if runs hang.
    #[test]
    fn shrinking_stops_at_the_time_limit_and_after_a_hang() {
        let options = Options { devices: 3, members: 3, ..Options::from_seed(1, 20) };
        let failure = Failure::of(&options, &fake_run(&options).unwrap()).unwrap();
        for (limit, hangs) in [(0, false), (60, true)] {
            let run = |options: &Options| fake_run(options).filter(|_| !hangs);
            let smallest = shrink_with(&failure, Duration::from_secs(limit), run, |_| {});
            assert_eq!(smallest.options.changes_from(&options), "");
        }
    }
}
