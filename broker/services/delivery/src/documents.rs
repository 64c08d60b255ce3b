//! The documents of this crate, and how a restore or a recovery treats them.

use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};

use crate::endpoints::webhook::handshake::VALIDATIONS;
use crate::endpoints::{copied, files};
use crate::route_versions::index;
use crate::sparkplug_births::{losses, stored as births};
use crate::{handover, parked};

/// The kinds of documents that routing stores. Below `route/`, each key starts with the name of its endpoint, and the documents
/// of a deleted endpoint are deleted too.
pub const DOCUMENTS: &[DocumentKind] = &[
    copied::POSITIONS.after_restore(AfterRestore::Rewrite(copied::move_position)),
    parked::PARKED.after_restore(AfterRestore::Rewrite(parked::after_restore)),
    parked::backlog::BACKLOGS.after_restore(AfterRestore::Rewrite(parked::backlog::after_restore)),
    parked::resend::RESENDS.after_restore(AfterRestore::Keep),
    // A recovery may have lost its latest change. `cleanup` must delete this after the kinds above.
    parked::takeover::CREATED_VERSIONS.after_restore(AfterRestore::Delete),
    // Terms start again.
    parked::CLAIMS.after_restore(AfterRestore::Delete),
    // Offsets may be used again.
    handover::HANDOVERS.after_restore(AfterRestore::Delete),
    VALIDATIONS.after_restore(AfterRestore::Keep),
    // The endpoint continues at its checkpoint, and chooses names that no file has.
    files::PLANS.after_restore(AfterRestore::Delete),
    index::INDEX.after_restore(AfterRestore::Rewrite(index::after_restore)),
    index::PARTS.after_restore(AfterRestore::Keep),
    births::POSITION.after_restore(AfterRestore::Rewrite(births::position_after_restore)),
    births::SENDERS.after_restore(AfterRestore::Rewrite(births::sender_after_restore)),
    births::PARTS.after_restore(AfterRestore::Keep),
    losses::LOSSES.after_restore(AfterRestore::RewriteOrCreate(losses::after_restore)),
];

#[cfg(test)]
mod samples;

#[cfg(test)]
mod tests {
    use fleetline_devices::Condition;
    use fleetline_runtime::Table;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::pause::{RESUMED_SETTING, Resumed};

    /// Checks that each sample of a table is written again as it was read.
    fn assert_pinned<T: DeserializeOwned>(table: Table<T>) {
        let prefix = table.name("");
        let samples = samples::DOCUMENTS.iter().filter(|(name, _)| name.starts_with(&prefix));
        for (name, stored) in samples {
            let value: T = serde_json::from_str(stored).unwrap();
            assert_eq!(table.operation("", Condition::any(), Some(&value)).value, *stored, "{name}");
        }
    }

    #[test]
    fn every_kind_of_document_is_pinned() {
        assert_pinned(copied::POSITIONS);
        assert_pinned(parked::PARKED);
        assert_pinned(parked::backlog::BACKLOGS);
        assert_pinned(parked::takeover::CREATED_VERSIONS);
        assert_pinned(parked::resend::RESENDS);
        assert_pinned(parked::CLAIMS);
        assert_pinned(handover::HANDOVERS);
        assert_pinned(VALIDATIONS);
        assert_pinned(files::PLANS);
        assert_pinned(index::INDEX);
        assert_pinned(births::POSITION);
        assert_pinned(births::SENDERS);
        assert_pinned(losses::LOSSES);
        for kind in DOCUMENTS {
            let has_sample = samples::DOCUMENTS.iter().any(|(name, _)| name.starts_with(kind.prefix));
            assert!(has_sample, "{} has no sample", kind.prefix);
        }
    }

    #[test]
    fn the_resumed_endpoints_are_pinned() {
        let (_, stored) = *samples::SETTINGS.iter().find(|sample| sample.0 == RESUMED_SETTING).unwrap();
        let resumed: Resumed = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&resumed).unwrap(), stored);
    }
}
