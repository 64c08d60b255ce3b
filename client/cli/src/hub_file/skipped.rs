//! Finds the hub files in subdirectories. `apply` doesn't read them, so `--prune` would delete their entries.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use fleetline_hubfile::read_text;
use fleetline_settings::hub_file::section;
use serde_json::{Map, Value};

/// A directory with one of these belongs to an app.
const APP_MARKERS: [&str; 4] = ["host.json", "workflow.json", "package.json", "requirements.txt"];

/// Kubernetes keeps a second copy of each mounted file in the hidden directory `..data`.
fn is_hidden(path: &Path) -> bool {
    path.file_name().unwrap_or_default().to_string_lossy().starts_with('.')
}

pub(super) fn has_hub_file_name(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    !is_hidden(path) && ["yaml", "yml", "json"].into_iter().any(|end| extension.eq_ignore_ascii_case(end))
}

/// Whether the file has a known section. The real parser is not used, because it would read the secrets that the file names.
fn has_section(path: &Path) -> bool {
    let Some(text) = File::open(path).ok().and_then(|file| read_text(file).ok()) else { return false };
    if let Ok(members) = serde_json::from_str::<Map<String, Value>>(&text) {
        return members.keys().any(|name| section(name).is_some());
    }
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.any(|(name, _)| section(name.trim_matches(['"', '\''])).is_some())
}

/// The hub files in and below the directories among `paths` that are not in `read`. Blocks the thread.
pub(super) fn find(paths: &[PathBuf], read: &[PathBuf]) -> Vec<PathBuf> {
    let mut seen: BTreeSet<PathBuf> = read.iter().filter_map(|path| path.canonicalize().ok()).collect();
    let (mut directories, mut skipped) = (paths.to_vec(), Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in directory.read_dir().into_iter().flatten().flatten() {
            let path = entry.path();
            if is_hidden(&path) || !path.canonicalize().is_ok_and(|real| seen.insert(real)) {
                continue;
            }
            if path.is_dir() && !APP_MARKERS.iter().any(|name| path.join(name).exists()) {
                directories.push(path);
            } else if path.is_file() && has_hub_file_name(&path) && has_section(&path) {
                skipped.push(path);
            }
        }
    }
    skipped.sort();
    skipped
}
