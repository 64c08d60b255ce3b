//! The kinds of documents that function apps store, and what happens to each after a restore or a recovery.
//!
//! The checkpoints of functions aren't documents; they move with their stream.

use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};

use crate::bindings::keyed_state::STATE;
use crate::deploy::group_reservations::RESERVATIONS;
use crate::storage::CHUNKS;
use crate::triggers::stream::backlogs::{self, BACKLOGS};
use crate::triggers::timer::TIMERS;

/// All kinds of documents that this crate writes.
pub const DOCUMENTS: &[DocumentKind] = &[
    BACKLOGS.after_restore(AfterRestore::Rewrite(backlogs::after_restore)),
    CHUNKS.after_restore(AfterRestore::Keep),
    // A reservation that doesn't match the restored apps can only give a new function a private group.
    RESERVATIONS.after_restore(AfterRestore::Keep),
    // Keyed state is committed together with the checkpoint in the same partition, so the two still agree.
    STATE.after_restore(AfterRestore::Keep),
    // Timers wait for `fleetline cluster resume`.
    TIMERS.after_restore(AfterRestore::Keep),
];
