//! The directory in which the parts of a restore exchange their surveys. `broker/node` defines their content.
//!
//! ```text
//! restores/part-2.json   the survey of part 2
//! restores/part-2.done   part 2 has finished, and needs no survey any more
//! ```
//!
//! The last part that finishes removes the files.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt};

use crate::manifest::{Fault, read_file};
use crate::{ArchiveError, Store, names};

const RESTORES: &str = "restores";
const SURVEY: &str = ".json";
const DONE: &str = ".done";

fn path(part: u32, ending: &str) -> Path {
    Path::from(format!("{RESTORES}/part-{part}{ending}"))
}

/// The surveys in one location.
#[derive(Clone, Debug)]
pub struct SurveyFolder(Store);

impl SurveyFolder {
    /// The surveys in a location that all parts can write to.
    pub fn new(store: Store) -> SurveyFolder {
        SurveyFolder(store)
    }

    /// The parts that have a file with this ending.
    async fn parts(&self, ending: &str) -> Result<BTreeSet<u32>, ArchiveError> {
        let files = names::files(&self.0, RESTORES).await?;
        let number = |path: &Path| path.filename()?.strip_prefix("part-")?.strip_suffix(ending)?.parse().ok();
        Ok(files.iter().filter_map(|file| number(&file.location)).collect())
    }

    /// The survey of each part.
    ///
    /// # Errors
    /// When the store doesn't answer, or a survey can't be read.
    pub async fn read(&self) -> Result<BTreeMap<u32, Bytes>, ArchiveError> {
        let mut surveys = BTreeMap::new();
        for part in self.parts(SURVEY).await? {
            let path = path(part, SURVEY);
            match read_file(&self.0, &path).await {
                Ok(survey) => surveys.extend(survey.map(|survey| (part, survey))),
                Err(Fault::File(reason)) => return Err(ArchiveError::Unusable(format!("{path} {reason}"))),
                Err(Fault::Store(error)) => return Err(error.into()),
            }
        }
        Ok(surveys)
    }

    /// Writes or replaces the survey of a part.
    ///
    /// # Errors
    /// When the store refuses it.
    pub async fn write(&self, part: u32, survey: Vec<u8>) -> Result<(), ArchiveError> {
        self.0.put(&path(part, SURVEY), survey.into()).await?;
        Ok(())
    }

    /// The parts that have finished.
    ///
    /// # Errors
    /// When the store doesn't answer.
    pub async fn finished(&self) -> Result<BTreeSet<u32>, ArchiveError> {
        self.parts(DONE).await
    }

    /// Notes that a part has finished, and removes all files if it is the last of `count` parts.
    ///
    /// # Errors
    /// When the store refuses a write or a deletion.
    pub async fn finish(&self, part: u32, count: u32) -> Result<(), ArchiveError> {
        self.0.put(&path(part, DONE), Bytes::from_static(b"done\n").into()).await?;
        if !self.finished().await?.into_iter().eq(1..=count) {
            return Ok(());
        }
        // The marks go last, so that no new restore uses surveys that an interruption leaves.
        for ending in [SURVEY, DONE] {
            for part in 1..=count {
                match self.0.delete(&path(part, ending)).await {
                    Ok(()) | Err(Error::NotFound { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }
}
