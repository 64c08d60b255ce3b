//! The files of the tree: those that `.ci/files` lists, except build output and hidden folders.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the workspace that this crate is built in.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Relative paths (with `/`) of all files below `folder` whose name ends with `suffix`, sorted. Files that git ignores
/// are left out. So is any folder that is hidden, or that cargo has marked as a cache.
///
/// # Errors
/// When the folder doesn't exist, or git isn't installed.
pub fn files(folder: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let output = Command::new("bash").arg(root().join(".ci/files")).arg(folder).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let listed = String::from_utf8_lossy(&output.stdout);
    let caches: Vec<&str> = listed.lines().filter_map(|path| path.strip_suffix("CACHEDIR.TAG")).collect();
    let is_hidden = |path: &str| path.split('/').rev().skip(1).any(|name| name.starts_with('.'));
    let is_wanted = |path: &&str| {
        path.ends_with(suffix) && !is_hidden(path) && !caches.iter().any(|cache| path.starts_with(cache))
    };
    Ok(listed.lines().filter(is_wanted).map(str::to_owned).collect())
}

/// Path and text of all files whose name ends with `suffix`, sorted by path.
///
/// # Errors
/// As [`files`]; text that isn't UTF-8 is one, too.
pub fn read(root: &Path, suffix: &str) -> io::Result<Vec<(String, String)>> {
    let text = |path: String| fs::read_to_string(root.join(&path)).map(|text| (path, text));
    files(root, suffix)?.into_iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds files at any depth, and none in hidden folders, caches or ignored folders.
    #[test]
    fn walks_what_belongs_to_the_tree() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["a.rs", "b/c/d.rs", "b/e.md", ".git/f.rs", "target/g.rs", "out/h.rs", "b/kept/i.rs"] {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        fs::write(dir.path().join("out/CACHEDIR.TAG"), "").unwrap();
        fs::write(dir.path().join(".gitignore"), "/target\nkept/\n").unwrap();
        assert_eq!(files(dir.path(), ".rs").unwrap(), ["a.rs", "b/c/d.rs"]);
        assert!(files(&dir.path().join("absent"), ".rs").is_err());
    }
}
