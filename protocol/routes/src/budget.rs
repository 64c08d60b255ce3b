//! [`Budget`], the memory and the work that one message may take, and [`within`], through which all such work runs.
//!
//! A parsed text can take 130 times its size, and `each` repeats work for every item. So each step is counted before it is done.
//! The work first runs on the caller's thread with a small budget. If that is too small, the result is dropped, and the work runs
//! again with the whole budget, for one message of the node at a time.
//!
//! Invariants:
//! 1. The small budgets of all runtime threads add up to a quarter of the whole budget, however many threads there are.
//! 2. A message that waits for its turn holds no parsed form, and no worker of the runtime.
//! 3. The limit of work is the same on every node.
//!
//! Not here: the limits of decoded texts (`decode`) and of outputs (`rule`, `rules`), which outlive the work.

use std::cell::Cell;
use std::sync::OnceLock;

use parking_lot::ReentrantMutex;

/// No weight of a form is greater.
const WEIGHT_MAX: usize = 1024;
/// The small budgets together have this fraction of the memory.
const SMALL_DIVISOR: usize = 4;
const WORKERS_MIN: usize = 2;
/// The bytes that conditions, functions and templates may process for the items of one message.
const WORK_MAX: usize = 128 << 20;
/// This takes a few milliseconds.
const SMALL_WORK_MAX: usize = 2 << 20;

/// Its holder may use a whole budget. It is reentrant, so nested work can't deadlock.
pub(crate) static TURN: ReentrantMutex<()> = ReentrantMutex::new(());

static THREADS: OnceLock<Threads> = OnceLock::new();

/// The threads on which a node evaluates routes.
#[derive(Clone, Copy, Debug)]
pub struct Threads {
    /// How many of them run tasks at once.
    pub workers: usize,
    /// Calls a function that can take long, while another thread runs the other tasks of the calling worker.
    pub run_blocking: fn(&mut dyn FnMut()),
}

impl Threads {
    /// Applies to all later work of this process. Only the first call counts, because a node has one runtime.
    pub fn install(self) {
        THREADS.get_or_init(|| self);
    }
}

/// Which limit a message exceeds. Each text completes a sentence about the body.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Exceeded {
    #[error(
        "its values would take more than the {0} bytes that the node's memory limit allows: raise that limit"
    )]
    Memory(usize),
    #[error(
        "conditions, functions and templates would process more than {WORK_MAX} bytes for the items of each: \
         read $item or selected fields instead of $body, or send fewer items"
    )]
    Work,
}

/// What each sign outside strings counts. Each value but the first follows a comma or an opening bracket.
pub(crate) struct Weights {
    pub(crate) comma: usize,
    pub(crate) colon: usize,
    pub(crate) array: usize,
    pub(crate) object: usize,
}

/// The bytes of a `serde_json::Value`. An object reserves room for eleven members, and an array for four elements.
pub(crate) const VALUE: Weights = Weights { comma: 48, colon: 64, array: 128, object: 576 };
/// The bytes of a `JsonText` that is split at every level.
pub(crate) const TEXT: Weights = Weights { comma: 88, colon: 32, array: 88, object: 88 };
/// The same, with a map that has a name for each value.
pub(crate) const FLATTENED: Weights = Weights { comma: 240, colon: 32, array: 240, object: 240 };

impl Weights {
    pub(crate) fn sum(&self, json: &[u8]) -> usize {
        let (mut sum, mut is_in_string, mut is_escaped) = (0, false, false);
        for byte in json {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = true,
                b'"' => is_in_string = !is_in_string,
                _ if is_in_string => {}
                b',' => sum += self.comma,
                b':' => sum += self.colon,
                b'[' => sum += self.array,
                b'{' => sum += self.object,
                _ => {}
            }
        }
        sum
    }
}

/// What one message may still take.
pub(crate) struct Budget {
    /// The memory of the whole budget.
    pub(crate) bytes_max: usize,
    is_small: bool,
    free_bytes: Cell<usize>,
    free_work: Cell<usize>,
    exceeded: Cell<Option<Exceeded>>,
}

/// Runs `work` once or twice, and returns its last result. That result must not contain a parsed form.
///
/// `bytes_max` is the memory of the whole budget. Endpoints call this where they can't await.
pub(crate) fn within<T>(bytes_max: usize, mut work: impl FnMut(&Budget) -> T) -> T {
    {
        let small = Budget::of_worker(bytes_max);
        let result = work(&small);
        if !small.must_repeat() {
            return result;
        }
    }
    let mut in_turn = || {
        let _turn = TURN.lock();
        work(&Budget::whole(bytes_max))
    };
    let mut result = None;
    if let Some(threads) = THREADS.get() {
        (threads.run_blocking)(&mut || result = Some(in_turn()));
    }
    result.unwrap_or_else(in_turn)
}

impl Budget {
    fn whole(bytes_max: usize) -> Budget {
        Budget {
            bytes_max,
            is_small: false,
            free_bytes: Cell::new(bytes_max),
            free_work: Cell::new(WORK_MAX),
            exceeded: Cell::new(None),
        }
    }

    /// The small budget of one of this node's threads.
    pub(crate) fn of_worker(bytes_max: usize) -> Budget {
        Budget::small(bytes_max, THREADS.get().map_or(0, |threads| threads.workers).max(WORKERS_MIN))
    }

    pub(crate) fn small(bytes_max: usize, workers: usize) -> Budget {
        Budget {
            is_small: true,
            free_bytes: Cell::new(bytes_max / (SMALL_DIVISOR * workers)),
            free_work: Cell::new(SMALL_WORK_MAX),
            ..Budget::whole(bytes_max)
        }
    }

    /// Whether any text of this length fits.
    pub(crate) fn is_ample_for(&self, length: usize) -> bool {
        length <= self.free_bytes.get() / WEIGHT_MAX
    }

    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        bytes <= self.free_bytes.get()
    }

    /// Asks for memory that is freed before anything else is taken. After an error, it must not be allocated.
    pub(crate) fn take_briefly(&self, bytes: usize) -> Result<(), Exceeded> {
        if self.has_room(bytes) {
            return Ok(());
        }
        let exceeded = Exceeded::Memory(self.bytes_max);
        self.exceeded.set(Some(exceeded));
        Err(exceeded)
    }

    /// Takes memory until the work ends. After an error, it must not be allocated.
    pub(crate) fn take(&self, bytes: usize) -> Result<(), Exceeded> {
        self.take_briefly(bytes)?;
        self.free_bytes.set(self.free_bytes.get() - bytes);
        Ok(())
    }

    /// Counts bytes that are about to be processed. After `false`, they must not be processed.
    pub(crate) fn spend(&self, bytes: usize) -> bool {
        match self.free_work.get().checked_sub(bytes) {
            Some(rest) => self.free_work.set(rest),
            None => self.exceeded.set(Some(Exceeded::Work)),
        }
        self.exceeded.get().is_none()
    }

    /// Whether the result of this run will be dropped.
    pub(crate) fn must_repeat(&self) -> bool {
        self.is_small && self.exceeded.get().is_some()
    }

    /// Fails if anything was refused. Whatever was computed without it must be discarded.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.exceeded.get().map_or(Ok(()), |limit| Err(format!("the body can't be read, because {limit}")))
    }
}
