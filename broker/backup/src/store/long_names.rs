//! Splits the segments of an uploaded file's path that are too long for a file system into nested directories.
//!
//! Called by `directory`, and by `availability` for a bucket that keeps its objects in a file system, as MinIO does. A long segment `abcdef` is stored like `abc~/~def`.
//!
//! Invariants:
//! 1. A path that fits is stored as it is.
//! 2. No other upload has a split path, because `object_store` percent-encodes the `~` in a name.
//! 3. Each segment is split by itself, so the files below a prefix are stored below the split prefix.
//!
//! Not here: the files of routing endpoints, whose readers expect the configured names.

use object_store::Result;
use object_store::path::Path;

/// The bytes of a name in a directory, on the common file systems.
const NAME_BYTES_MAX: usize = 255;
/// The bytes of a piece. It leaves room for the markers and the suffix of a temporary file.
const PIECE_BYTES: usize = 200;
/// Stands between two pieces. Its second marker keeps the last piece from being `.` or `..`.
const JOINT: &str = "~/~";
/// The prefixes of uploaded files and their blocks.
const PREFIXES: [&str; 2] = ["uploads/", "blocks/"];

/// Whether this is the path of an uploaded file or a block.
pub(super) fn is_upload(location: &Path) -> bool {
    PREFIXES.iter().any(|prefix| location.as_ref().starts_with(*prefix))
}

/// The path of a block that never exists, with a segment that is just too long for a file system.
pub(super) fn long_path() -> Path {
    Path::from_iter(["blocks", "-", &"x".repeat(NAME_BYTES_MAX + 1)])
}

/// Where the object with this path is stored.
pub(super) fn split(location: &Path) -> Result<Path> {
    if !is_upload(location) {
        return Ok(location.clone());
    }
    let segments: Vec<String> = location.as_ref().split('/').map(split_segment).collect();
    Ok(Path::parse(segments.join("/"))?)
}

fn split_segment(segment: &str) -> String {
    let mut stored = String::with_capacity(segment.len());
    let mut piece_start = 0;
    for (at, character) in segment.char_indices() {
        if segment.len() > NAME_BYTES_MAX && at - piece_start >= PIECE_BYTES {
            stored.push_str(JOINT);
            piece_start = at;
        }
        stored.push(character);
    }
    stored
}

/// The path of a stored object. A path that [`split`] can't have produced stays as it is.
pub(super) fn join(stored: Path) -> Path {
    let name: &str = stored.as_ref();
    if !name.contains(JOINT) {
        return stored;
    }
    let joined = Path::parse(name.replace(JOINT, "")).ok();
    joined.filter(|joined| split(joined).is_ok_and(|again| again == stored)).unwrap_or(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_segments_of_uploads_are_split() {
        let path = |text: String| Path::parse(text).unwrap();
        let [piece, longest] = [200, 255].map(|bytes| "x".repeat(bytes));
        let long = path(format!("uploads/d/{piece}{piece}../f"));
        let stored = path(format!("uploads/d/{piece}~/~{piece}~/~../f"));
        assert_eq!(split(&long).unwrap(), stored);
        assert_eq!(join(stored), long);
        let wide = "温".repeat(67);
        let long = path(format!("uploads/d/{wide}{wide}"));
        assert_eq!(split(&long).unwrap(), path(format!("uploads/d/{wide}~/~{wide}")));
        let others = [format!("uploads/d/{longest}"), format!("out/{longest}x"), "uploads/a~/~b".to_owned()];
        for other in others.map(path) {
            assert_eq!(split(&other).unwrap(), other);
            assert_eq!(join(other.clone()), other);
        }
    }
}
