//! Reads and deletes parked messages for an owner that delivers some of them by itself.

use fleetline_hub::stream::HubError;
use fleetline_routes::Output;
use fleetline_runtime::documents::hub_error;

use super::{Change, PARKED, Parked, ParkedId, Parking, decode, key_prefix};

impl Parking {
    /// The results of `select` for all stored outputs. It also gets the current offset of the output's record.
    pub(crate) async fn select_outputs<T>(
        &self,
        select: impl Fn(Option<u64>, &Output) -> Option<T> + Send,
    ) -> Result<Vec<T>, HubError> {
        let mut selected = Vec::new();
        let mut scan = PARKED.raw().scan(&*self.devices, self.progress.partition, &key_prefix(self.name()));
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            for entry in page {
                // A damaged document must not stop its owner.
                let parked: Option<Parked> = decode(&entry.key, &entry.value).ok();
                selected.extend(parked.and_then(|parked| select(parked.offset, &parked.output?)));
            }
        }
        Ok(selected)
    }

    pub(crate) async fn stored_output(&self, offset: u64, index: u32) -> Result<Option<Output>, HubError> {
        let id = ParkedId { partition: self.progress.partition, offset, index };
        Ok(self.get(id).await?.value.and_then(|parked| parked.output))
    }

    /// Deletes a document, also if an operator resends it meanwhile.
    pub(crate) async fn delete_output(&self, offset: u64, index: u32) -> Result<(), HubError> {
        let id = ParkedId { partition: self.progress.partition, offset, index };
        loop {
            let stored = self.get(id).await?;
            let deletion = Change { id, version: stored.version, parked: None };
            if stored.value.is_none() || self.change(vec![deletion]).await? {
                return Ok(());
            }
        }
    }
}
