//! Identities of all partitions, in order of partition and key.

use bytes::Bytes;
use fleetline_devices::{DeviceView, List, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::rest::RestError;
use fleetline_types::PartitionId;

use crate::call::Call;

/// Identities per request to a leader. With full twins, they take a few megabytes.
const PAGE_ROWS: u32 = 50;

/// A scan of all identities. Its fields name the first identity that was not read yet.
#[derive(Debug, Default)]
pub(super) struct Walk {
    partition: u32,
    from: Bytes,
}

impl Walk {
    /// The next identities, maybe none; `None` at the end.
    pub(super) async fn next(&mut self, call: &Call) -> Result<Option<Vec<DeviceView>>, RestError> {
        if self.partition >= call.hub().partitions() {
            return Ok(None);
        }
        let list = Request::List(List { from: self.from.clone(), limit: PAGE_ROWS, device: String::new() });
        let answer = answered(call.hub().ask(PartitionId(self.partition), list).await?)?;
        if answer.next.is_empty() {
            self.partition += 1;
        }
        self.from = answer.next;
        Ok(Some(answer.views))
    }
}
