//! Finds and verifies the file of a snapshot that must be installed.
//!
//! ```text
//!   g7.install              the whole snapshot
//!   g7.4096-120.install     its first 4096 bytes; the rest, with 120 rows, is durable in the log and the state store
//! ```
//!
//! The second form is left by an interrupted installation in steps (`install_steps`). The progress is in the name,
//! because a rename is atomic and needs no space.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_env::{DiskFile, OpenMode};
use fleetline_types::GroupId;

use crate::dir::install_steps::step_bytes;
use crate::verify::{Chunk, SnapshotReader};
use crate::{SnapshotDir, SnapshotError, SnapshotMeta};

/// The most that the log needs for an entry beyond its size in a snapshot: a longer header, the index and encryption.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// How far an installation in steps has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    /// Everything from this offset on is installed.
    pub(crate) end: u64,
    /// The number of rows in that part.
    pub(crate) rows: u64,
}

impl Cut {
    /// The part of the file's name after the group.
    pub(crate) fn kind(cut: Option<Cut>) -> String {
        cut.map_or("install".to_owned(), |Cut { end, rows }| format!("{end}-{rows}.install"))
    }
}

/// The group and the progress, if this is the name of a snapshot that must be installed.
pub(crate) fn parse_name(name: &str) -> Option<(GroupId, Option<Cut>)> {
    let name = name.strip_suffix(".install")?.strip_prefix('g')?;
    let Some((group, cut)) = name.split_once('.') else { return Some((GroupId(name.parse().ok()?), None)) };
    let (end, rows) = cut.split_once('-')?;
    Some((GroupId(group.parse().ok()?), Some(Cut { end: end.parse().ok()?, rows: rows.parse().ok()? })))
}

/// Consecutive frames that are installed in one step.
pub(crate) struct Section {
    pub(crate) bytes: Range<u64>,
    pub(crate) rows: u64,
    /// The disk space that they take once they are installed.
    pub(crate) cost: u64,
}

/// A verified file that must be installed.
pub(crate) struct PendingFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) meta: SnapshotMeta,
    pub(crate) cut: Option<Cut>,
    /// The sections that remain to be installed, in the order of the file.
    pub(crate) sections: Vec<Section>,
}

impl PendingFile {
    /// Opens the group's file and reads all of it. A whole snapshot is newer than the rest of another.
    pub(crate) fn open(
        dir: &SnapshotDir,
        group: GroupId,
        mode: OpenMode,
    ) -> Result<PendingFile, SnapshotError> {
        let cuts = dir.pending_files(group)?;
        let cut = if cuts.contains(&None) { None } else { cuts.first().copied().flatten() };
        let path = dir.path(group, &Cut::kind(cut));
        let file = dir.open_file(&path, mode)?;
        let step = step_bytes(file.len().map_err(|error| SnapshotError::io(&path, &error))?);
        let mut reader = SnapshotReader::begin(&path, &file)?;
        let mut sections: Vec<Section> = Vec::new();
        while cut.is_none_or(|cut| reader.position() < cut.end) {
            let start = reader.position();
            let (rows, entries) = match reader.next_chunk()? {
                Chunk::Rows(rows) => (rows.len() as u64, 0),
                Chunk::Entries(entries) => (0, entries.len() as u64),
                Chunk::End => break,
            };
            let end = reader.position();
            let cost = end - start + entries * ENTRY_OVERHEAD_BYTES;
            match sections.last_mut().filter(|section| section.cost + cost <= step) {
                Some(section) => {
                    section.bytes.end = end;
                    section.rows += rows;
                    section.cost += cost;
                }
                None => sections.push(Section { bytes: start..end, rows, cost }),
            }
        }
        Ok(PendingFile { path, file, meta: reader.meta().clone(), cut, sections })
    }
}
