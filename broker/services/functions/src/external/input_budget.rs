//! Limits the memory that the external inputs of one function take on a node.
//!
//! The size of an input is unknown until it is read. So an invocation reserves the largest possible size, and then
//! returns the part that it didn't need.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation};

use super::ExternalError;

const BUDGET_BYTES: usize = 128 << 20;
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A function's share of the node's memory for inputs.
#[derive(Clone, Debug, Default)]
pub(crate) struct InputBudget(Arc<OnceLock<Account>>);

impl InputBudget {
    /// Waits until the function has room. One invocation always has.
    pub(crate) async fn reserve(
        &self,
        pool: &MemoryPool,
        bytes: usize,
    ) -> Result<Reservation, ExternalError> {
        let share =
            self.0.get_or_init(|| pool.account(Purpose::FunctionInputs).guaranteed_share(BUDGET_BYTES));
        let reserved = share.reserve_within(bytes, WAIT_MAX, "a function got no memory for its inputs").await;
        reserved.ok_or_else(|| {
            ExternalError::Unavailable("other invocations use all memory for inputs".to_owned())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reservation_keeps_only_the_bytes_that_were_read() {
        let (pool, budget) = (MemoryPool::default(), InputBudget::default());
        let mut first = budget.reserve(&pool, 2 * BUDGET_BYTES).await.unwrap();
        assert!(budget.reserve(&pool, 1).await.is_err());
        first.resize(10);
        let _second = budget.reserve(&pool, BUDGET_BYTES - 10).await.unwrap();
        assert!(budget.reserve(&pool, 1).await.is_err());
        drop(first);
        assert!(budget.reserve(&pool, 1).await.is_ok());
    }
}
