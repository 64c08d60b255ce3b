//! Keeps a forgotten `--key` from exposing secrets that are otherwise encrypted.
//!
//! `backup create` calls this before each backup that has neither `--key` nor `--unencrypted`. It doesn't count a manifest
//! that can't be read, because such a manifest must not affect other backups.

use fleetline_backup::{Backup, Store};
use fleetline_cli::CliError;

use super::failed;
use super::nodes::Cluster;

/// Refuses an unencrypted backup if a node has a data key, or if the location has an encrypted backup.
///
/// # Errors
/// [`CliError::Usage`] for the refusal. Any other error means that the nodes or the location didn't answer.
pub(super) async fn check_needs_no_key(nodes: &Cluster<'_>, store: &Store) -> Result<(), CliError> {
    let reason = if let Some(node) = nodes.node_with_data_key().await.map_err(failed)? {
        format!("node {} has a data key", node.0)
    } else if fleetline_backup::list(store).await.map_err(failed)?.iter().any(Backup::is_sealed) {
        "this location has encrypted backups".to_owned()
    } else {
        return Ok(());
    };
    Err(CliError::Usage(format!(
        "{reason}, but without --key anyone who can read this backup gets the keys of the hub and its devices: pass \
         --key FILE to encrypt the backup, or --unencrypted to make it anyway"
    )))
}
