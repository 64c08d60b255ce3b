//! The backups that a restore reads: which ones, and how their pieces are fetched.
//!
//! Only the chosen backup must be intact. Later backups add to it: the next one has the entries up to the requested moment,
//! and the newest one knows who has lost access since. If a later backup is damaged, the restore goes on without it and
//! warns about what is then unknown.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_types::GroupId;
use fleetline_types::utc::format_time;
use parking_lot::Mutex;

use crate::catalog::Catalog;
use crate::fetch::fetch;
use crate::manifest::{Backup, Copy, Piece};
use crate::{ArchiveError, Sealer, Store, group_name};

/// The most kinds of incomplete data that a warning names.
const INCOMPLETE_NAMED_MAX: usize = 5;

/// The options of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The time to restore to, in milliseconds since 1970. `None` selects the newest backup.
    pub at_ms: Option<u64>,
    /// Keep pending cloud-to-device messages.
    pub keep_commands: bool,
    /// Restore the access of devices, services and clients that was revoked after the backup.
    pub forgive: bool,
    /// The key of an encrypted backup.
    pub key: Option<Arc<Sealer>>,
}

/// The backups of one restore.
pub struct RestoreSource<'a> {
    store: &'a Store,
    catalog: &'a Catalog,
    key: Option<&'a Sealer>,
    /// Where fetched pieces are kept.
    folder: PathBuf,
    /// The highest feature level that this release can read.
    level_max: u32,
    /// The backup that is restored.
    pub backup: &'a Backup,
    /// The next backup of the same era, if a moment between the two was requested.
    pub later: Option<&'a Backup>,
    /// The next backup of the hub, even if it can't continue the restored backup.
    next: Option<&'a Backup>,
    /// The requested time.
    at_ms: Option<u64>,
    /// The later backups that may know who has lost access, oldest first.
    newer: Vec<&'a Backup>,
    warnings: Mutex<BTreeSet<String>>,
}

fn refused(text: impl ToString) -> ArchiveError {
    ArchiveError::Unusable(text.to_string())
}

