//! The module `budgets` of release 0.3.0, for programs that were written against it.
//!
//! Its names work on one pool for the whole process. That pool serves only hubs that don't provide their own, and so no node.

use std::sync::LazyLock;

pub use super::report_shed;
use super::{MemoryPool, Purpose};

pub(crate) static POOL: LazyLock<MemoryPool> = LazyLock::new(MemoryPool::default);

pub static INPUT: Budget = Budget(&[Purpose::Input]);
pub static OUTPUT: Budget = Budget(&[Purpose::Output]);
pub static INGEST: Budget = Budget(&[Purpose::Ingest]);
pub static APPENDS: Budget = Budget(&[Purpose::NativeAppends, Purpose::OwnAppends, Purpose::PeerAppends]);
pub static KAFKA: Budget = Budget(&[Purpose::KafkaRequests, Purpose::KafkaBatches, Purpose::KafkaResponses]);
pub static PARTITION_CACHE: Budget = Budget(&[Purpose::PartitionCache]);
pub static SERVICE: Budget = Budget(&[
    Purpose::Deliveries,
    Purpose::WorkflowRuns,
    Purpose::WorkflowRequests,
    Purpose::WorkflowCalls,
    Purpose::FunctionInputs,
    Purpose::TopicIndex,
    Purpose::RetainedMessages,
]);

#[derive(Debug)]
pub struct Budget(&'static [Purpose]);

impl Budget {
    pub fn set(&self, bytes: usize) {
        self.0.iter().for_each(|purpose| POOL.set_limit(*purpose, bytes));
    }

    pub fn cap(&self, default: usize) -> usize {
        default.min(POOL.account(self.0[0]).limit())
    }

    pub fn used(&self) -> usize {
        self.0.iter().map(|purpose| POOL.account(*purpose).used()).sum()
    }
}

pub fn is_under_pressure() -> bool {
    POOL.is_under_pressure()
}

pub fn set_pressure(is_high: bool) {
    POOL.set_pressure(is_high);
}

pub mod input {
    use super::POOL;
    pub use crate::memory_pool::input::{
        InputShare, PAUSED_TURN, RequestMemory as Reservation, TURN_TIMEOUT,
    };

    pub async fn reserve(bytes: usize) -> Option<Reservation> {
        crate::memory_pool::input::reserve(&POOL, bytes).await
    }

    impl Default for InputShare {
        fn default() -> InputShare {
            InputShare::new(POOL.clone())
        }
    }
}

pub mod output {
    pub use crate::memory_pool::output::STALL_TIMEOUT;

    pub async fn unless_stalled<T>(bytes: usize, write: impl Future<Output = T>) -> Option<T> {
        crate::memory_pool::output::unless_stalled(&super::POOL, bytes, write).await
    }
}
