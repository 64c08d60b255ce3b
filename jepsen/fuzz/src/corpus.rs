//! The inputs that are kept in the repository: a folder a target, a file an input.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::Target;
use crate::engine::{Fuzzer, run};

/// Where it is.
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// The inputs of a target, with their names, in order; none when it has no folder.
///
/// # Errors
/// What the file system says.
pub fn read(folder: &Path, target: &Target) -> io::Result<Vec<(String, Vec<u8>)>> {
    let folder = folder.join(target.name);
    if !folder.exists() {
        return Ok(Vec::new());
    }
    let mut inputs = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        inputs.push((entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?));
    }
    inputs.sort();
    Ok(inputs)
}

/// Inputs of a target that are written.
const INPUTS_MAX: usize = 48;

/// Writes the inputs that together show most of what a fuzzer has seen, as long as they are together below
/// `bytes_max`, in place of those written before. Files with a name of their own stay.
///
/// # Errors
/// What the file system says.
pub fn write(folder: &Path, target: &Target, fuzzer: &Fuzzer, bytes_max: usize) -> io::Result<usize> {
    let folder = folder.join(target.name);
    fs::create_dir_all(&folder)?;
    for entry in fs::read_dir(&folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "bin") {
            fs::remove_file(path)?;
        }
    }
    let shown = |input: &Vec<u8>| Some((input.clone(), run(target, input).ok()?));
    let mut inputs: Vec<(Vec<u8>, Vec<u64>)> = fuzzer.kept().iter().filter_map(shown).collect();
    let mut seen = HashSet::new();
    let mut bytes = 0;
    let mut count = 0;
    while count < INPUTS_MAX {
        // Picks the input that shows the most new behavior; among equals, the shortest.
        inputs.retain_mut(|(input, shown)| {
            shown.retain(|feature| !seen.contains(feature));
            !shown.is_empty() && bytes + input.len() <= bytes_max
        });
        let best = (0..inputs.len()).max_by_key(|&at| (inputs[at].1.len(), Reverse(inputs[at].0.len())));
        let Some((input, shown)) = best.map(|at| inputs.swap_remove(at)) else { break };
        seen.extend(shown);
        (bytes, count) = (bytes + input.len(), count + 1);
        fs::write(folder.join(format!("{count:02}.bin")), input)?;
    }
    Ok(count)
}