impl<'a> RestoreSource<'a> {
    /// Chooses the backups for a restore that fetches its pieces into `folder`. Writes nothing.
    ///
    /// # Errors
    /// When there is no such backup, or it needs another key or a later release.
    pub fn choose(
        store: &'a Store,
        catalog: &'a Catalog,
        hub: Option<&str>,
        options: &'a RestoreOptions,
        folder: PathBuf,
        level_max: u32,
    ) -> Result<RestoreSource<'a>, ArchiveError> {
        let choice = catalog.choose(hub, options.at_ms)?;
        let backup = choice.backup;
        let key = options.key.as_deref();
        if backup.level > level_max {
            return Err(refused("the backup is from a later release: upgrade fleetline"));
        }
        if !backup.opens_with(key) {
            return Err(refused(if key.is_some() {
                "the backup was encrypted with another key: pass its key with --key"
            } else {
                "the backup is encrypted: pass the key that it was created with in --key"
            }));
        }
        let is_between = options.at_ms.is_some_and(|at| at > backup.made_ms);
        let is_next = |later: &&Backup| is_between && later.era == backup.era && later.opens_with(key);
        let later = choice.later.iter().copied().find(is_next).filter(|later| later.level <= level_max);
        let (next, at_ms) = (choice.later.first().copied(), options.at_ms);
        let newer = if options.forgive { Vec::new() } else { choice.later };
        if newer.last().is_some_and(|newest| !newest.opens_with(key)) {
            return Err(refused(
                "the newest backup, which records later revocations, has another key: restore that backup, or undo the \
                 revocations with --revoked restore",
            ));
        }
        let mut warnings = BTreeSet::new();
        if let Some(skipped) = choice.skipped {
            warnings.insert(format!("{skipped}; {} is restored instead", backup.title()));
        }
        let known_ms = newer.last().map_or(backup.made_ms, |newest| newest.made_ms);
        if let Some(newest) = catalog.unreadable.last().filter(|newest| newest.made_ms > known_ms)
            && !options.forgive
        {
            warnings.insert(format!("{newest}. {}", revocations_unknown(known_ms)));
        }
        let warnings = Mutex::new(warnings);
        Ok(RestoreSource {
            store,
            catalog,
            key,
            folder,
            level_max,
            backup,
            later,
            next,
            at_ms,
            newer,
            warnings,
        })
    }

    /// The lowest era that no backup of this cluster has. Backups of one era share pieces, so a restored hub needs a new era
    /// even if this machine's clock is behind.
    pub fn unused_era(&self) -> u32 {
        let of_cluster = self.catalog.backups.iter().filter(|other| other.cluster == self.backup.cluster);
        of_cluster.map(|other| other.era.saturating_add(1)).max().unwrap_or_default()
    }

    /// Refuses a partial backup that has no copy of some partitions.
    ///
    /// # Errors
    /// It names these partitions, and the newest complete backup before it.
    pub fn refuse_missing_partitions(&self) -> Result<(), ArchiveError> {
        let missing = self.backup.skipped.values().filter(|skipped| skipped.as_of_ms.is_none());
        let names = Vec::from_iter(missing.map(|skipped| skipped.name.as_str())).join(", ");
        if names.is_empty() {
            return Ok(());
        }
        let is_complete = |earlier: &&Backup| !earlier.is_partial() && self.backup.follows(earlier);
        let alternative = self.catalog.backups.iter().rfind(is_complete).map(|complete| {
            format!(", or restore the last complete backup with --at {}", format_time(complete.made_ms))
        });
        Err(refused(format!(
            "{} is partial, and has no copy of {names}. Add --allow-empty-partitions to go on without that data{}",
            self.backup.title(),
            alternative.unwrap_or_default()
        )))
    }

    /// Warnings for the operator about backups that could not be used.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings.lock().iter().map(|warning| format!("warning: {warning}")).collect()
    }

    /// The time up to which the chosen backup has everything.
    fn reached_ms(&self) -> u64 {
        // The cut has the hub's time, which can be behind the clock of the machine that made the backup.
        self.backup.cut.as_ref().map_or(0, |cut| cut.time_ms).max(self.backup.made_ms)
    }

    /// The requested time, if it is after the chosen backup.
    fn later_time(&self) -> Option<String> {
        self.at_ms.filter(|at| *at > self.reached_ms()).map(format_time)
    }

    /// Refuses a time after the newest backup, or before a backup that can't continue the chosen backup.
    ///
    /// # Errors
    /// It names the times that can be restored.
    pub fn refuse_unreached_time(&self) -> Result<(), ArchiveError> {
        let Some(at) = self.later_time().filter(|_| self.later.is_none()) else { return Ok(()) };
        Err(refused(format!(
            "no backup reaches {at}. To restore the last backup before that time, pass --at {}. {}",
            format_time(self.backup.made_ms),
            self.advice()
        )))
    }

    /// The warning for a restore between two backups. `incomplete` names the data that the entries of
    /// [`RestoreSource::later`] haven't brought up to the requested time.
    pub fn unreached_time_warning(&self, incomplete: &[String]) -> Option<String> {
        let at = self.later_time().filter(|_| !incomplete.is_empty())?;
        let more = incomplete.len().saturating_sub(INCOMPLETE_NAMED_MAX);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let names = incomplete[..incomplete.len().min(INCOMPLETE_NAMED_MAX)].join(", ");
        Some(format!(
            "warning: some data doesn't reach {at}. The backups are complete only up to {} for {names}{more}, and later changes \
             are missing. {}",
            format_time(self.backup.made_ms),
            self.advice()
        ))
    }

    fn advice(&self) -> String {
        match self.next {
            None => "If the original hub still runs or can be started, first make one more backup of it with `fleetline backup \
                     create`, and then restore again"
                .to_owned(),
            Some(next) => format!(
                "A new backup can't fill this gap, and the next {} state is --at {}. If the original hub still runs, make \
                 one more backup of it with `fleetline backup create` before you replace it",
                if next.is_partial() { "partial" } else { "complete" },
                format_time(next.made_ms)
            ),
        }
    }

    /// Adds a warning for the operator.
    pub fn warn(&self, warning: String) {
        self.warnings.lock().insert(warning);
    }

    /// Fetches pieces into a subdirectory. The inner error describes a piece that is missing or damaged.
    async fn fetch_into(
        &self,
        name: &str,
        pieces: &[Piece],
    ) -> Result<Result<Vec<PathBuf>, String>, ArchiveError> {
        let folder = self.folder.join(name);
        std::fs::create_dir_all(&folder).map_err(|error| ArchiveError::File {
            path: folder.display().to_string(),
            reason: error.to_string(),
        })?;
        let copy = Copy { pieces: pieces.to_vec(), ..Copy::default() };
        match fetch(self.store, &copy, self.key, &folder).await {
            Ok(files) => Ok(Ok(files)),
            Err(ArchiveError::Unusable(damage)) => Ok(Err(damage)),
            Err(error) => Err(error),
        }
    }

    /// Fetches all pieces that the chosen backup has of a group.
    pub async fn fetch(&self, group: GroupId) -> Result<Vec<PathBuf>, ArchiveError> {
        let fetched = match self.backup.groups.get(&group.0) {
            Some(copy) => self.fetch_into(&format!("chosen-{}", group.0), &copy.pieces).await?,
            None => Err(format!("its copy of {} is missing", group_name(group, []))),
        };
        fetched.map_err(|damage| refused(self.catalog.explain_damage(self.backup, &damage)))
    }

    /// Fetches a piece of the next backup; `None` when the piece is missing or damaged.
    pub async fn fetch_later(&self, group: GroupId, piece: &Piece) -> Result<Option<PathBuf>, ArchiveError> {
        match self.fetch_into(&format!("later-{}", group.0), std::slice::from_ref(piece)).await? {
            Ok(mut files) => Ok(files.pop()),
            Err(damage) => {
                self.warn(format!("{damage}, so its entries up to the requested moment are not restored"));
                Ok(None)
            }
        }
    }

    /// Fetches the newest readable rows of a group from a later backup. They say who has lost access since the chosen one.
    pub async fn fetch_newest_rows(&self, group: GroupId) -> Result<Option<Vec<PathBuf>>, ArchiveError> {
        let mut problem = None;
        let mut found = None;
        for newer in self.newer.iter().rev().filter(|newer| newer.opens_with(self.key)) {
            // Its copy may even be older than the restored rows.
            if let Some(skipped) = newer.skipped.get(&group.0) {
                let grants_access = group.partition().is_some_and(|id| id.stream_number().is_none());
                problem = problem
                    .or(grants_access.then(|| format!("{} has skipped {}", newer.title(), skipped.name)));
                continue;
            }
            // The last piece of a group has all its rows.
            let Some(piece) = newer.groups.get(&group.0).and_then(|copy| copy.pieces.last()) else {
                continue;
            };
            let fetched = if newer.level > self.level_max {
                Err(format!("{} is from a later release", newer.title()))
            } else {
                self.fetch_into(&format!("newest-{}", group.0), std::slice::from_ref(piece)).await?
            };
            match fetched {
                Ok(files) => {
                    found = Some((newer.made_ms, files));
                    break;
                }
                Err(damage) => problem = problem.or(Some(damage)),
            }
        }
        let (known_ms, files) = found.unzip();
        if let Some(problem) = problem {
            self.warn(format!("{problem}. {}", revocations_unknown(known_ms.unwrap_or(self.backup.made_ms))));
        }
        Ok(files)
    }
}

