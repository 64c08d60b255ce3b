//! Bugs that the engine's simulation plants, to show that it detects them. Outside tests they compile to nothing.

/// A way in which the engine misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    OldEpochCounts,
    CursorMovesWithoutRun,
    CallLeavesBeforeCommit,
    ChangeIsRepeated,
    DueRowIsLost,
    MethodIsSentTwice,
    TickStartsTwoRuns,
    RetentionTakesLiveRun,
    /// Only apply can delete a plan, so this bug hides each plan that isn't its workflow's newest.
    RetentionTakesPlan,
    RestoredRunContinues,
}

#[cfg(test)]
thread_local! {
    /// A simulation runs on one thread.
    pub(super) static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    #[cfg(test)]
    pub(super) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(super) const fn is_planted(self) -> bool {
        false
    }
}
