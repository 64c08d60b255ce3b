//! The calls that a connection has in flight. Most connections have none, and then this allocates nothing.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};

/// Calls whose answers are `T`.
pub(super) struct PendingCalls<T>(Option<FuturesUnordered<BoxFuture<'static, T>>>);

impl<T> Default for PendingCalls<T> {
    fn default() -> PendingCalls<T> {
        PendingCalls(None)
    }
}

impl<T> PendingCalls<T> {
    pub(super) fn begin(&mut self, call: impl Future<Output = T> + Send + 'static) {
        self.0.get_or_insert_default().push(Box::pin(call));
    }

    /// The next answer that has arrived. Without one, `cx` is woken by the next answer.
    pub(super) fn answered(&mut self, cx: &mut Context<'_>) -> Option<T> {
        match self.0.as_mut()?.poll_next_unpin(cx) {
            Poll::Ready(Some(answer)) => Some(answer),
            Poll::Ready(None) => {
                self.0 = None;
                None
            }
            Poll::Pending => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Each answer is returned once, and the memory is freed after the last answer.
    #[test]
    fn each_answer_is_returned_once() {
        let mut calls = PendingCalls::default();
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..2 {
            assert_eq!(calls.answered(&mut cx), None);
            calls.begin(std::future::ready(1));
            calls.begin(std::future::pending());
            assert_eq!((calls.answered(&mut cx), calls.answered(&mut cx)), (Some(1), None));
            calls = PendingCalls::default();
            calls.begin(std::future::ready(2));
            assert_eq!((calls.answered(&mut cx), calls.answered(&mut cx)), (Some(2), None));
            assert!(calls.0.is_none());
        }
    }
}