fn revocations_unknown(since_ms: u64) -> String {
    format!(
        "Devices, services and clients that lost their access after {} may get in again: revoke their access once more",
        format_time(since_ms)
    )
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;
    use crate::manifest::Cut;

    /// Backups begin at the seconds 10, 20 and 30, and are cut two seconds later. The hub was recovered before the last backup.
    fn warning(at_ms: Option<u64>, incomplete: &[String]) -> Result<Option<String>, ArchiveError> {
        let backup = |(made_ms, era): (u64, u32)| {
            let cut = Some(Cut { time_ms: made_ms + 2000, groups: Default::default() });
            Backup { era, cut, ..Backup::new(made_ms) }
        };
        let backups = [(10_000, 0), (20_000, 0), (30_000, 1)].map(backup).into();
        let catalog = Catalog { backups, unreadable: Vec::new() };
        let store: Store = Arc::new(InMemory::new());
        let options = RestoreOptions { at_ms, ..RestoreOptions::default() };
        let source = RestoreSource::choose(&store, &catalog, None, &options, PathBuf::new(), u32::MAX);
        let source = source.unwrap();
        source.refuse_unreached_time().map(|()| source.unreached_time_warning(incomplete))
    }

    #[test]
    fn a_time_that_the_backups_reach_causes_no_warning() {
        for at_ms in [None, Some(15_000), Some(20_000), Some(30_000), Some(32_000)] {
            assert_eq!(warning(at_ms, &[]).unwrap(), None, "{at_ms:?}");
        }
    }

    #[test]
    fn a_time_after_the_newest_backup_or_in_a_gap_is_refused() {
        let flag = |ms| format!("--at {}", format_time(ms));
        for (at_ms, before, advice) in
            [(32_001, 30_000, "restore again".to_owned()), (25_000, 20_000, flag(30_000))]
        {
            let error = warning(Some(at_ms), &[]).unwrap_err().to_string();
            assert!(error.contains(&flag(before)) && error.contains(&advice), "{error}");
        }
    }

    #[test]
    fn data_that_the_later_backup_lacks_is_named() {
        let warning = warning(Some(15_000), &["the stream orders".to_owned()]).unwrap().unwrap();
        assert!(
            warning.contains(&format!("up to {} for the stream orders", format_time(10_000))),
            "{warning}"
        );
        assert!(warning.contains(&format!("--at {}", format_time(20_000))), "{warning}");
    }
}
