//! Finds the programs that workers run. These functions block.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Looks a program up in a list of directories that has the format of `PATH`.
pub(crate) fn in_directories(program: &Path, directories: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(directories).map(|folder| folder.join(program)).find(|path| path.is_file())
}

/// Finds a program by its path, or by its name in the node's `PATH`. A worker has a different `PATH`.
pub(crate) fn of_node(program: &Path) -> Option<PathBuf> {
    if program.components().count() > 1 {
        return program.is_file().then(|| program.to_owned());
    }
    in_directories(program, &std::env::var_os("PATH")?)
}

/// The program `name` inside an app, if it exists. `root` is canonical. The program is made executable, because many
/// archives lose file modes.
pub(crate) fn of_app(root: &Path, name: &str) -> Result<Option<PathBuf>, String> {
    let path = fs::canonicalize(root.join(name.replace('\\', "/"))).ok();
    // The app chooses the name, so the node must not touch a file outside of the app.
    let Some(path) = path.filter(|path| path.starts_with(root) && path.is_file()) else { return Ok(None) };
    prepare(&path).map_err(|error| format!("the program {name} can't be run: {error}"))?;
    Ok(Some(path))
}

fn prepare(path: &Path) -> io::Result<()> {
    let mut magic = Vec::new();
    File::open(path)?.take(4).read_to_end(&mut magic)?;
    let foreign = |system| Err(io::Error::other(format!("it is built for {system}; build it for Linux")));
    match magic.as_slice() {
        [b'M', b'Z', ..] => foreign("Windows"),
        [0xcf, 0xfa, 0xed, 0xfe] => foreign("macOS"),
        _ if fs::metadata(path)?.permissions().mode() & 0o111 != 0 => Ok(()),
        _ => fs::set_permissions(path, Permissions::from_mode(0o755)),
    }
}

/// Splits a command line at white space outside of double quotes.
pub(crate) fn split_words(text: &str) -> Vec<String> {
    let mut is_quoted = false;
    let words = text.split(|c: char| {
        is_quoted ^= c == '"';
        c.is_whitespace() && !is_quoted
    });
    words.filter(|word| !word.is_empty()).map(|word| word.replace('"', "")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linux_programs_inside_the_app_are_made_executable() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap().join("app");
        fs::create_dir(&root).unwrap();
        for (name, content) in [("inside", "#!"), ("../outside", "#!"), ("a.exe", "MZ")] {
            fs::write(root.join(name), content).unwrap();
        }
        assert_eq!(of_app(&root, "./inside"), Ok(Some(root.join("inside"))));
        assert_eq!(of_app(&root, "../outside"), Ok(None));
        assert!(of_app(&root, "a.exe").unwrap_err().contains("Windows"));
        let is_executable = |name| fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o111 != 0;
        assert_eq!(["inside", "../outside"].map(is_executable), [true, false]);
    }
}
