//! The limits of one evaluation. They count work instead of time, so every node reaches the same verdict.

use crate::error::Result;
use crate::value::Value;

/// The most operations in one evaluation.
pub const OPERATIONS_MAX: usize = 1_000_000;

/// The most bytes that one evaluation may create, including intermediate results.
pub const BYTES_MAX: usize = 16 << 20;

/// Reading this many bytes of a value counts as one operation.
pub(crate) const BYTES_PER_OPERATION: usize = 64;

/// The resources that an evaluation has used so far. Several evaluations can share a budget.
#[derive(Clone, Debug, Default)]
pub struct Budget {
    operations: usize,
    bytes: usize,
}

impl Budget {
    /// The operations so far: function calls, property accesses, and the data that they have read.
    pub fn operations_used(&self) -> usize {
        self.operations
    }

    /// Counts operations. Fails beyond [`OPERATIONS_MAX`].
    pub fn spend(&mut self, operations: usize) -> Result<()> {
        self.operations = self.operations.saturating_add(operations);
        if self.operations > OPERATIONS_MAX {
            return Err(format!("the evaluation exceeds the limit of {OPERATIONS_MAX} operations").into());
        }
        Ok(())
    }

    /// Counts new bytes. Fails beyond [`BYTES_MAX`].
    pub fn allocate(&mut self, bytes: usize) -> Result<()> {
        self.check_room(bytes)?;
        self.bytes += bytes;
        self.spend(bytes / BYTES_PER_OPERATION)
    }

    /// Counts reading all of `value`, and returns its size.
    pub fn read(&mut self, value: &Value) -> Result<usize> {
        let size = value.check_size(BYTES_MAX)?;
        self.spend(size / BYTES_PER_OPERATION)?;
        Ok(size)
    }

    /// Fails if a result of this size would not fit. Functions whose result can dwarf their arguments ask first.
    pub(crate) fn check_room(&self, bytes: usize) -> Result<()> {
        if self.bytes.saturating_add(bytes) > BYTES_MAX {
            return Err(format!("the evaluation exceeds the limit of {} MiB", BYTES_MAX >> 20).into());
        }
        Ok(())
    }
}
