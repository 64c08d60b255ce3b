//! Hooks for the simulator's mutation tests (planted bugs) and coverage checks.
//!
//! Code guarded by `mutant("what is wrong")` misbehaves in that way while `jepsen/sim` has planted the bug, to show
//! that the simulation detects it. `situation("what happens")` records that a run has reached that line, so that a
//! run which exercises nothing is not mistaken for a good run.
//!
//! Without the feature `zoo`, both compile to nothing. The development builds of `make` enable the feature, so that
//! the simulation shares their crates. Both hooks do nothing on a thread that has not called `plant`, and only
//! `jepsen/sim` calls it. A node refuses a release build with the feature ([`ENABLED`]).

#[cfg(feature = "zoo")]
pub use seams::{mutant, plant, reached, situation};

/// Whether bugs can be planted in this build.
pub const ENABLED: bool = cfg!(feature = "zoo");

/// Whether this bug is planted: never, in this build.
#[cfg(not(feature = "zoo"))]
#[inline(always)]
pub const fn mutant(_wrong: &str) -> bool {
    false
}

/// Notes that a run has come here: nothing, in this build.
#[cfg(not(feature = "zoo"))]
#[inline(always)]
pub const fn situation(_what: &str) {}

#[cfg(feature = "zoo")]
mod seams {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    thread_local! {
        static PLANTED: Cell<Option<&'static str>> = const { Cell::new(None) };
        static SIMULATES: Cell<bool> = const { Cell::new(false) };
        static REACHED: RefCell<BTreeMap<String, u64>> = const { RefCell::new(BTreeMap::new()) };
    }

    /// Whether this bug is planted on this thread; a simulation runs on one.
    pub fn mutant(wrong: &str) -> bool {
        let planted = PLANTED.get() == Some(wrong);
        if planted {
            situation(wrong);
        }
        planted
    }

    /// Notes that a run has come here.
    pub fn situation(what: &str) {
        if !SIMULATES.get() {
            return;
        }
        // Late drops can run during thread shutdown, when the result no longer matters.
        let _ended = REACHED.try_with(|reached| {
            let mut reached = reached.borrow_mut();
            match reached.get_mut(what) {
                Some(count) => *count += 1,
                None => drop(reached.insert(what.to_owned(), 1)),
            }
        });
    }

    /// Plants a bug on this thread, or takes it out. From then on, the thread's situations are recorded.
    pub fn plant(wrong: Option<&'static str>) {
        SIMULATES.set(true);
        PLANTED.set(wrong);
    }

    /// How often each situation (and the planted line) was reached since the last call.
    pub fn reached() -> BTreeMap<String, u64> {
        REACHED.with(RefCell::take)
    }
}
