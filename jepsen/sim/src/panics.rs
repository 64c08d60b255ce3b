//! Makes each panic fail its run. Otherwise a violated assertion would only end the task of one replica.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    /// A run has one thread.
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The result of `run`, or the first panic on this thread meanwhile, even if a task has caught it.
pub(crate) fn fail_on_panic<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let _is_thread_ending = FIRST_PANIC.try_with(|first| {
                first.borrow_mut().get_or_insert_with(|| panic.to_string());
            });
            print(panic);
        }));
    });
    FIRST_PANIC.take();
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    match (FIRST_PANIC.take(), result) {
        (None, Ok(result)) => result,
        (panic, _) => Err(panic.unwrap_or_else(|| "the run has panicked".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caught_panic_fails_only_its_own_run() {
        let caught = fail_on_panic(|| Ok(panic::catch_unwind(|| panic!("invariant")).is_err()));
        assert!(caught.unwrap_err().contains("invariant"));
        assert_eq!(fail_on_panic(|| Ok(1)), Ok(1));
    }
}
