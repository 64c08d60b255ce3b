//! Damages files of a node that is down, as disks do: flipped bits, zeroed blocks, a file that is gone.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::random::Random;

/// A zeroed block.
const BLOCK: u64 = 4096;

/// Which files of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Segments of the log.
    Log,
    /// Tables of the state.
    State,
    /// Snapshots, also those that are in flight.
    Snapshots,
    /// The durable mark of the log.
    Mark,
}

impl Part {
    /// Its files in a data directory.
    fn files(self, data: &Path) -> io::Result<Vec<PathBuf>> {
        let (folder, end) = match self {
            Part::Log => ("log", ".seg"),
            Part::State => ("state", ".sst"),
            Part::Snapshots => ("snapshots", ""),
            Part::Mark => ("log", "high_water"),
        };
        let entries = std::fs::read_dir(data.join(folder))?.collect::<io::Result<Vec<_>>>()?;
        let mut files: Vec<PathBuf> = entries.into_iter().map(|entry| entry.path()).collect();
        files.retain(|path| path.is_file() && path.to_string_lossy().ends_with(end));
        files.sort();
        Ok(files)
    }

    /// Whether there is anything of it that could be damaged.
    ///
    /// # Errors
    /// When the folder can't be read.
    pub fn is_there(self, data: &Path) -> io::Result<bool> {
        let has_bytes = |path: &PathBuf| path.metadata().is_ok_and(|found| found.len() > 0);
        self.files(data).map(|files| files.iter().any(has_bytes))
    }

    /// Damages one to four places of these files. Gives what was done.
    ///
    /// # Errors
    /// When a file can't be read or written.
    pub fn damage(self, data: &Path, random: &mut Random) -> io::Result<String> {
        let files = self.files(data)?;
        let mut done = Vec::new();
        if self == Part::Mark && random.below(3) == 0 {
            files.iter().try_for_each(std::fs::remove_file)?;
            return Ok("the mark is gone".to_owned());
        }
        for _ in 0..random.within(1..5) {
            let Some(path) = random.pick(&files) else { break };
            done.extend(damage(path, random)?);
        }
        if done.is_empty() {
            Ok(format!("nothing: there are no files of {self:?}"))
        } else {
            Ok(done.join(", "))
        }
    }
}

/// Damages a place of a file; `None` when it is empty.
fn damage(path: &Path, random: &mut Random) -> io::Result<Option<String>> {
    let file = File::options().read(true).write(true).open(path)?;
    let len = file.metadata()?.len();
    if len == 0 {
        return Ok(None);
    }
    let at = random.below(len);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let done = if random.below(3) == 0 {
        let from = at / BLOCK * BLOCK;
        file.write_all_at(&vec![0; BLOCK.min(len - from) as usize], from)?;
        format!("zeroed block at {from} of {name}")
    } else {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ (1 << random.below(8))], at)?;
        format!("flipped bit at {at} of {name}")
    };
    file.sync_all()?;
    Ok(Some(done))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files of the part change and keep their length, or the mark goes; others are left alone.
    #[test]
    fn only_the_part_is_damaged() {
        let whole = vec![7u8; 100_000];
        let names =
            ["log/1.seg", "log/1.idx", "log/high_water", "state/1.sst", "state/CURRENT", "snapshots/1.snap"];
        let parts = [
            (Part::Log, "log/1.seg"),
            (Part::State, "state/1.sst"),
            (Part::Snapshots, "snapshots/1.snap"),
            (Part::Mark, "log/high_water"),
        ];
        for (part, hit) in parts {
            let data = tempfile::tempdir().unwrap();
            for name in names {
                let path = data.path().join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, &whole).unwrap();
            }
            let text = part.damage(data.path(), &mut Random::new(1)).unwrap();
            for name in names {
                let found = std::fs::read(data.path().join(name)).ok();
                assert_eq!(found.as_ref() != Some(&whole), name == hit, "{part:?}, {name}: {text}");
                assert!(found.is_none_or(|found| found.len() == whole.len()));
            }
        }
    }
}
