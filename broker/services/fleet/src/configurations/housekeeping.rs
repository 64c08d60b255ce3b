//! The work of the catalog's leader: it finishes deletions, and watches for configurations that don't fit into twins.
//!
//! Without configurations, it only waits for the catalog to change.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::AskError;
use fleetline_runtime::health::{Finding, issue};
use fleetline_runtime::leader::while_leading;
use fleetline_types::Backoff;

use super::document::Configuration;
use super::routes::{CONFIGURATIONS_MAX, TOTAL_BYTES_MAX, stored_bytes};
use super::{Configurations, counts};
use crate::partition_pass;

/// The delays between the checks whether a deletion is finished.
const DELETION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The delays between the counts of refusals, starting at each change of the catalog.
const REFUSAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// Never returns.
pub(super) async fn run(service: &Arc<Configurations>) {
    let fleet = &service.fleet;
    let lead = while_leading(
        &*fleet.cluster,
        || [fleet.catalog_partition()],
        |_, _| {
            let service = service.clone();
            async move {
                tokio::join!(finish_deletions(&service), watch_refusals(&service));
            }
        },
    );
    tokio::join!(lead, report_usage(service));
}

async fn report_usage(service: &Configurations) {
    let mut catalog = service.catalog.watch();
    loop {
        let snapshot = catalog.borrow_and_update().clone();
        let bytes: usize = snapshot.items.values().map(|stored| stored_bytes(stored)).sum();
        metrics::gauge!("fleetline_configurations").set(snapshot.items.len() as f64);
        metrics::gauge!("fleetline_configurations_max").set(CONFIGURATIONS_MAX as f64);
        metrics::gauge!("fleetline_configuration_bytes").set(bytes as f64);
        metrics::gauge!("fleetline_configuration_bytes_max").set(TOTAL_BYTES_MAX as f64);
        if catalog.changed().await.is_err() {
            return;
        }
    }
}

async fn finish_deletions(service: &Configurations) {
    let mut catalog = service.catalog.watch();
    let mut backoff = DELETION_BACKOFF;
    loop {
        let snapshot = catalog.borrow_and_update().clone();
        let deleted: Vec<_> = snapshot.items.iter().filter(|(_, stored)| stored.deleted).collect();
        for (id, stored) in &deleted {
            if let Err(error) = finish_deletion(service, id, stored).await {
                tracing::debug!(configuration = id, %error, "a deletion can't be finished yet");
            }
        }
        tokio::select! {
            Ok(()) = catalog.changed() => backoff.reset(),
            () = tokio::time::sleep(backoff.pause()), if !deleted.is_empty() => {}
            else => return,
        }
    }
}

/// Removes a deleted configuration from the catalog once no twin has its assignment.
async fn finish_deletion(service: &Configurations, id: &str, stored: &Configuration) -> Result<(), AskError> {
    let fleet = &service.fleet;
    if !partition_pass::is_done(fleet, stored.number, stored.revision).await? {
        return Ok(());
    }
    // The pass skips a twin that changes at the same moment. Such twins need another pass.
    let is_assigned = counts::assigned(fleet, &[stored.number]).await?.contains_key(&stored.number);
    let after = is_assigned.then(|| Configuration { revision: stored.revision + 1, ..stored.clone() });
    let updated = service.catalog.update(id, |current, _| {
        Ok::<_, AskError>(if current == Some(stored) { after.clone() } else { current.cloned() })
    });
    if updated.await?.after.is_none() {
        partition_pass::remove(fleet, stored.number).await?;
    }
    Ok(())
}

async fn watch_refusals(service: &Configurations) {
    /// Withdraws the health issues when the leadership ends.
    struct Reset<'a>(&'a Configurations);
    impl Drop for Reset<'_> {
        fn drop(&mut self) {
            self.0.refused.lock().clear();
        }
    }
    let _reset = Reset(service);
    let mut catalog = service.catalog.watch();
    let mut backoff = REFUSAL_BACKOFF;
    loop {
        let snapshot = catalog.borrow_and_update().clone();
        service.refused.lock().retain(|id, _| snapshot.items.get(id).is_some_and(|stored| !stored.deleted));
        tokio::select! {
            Ok(()) = catalog.changed() => {
                backoff.reset();
                continue;
            }
            () = tokio::time::sleep(backoff.pause()), if !snapshot.items.is_empty() => {}
            else => return,
        }
        let Ok(assigned) = counts::assigned(&service.fleet, &[]).await else { continue };
        let refused = snapshot
            .items
            .iter()
            .filter_map(|(id, stored)| Some((id.clone(), assigned.get(&stored.number)?.refused)));
        *service.refused.lock() = refused.filter(|(_, twins)| *twins > 0).collect();
    }
}

/// The health issue of a configuration that doesn't fit into some twins.
pub(super) fn refusal(id: &str, twins: u64) -> Finding {
    issue(
        "configuration-refused",
        id,
        format!(
            "the configuration {id} is not applied to {twins} of its twins, because they would exceed their limits"
        ),
        "remove other desired properties or modules from these twins, or replace the configuration with a smaller one",
    )
}
