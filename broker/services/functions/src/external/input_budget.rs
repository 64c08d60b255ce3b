//! Limits the memory that the external inputs of one function take on a node.
//!
//! The size of an input is unknown until it is read. So an invocation reserves the largest possible size, and then
//! returns the part that it didn't need.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::budgets;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::ExternalError;

const BUDGET_BYTES: usize = 128 << 20;
const WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(crate) struct InputBudget(Arc<Semaphore>);

/// Bytes of the budget, which are returned when it is dropped.
#[derive(Default)]
pub(crate) struct Reservation(Option<OwnedSemaphorePermit>);

impl Default for InputBudget {
    fn default() -> InputBudget {
        InputBudget(Arc::new(Semaphore::new(budgets::SERVICE.cap(BUDGET_BYTES))))
    }
}

impl InputBudget {
    /// Waits until this many bytes are free, or the whole budget if that is less.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Reservation, ExternalError> {
        let acquiring =
            self.0.clone().acquire_many_owned(bytes.min(budgets::SERVICE.cap(BUDGET_BYTES)) as u32);
        match tokio::time::timeout(WAIT_MAX, acquiring).await {
            Ok(permit) => Ok(Reservation(permit.ok())),
            Err(_) => {
                Err(ExternalError::Unavailable("other invocations use all memory for inputs".to_owned()))
            }
        }
    }
}

impl Reservation {
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(bytes)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reservation_keeps_only_the_bytes_that_were_read() {
        let budget = InputBudget::default();
        let mut first = budget.reserve(2 * BUDGET_BYTES).await.unwrap();
        assert!(budget.reserve(1).await.is_err());
        first.shrink_to(10);
        assert!(budget.reserve(BUDGET_BYTES - 10).await.is_ok());
        assert!(budget.reserve(BUDGET_BYTES - 9).await.is_err());
        drop(first);
        assert!(budget.reserve(BUDGET_BYTES).await.is_ok());
    }
}
