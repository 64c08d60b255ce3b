//! [`Outputs`], which an owner reads from the log and passes to its courier.

use fleetline_routes::Output;
use fleetline_types::Offset;

/// The outputs of consecutive records.
#[derive(Default)]
pub struct Outputs {
    /// In the order of the log.
    pub outputs: Vec<Output>,
    /// The first record that wasn't evaluated.
    pub next: Offset,
    /// The number of records from `next` on.
    pub lag: u64,
    /// The bytes that the outputs keep in memory.
    pub bytes: usize,
}
