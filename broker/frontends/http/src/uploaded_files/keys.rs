//! The keys of uploaded files in the store.
//!
//! A key has the file's name, with the ASCII characters that stores reserve percent-encoded. Below feature level 6, all other
//! characters outside ASCII are encoded too. A file keeps that *former key* until it is replaced.
//!
//! Invariant: if both keys of a file exist, the object with the former key is the older.

use fleetline_types::percent;
use object_store::path::{Path, PathPart};

use super::CONTAINER;

/// The key of a file.
pub(super) fn file(blob: &str) -> Path {
    let part = |name: &str| {
        let mut text = String::new();
        for character in name.chars() {
            if character == '.' || is_storable(character) {
                text.push(character);
            } else {
                text.push_str(PathPart::from(character.to_string()).as_ref());
            }
        }
        text
    };
    let parts: Vec<String> = blob.split('/').map(part).collect();
    // Only a name with an empty segment, `.` or `..` fails, and no request has such a name.
    Path::parse(format!("{CONTAINER}/{}", parts.join("/"))).unwrap_or_else(|_| encoded(blob))
}

/// The former key of the file with this key, if it differs.
pub(super) fn former(location: &Path) -> Option<Path> {
    if location.as_ref().is_ascii() { None } else { blob_at(location).map(|blob| encoded(&blob)) }
}

/// The name of the file with this key or former key. `None` for other objects.
pub(super) fn blob_at(location: &Path) -> Option<String> {
    let path: &str = location.as_ref();
    let blob = percent::decode(path.strip_prefix(CONTAINER)?.strip_prefix('/')?).ok()?.into_owned();
    // An operator may have stored an object under a name that no upload gets.
    (file(&blob) == *location || encoded(&blob) == *location).then_some(blob)
}

fn encoded(blob: &str) -> Path {
    std::iter::once(CONTAINER).chain(blob.split('/')).collect()
}

/// Whether a character outside ASCII is safe in every store and in the XML of its listings. Controls, private use and
/// noncharacters are not.
fn is_storable(character: char) -> bool {
    matches!(character, '\u{a0}'..='\u{d7ff}' | '\u{f900}'..='\u{fdcf}' | '\u{fdf0}'..='\u{ffef}' | '\u{10000}'..='\u{3fffd}')
        && u32::from(character) & 0xfffe != 0xfffe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_keys_lead_to_the_name() {
        for (blob, key, former_key) in [
            ("d/a.b/c d#.csv", "uploads/d/a.b/c d%23.csv", None),
            ("d/%C3%B6", "uploads/d/%25C3%25B6", None),
            ("d/\u{85}\u{ffff}", "uploads/d/%C2%85%EF%BF%BF", None),
            ("d/Größe~.csv", "uploads/d/Größe%7E.csv", Some("uploads/d/Gr%C3%B6%C3%9Fe%7E.csv")),
        ] {
            let (location, before) = (file(blob), former(&file(blob)));
            assert_eq!((location.as_ref(), before.as_ref().map(Path::as_ref)), (key, former_key));
            for location in before.into_iter().chain([location]) {
                assert_eq!(blob_at(&location).as_deref(), Some(blob));
            }
        }
    }
}
