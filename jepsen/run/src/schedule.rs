//! When what goes wrong: rounds of calm, one or two faults, healing, and the proof that it works again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fleetline_checker::{Kind, Record, operations};

use crate::nemesis::{Nemesis, Plan};
use crate::observer::Observer;
use crate::random::Random;
use crate::timeline::Fault;
use crate::world::World;

/// From the beginning of healing until every partition must have acknowledged something.
const ACKED_WITHIN: Duration = Duration::from_secs(300);
/// Between two looks at what goes on.
const TICK: Duration = Duration::from_millis(50);

/// How a schedule is made.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The allowed faults.
    pub nemeses: Vec<Nemesis>,
    /// Repeats it.
    pub seed: u64,
    /// No round begins after this time.
    pub lasts: Duration,
    /// At most so many rounds.
    pub rounds: u32,
    /// The mean time between two rounds.
    pub calm: Duration,
}

impl Schedule {
    /// Runs the rounds, until the time is over or `stop` is set. Afterwards nothing is wrong any more.
    ///
    /// # Errors
    /// When the cluster doesn't come back, or a tool fails.
    pub fn run(&self, world: &mut World, stop: &AtomicBool) -> Result<(), String> {
        let mut random = Random::new(self.seed);
        let mut turns = Vec::new();
        let begun = Instant::now();
        for _ in 0..self.rounds {
            let plan = Plan::draw(&mut random, &self.nemeses, &mut turns, self.calm);
            let over = || begun.elapsed() >= self.lasts || stop.load(Ordering::Relaxed);
            wait(plan.calm, over);
            if over() || plan.faults.is_empty() {
                wait(self.lasts.saturating_sub(begun.elapsed()), over);
                return Ok(());
            }
            // A fault must not hide that a node has crashed during the calm, or meet a node that is still down.
            world.wait_ready().map_err(|error| error.to_string())?;
            round(world, &plan)?;
        }
        Ok(())
    }
}

fn wait(time: Duration, over: impl Fn() -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < time && !over() {
        std::thread::sleep(TICK.min(time.saturating_sub(begun.elapsed())));
    }
}

fn round(world: &mut World, plan: &Plan) -> Result<(), String> {
    let timeline = world.timeline.clone();
    let mut begun = Vec::new();
    let done = disturb(world, plan, &mut begun);
    if let Err(error) = &done {
        eprintln!("{:8.1} s  {error}", timeline.now().as_secs_f64());
    }
    let healing = timeline.now();
    let healed = world.heal();
    world.observer.iter().for_each(Observer::end_faults);
    let to_s = timeline.now().as_secs_f64();
    let recovered = healed.is_ok().then(|| wait_acked(world, healing)).flatten();
    for Begun { nemesis, detail, from, invoke } in begun {
        let recovered_ms = recovered.map(|time| time.as_millis() as u64);
        timeline.fault(Fault { nemesis, detail, from_s: from.as_secs_f64(), to_s, recovered_ms });
        world.journal.lock().complete(invoke, Record::new(Kind::Fault, 0, 0));
    }
    done?;
    healed.map_err(|error| error.to_string())?;
    match recovered {
        Some(_) => Ok(()),
        None => Err(format!(
            "a partition takes no records although all faults were healed {} s ago",
            ACKED_WITHIN.as_secs()
        )),
    }
}

/// A fault that has begun.
struct Begun {
    nemesis: &'static str,
    detail: String,
    from: Duration,
    /// The same in the history.
    invoke: u64,
}

/// Does the faults of a round as long as they last; notes each.
fn disturb(world: &mut World, plan: &Plan, begun: &mut Vec<Begun>) -> Result<(), String> {
    for fault in &plan.faults {
        let nemesis = fault.nemesis.name();
        let from = world.timeline.now();
        let invoke = world.journal.lock().now();
        if let Some(observer) = &world.observer {
            let (name, impaired) = (nemesis.to_owned(), fault.nemesis.impaired());
            observer.begin(operations::Fault { name, impaired, ..operations::Fault::default() });
        }
        let detail =
            world.begin(fault, plan.faults.len() == 1).map_err(|error| format!("{nemesis}: {error}"))?;
        eprintln!("{:8.1} s  {nemesis}: {detail}", from.as_secs_f64());
        begun.push(Begun { nemesis, detail, from, invoke });
    }
    let since = Instant::now();
    while since.elapsed() < plan.lasts {
        world.tick().map_err(|error| error.to_string())?;
        std::thread::sleep(TICK.min(plan.lasts.saturating_sub(since.elapsed())));
    }
    Ok(())
}

/// Time from `moment` until every partition has acknowledged something.
fn wait_acked(world: &World, moment: Duration) -> Option<Duration> {
    loop {
        let passed = world.timeline.now().saturating_sub(moment);
        if world.timeline.all_acked_since(moment) {
            return Some(passed);
        }
        if passed > ACKED_WITHIN {
            return None;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
