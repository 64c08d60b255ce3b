//! Unpacks zip files, as the tools of Windows, macOS and Linux write them.

use std::io::{Read, Seek};
use std::path::Path;

use zip::ZipArchive;
use zip::result::ZipError;

use super::{Target, bad, bad_entry, inside};
use crate::error::FunctionsError;

pub(super) fn unpack(content: impl Read + Seek, target: &mut Target<'_>) -> Result<(), FunctionsError> {
    let unreadable = |error: ZipError| bad(error.to_string());
    let mut archive = ZipArchive::new(content).map_err(unreadable)?;
    for index in 0..archive.len() {
        target.count_entry()?;
        let mut entry = archive.by_index(index).map_err(unreadable)?;
        // Windows PowerShell separates directories with backslashes.
        let name = entry.name().map_err(unreadable)?.replace('\\', "/");
        let path = inside(Path::new(&name))?;
        // An app needs neither the Finder's metadata nor npm's links to command-line tools.
        let is_tool_link =
            entry.is_symlink() && path.parent().is_some_and(|parent| parent.ends_with("node_modules/.bin"));
        if is_tool_link || path.starts_with("__MACOSX") {
            continue;
        }
        if entry.is_symlink() {
            return Err(bad(format!("{name} is a link")));
        }
        if name.ends_with('/') {
            target.make_folders(&path)?;
            continue;
        }
        // A zip file from Windows has no permissions, so programs are also recognized by their first bytes.
        let mut start = Vec::new();
        entry.by_ref().take(4).read_to_end(&mut start).map_err(|error| bad_entry(&path, error))?;
        let is_program = start.starts_with(b"\x7fELF") || start.starts_with(b"#!");
        let is_executable = is_program || entry.unix_mode().is_some_and(|mode| mode & 0o111 != 0);
        target.write_file(&path, start.as_slice().chain(entry), is_executable)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Cursor, Write};

    use zip::write::SimpleFileOptions;
    use zip::{CompressionMethod, ZipWriter};

    use super::super::is_executable;
    use super::super::tests::{options, refused, unpack};

    /// A content that starts with `->` makes a link.
    fn zipped(entries: &[(&str, &str)]) -> Vec<u8> {
        let mut writer = ZipWriter::new(Cursor::new(Vec::new()));
        let stored = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
        for (name, content) in entries {
            if let Some(target) = content.strip_prefix("->") {
                writer.add_symlink(name, target, stored).unwrap();
            } else {
                writer.start_file(name, stored).unwrap();
                writer.write_all(content.as_bytes()).unwrap();
            }
        }
        writer.finish().unwrap().into_inner()
    }

    #[test]
    fn backslashes_wrapping_directories_and_missing_permissions() {
        let bytes = zipped(&[
            ("out\\My App\\f\\", ""),
            ("out\\My App\\f\\é.txt", "some text"),
            ("out\\My App\\host.json", "{}"),
            ("out\\My App\\handler", "\x7fELF"),
            ("out/My App/node_modules/.bin/tsc", "->../typescript/bin/tsc"),
            ("__MACOSX/out/._x", ""),
            (".DS_Store", ""),
        ]);
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("app");
        unpack(&bytes, &folder, &options()).unwrap();
        assert_eq!(fs::read(folder.join("f/é.txt")).unwrap(), b"some text");
        let modes =
            ["handler", "host.json"].map(|name| is_executable(&fs::metadata(folder.join(name)).unwrap()));
        assert_eq!(modes, [true, false]);
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 1);
    }

    #[test]
    fn unusable_files_are_refused() {
        refused(&zipped(&[("a\\..\\..\\b", "")]), "outside");
        refused(&zipped(&[("a", "->b")]), "a is a link");
        refused(&zipped(&[("a", &"0".repeat(10_001))]), "too large");
        refused(&zipped(&[("a/host.json", ""), ("b/host.json", "")]), "no host.json");
        let mut bytes = zipped(&[("host.json", "content")]);
        refused(&bytes[..bytes.len() / 2], "archive");
        let at = bytes.windows(7).position(|window| window == b"content").unwrap();
        bytes[at] ^= 1;
        refused(&bytes, "checksum");
    }
}
