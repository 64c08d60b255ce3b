//! Decides how an invocation is repeated after its worker has crashed.
//!
//! The first repetition runs in the main worker, together with the others. After a second crash, it runs in isolation. So does an
//! invocation that was overdue in a blocked worker: it may be the cause, and would block the next worker just as long. Only
//! crashes without another invocation in the worker count against it.

use super::CallError;

/// The crashes that one invocation has been in.
#[derive(Clone, Default)]
pub(crate) struct Crashes {
    all: u32,
    alone: u32,
    is_isolated: bool,
}

impl Crashes {
    /// Records the outcome of an attempt.
    pub(crate) fn note<T>(&mut self, outcome: &Result<T, CallError>) {
        match outcome {
            Err(CallError::Crashed { was_alone, is_overdue, .. }) => {
                self.all += 1;
                self.alone += u32::from(*was_alone);
                self.is_isolated = self.all > 1 || *is_overdue;
            }
            // The worker survives this invocation, so the retries of its policy needn't wait for the isolated worker.
            Err(CallError::Failed(_)) => self.is_isolated = false,
            _ => {}
        }
    }

    /// Whether the next attempt runs in isolation.
    pub(crate) fn is_isolated(&self) -> bool {
        self.is_isolated
    }

    /// The number of crashes that the invocation has caused.
    pub(crate) fn caused(&self) -> u32 {
        self.alone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(errors: &[&CallError]) -> (bool, u32) {
        let mut crashes = Crashes::default();
        errors.iter().for_each(|error| crashes.note::<()>(&Err((*error).clone())));
        (crashes.is_isolated(), crashes.caused())
    }

    #[test]
    fn isolation_begins_with_the_second_crash_and_ends_with_an_ordinary_failure() {
        let crash =
            |was_alone, is_overdue| CallError::Crashed { reason: String::new(), was_alone, is_overdue };
        let (bystander, alone, overdue) = (crash(false, false), crash(true, false), crash(false, true));
        assert_eq!(after(&[&bystander]), (false, 0));
        assert_eq!(after(&[&overdue]), (true, 0));
        assert_eq!(after(&[&bystander, &bystander, &alone]), (true, 1));
        assert_eq!(after(&[&bystander, &bystander, &CallError::failed(String::new())]), (false, 0));
    }
}
