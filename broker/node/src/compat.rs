//! Names that earlier releases exported from this crate.

use fleetline_backup::Store;
use fleetline_config::ObjectPlace;

use crate::error::NodeError;

/// Use [`fleetline_backup::open_backups`].
#[doc(hidden)]
pub async fn open_backups(place: &ObjectPlace) -> Result<Store, NodeError> {
    fleetline_backup::open_backups(place).await.map_err(|error| NodeError::Config(error.to_string()))
}
