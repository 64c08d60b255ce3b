//! Identities of all partitions, in order of partition and key.

use bytes::Bytes;
use fleetline_devices::{DeviceKey, DeviceView, List, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::rest::RestError;
use fleetline_types::PartitionId;

use crate::call::Call;

/// Identities per request to a leader. With full twins, they take a few megabytes.
const PAGE_ROWS: u32 = 50;

/// A position in the order of all identities: the first identity that was not read yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) partition: u32,
    pub(super) from: Bytes,
}

impl Place {
    /// At this identity.
    pub(super) fn at(partition: u32, key: &DeviceKey) -> Place {
        Place { partition, from: key.row_key().into() }
    }
}

/// A scan of all identities.
#[derive(Debug)]
pub(super) struct Walk {
    next: Place,
    /// The partition of the page that was given last.
    pub(super) partition: u32,
}

impl Walk {
    pub(super) fn from_start() -> Walk {
        Walk::from_place(Place { partition: 0, from: Bytes::new() })
    }

    pub(super) fn from_place(next: Place) -> Walk {
        Walk { partition: next.partition, next }
    }

    /// Where the next page begins; `None` at the end.
    pub(super) fn place(&self, call: &Call) -> Option<Place> {
        (self.next.partition < call.hub().partitions()).then(|| self.next.clone())
    }

    /// The next identities, maybe none; `None` at the end.
    pub(super) async fn next(&mut self, call: &Call) -> Result<Option<Vec<DeviceView>>, RestError> {
        let Some(Place { partition, from }) = self.place(call) else {
            return Ok(None);
        };
        let list = Request::List(List { from, limit: PAGE_ROWS, device: String::new() });
        let answer = answered(call.hub().ask(PartitionId(partition), list).await?)?;
        self.partition = partition;
        self.next = if answer.next.is_empty() {
            Place { partition: partition + 1, from: Bytes::new() }
        } else {
            Place { partition, from: answer.next }
        };
        Ok(Some(answer.views))
    }
}
