//! The digests of a file's entry, and which of its values have changed since earlier files.
//!
//! An object's digest is made of its members' digests. A list is a single value.
//!
//! Invariants:
//! 1. Guessing a password from its digest costs as much as guessing it from an MQTT client's stored hash.
//! 2. The digests are a stored form. If their computation changed, every start would take every value for changed.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use fleetline_runtime::ownership::applied::Digests;
use ring::digest::{SHA256, digest};
use ring::{hmac, pbkdf2};
use serde_json::Value;

use crate::call::hex;

/// The field with an app's files.
pub(super) const SOURCE: &str = "source";
/// The rounds for a password, which take about 20 ms.
const PASSWORD_ROUNDS: NonZeroU32 = NonZeroU32::new(50_000).expect("not zero");
const DIGEST_BYTES: usize = 8;
/// The digests that are stored for one file. Two files share a document of 64 KiB.
const FIELDS_MAX: usize = 700;
/// The deepest path in a file.
const DEPTH_MAX: usize = 64;

/// The digests of all values in an entry, by path.
pub(super) struct Fingerprint(BTreeMap<Vec<String>, String>);

impl Fingerprint {
    /// Blocks the thread if the entry has passwords.
    pub(super) fn of(entry: &Value, salt: &str) -> Fingerprint {
        let mut fingerprint = Fingerprint(BTreeMap::new());
        fingerprint.add(Vec::new(), entry, salt.as_bytes());
        fingerprint
    }

    fn add(&mut self, path: Vec<String>, value: &Value, salt: &[u8]) -> String {
        let text = match value {
            // An upload adds other fields to an archive's hash.
            _ if path == [SOURCE] => value.get("sha256").unwrap_or(value).to_string(),
            Value::Object(members) => {
                let mut digests = BTreeMap::new();
                for (name, member) in members {
                    digests.insert(name, self.add(below(&path, name), member, salt));
                }
                Value::from_iter(digests).to_string()
            }
            _ => value.to_string(),
        };
        let mut bytes = [0; DIGEST_BYTES];
        if path.last().is_some_and(|name| name.to_ascii_lowercase().ends_with("password")) {
            pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, PASSWORD_ROUNDS, salt, text.as_bytes(), &mut bytes);
        } else {
            let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt), text.as_bytes());
            bytes.copy_from_slice(&tag.as_ref()[..DIGEST_BYTES]);
        }
        self.0.insert(path, hex(&bytes));
        hex(&bytes)
    }

    /// The stored form. In a very large entry, the deepest objects count as single values.
    pub(super) fn to_stored(&self) -> Digests {
        let within = |depth: usize| self.0.iter().filter(move |(path, _)| path.len() <= depth);
        let depth = (1..=DEPTH_MAX).rev().find(|depth| within(*depth).count() <= FIELDS_MAX).unwrap_or(0);
        Digests {
            depth,
            fields: within(depth).map(|(path, value)| (path_key(path), value.clone())).collect(),
        }
    }

    /// The digest of the whole entry.
    pub(super) fn whole(&self) -> Option<&String> {
        self.0.values().next()
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &Vec<String>> {
        self.0.keys()
    }
}

/// The digest of the whole entry in a stored form.
pub(super) fn whole(stored: &Digests) -> Option<&String> {
    stored.fields.get(&path_key(&[]))
}

/// The path of an object's member.
pub(super) fn below(path: &[String], name: &str) -> Vec<String> {
    path.iter().map(String::as_str).chain([name]).map(str::to_owned).collect()
}

fn path_key(path: &[String]) -> String {
    hex(&digest(&SHA256, Value::from(path).to_string().as_bytes()).as_ref()[..DIGEST_BYTES])
}

/// The values of an entry that a start may write.
pub(super) enum Changes<'a> {
    /// The values that differ from each of the earlier files.
    Since(&'a Fingerprint, Vec<&'a Digests>),
    /// Only an app's files.
    Source,
}

impl Changes<'_> {
    /// Whether the file has added, changed or dropped the value at `path`, or a part of it.
    pub(super) fn at(&self, path: &[String]) -> bool {
        match self {
            Changes::Since(now, earlier) => {
                let (key, value) = (path_key(path), now.0.get(path));
                !earlier.iter().any(|file| path.len() <= file.depth && file.fields.get(&key) == value)
            }
            Changes::Source => path.is_empty() || path == [SOURCE],
        }
    }

    /// Whether a top-level field has changed.
    pub(super) fn of_field(&self, name: &str) -> bool {
        self.at(&[name.to_owned()])
    }

    /// Whether the members of the object at `path` can be compared one by one.
    pub(super) fn has_members(&self, path: &[String]) -> bool {
        path != [SOURCE]
            && match self {
                Changes::Since(_, earlier) => earlier.iter().any(|file| path.len() < file.depth),
                Changes::Source => true,
            }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn digest_of(entry: &Value, name: &str) -> String {
        Fingerprint::of(entry, "salt").0[&vec![name.to_owned()]].clone()
    }

    /// The expected values are from Python's `hashlib` and `hmac`.
    #[test]
    fn the_digests_are_pinned_and_a_password_is_stretched() {
        let entry = json!({ "password": "secret", "publish": ["a"] });
        assert_eq!(digest_of(&entry, "password"), "997eb53250000eba");
        assert_eq!(digest_of(&entry, "publish"), "bef20fa0f0ce60b3");
        assert_eq!(
            Fingerprint::of(&entry, "salt").to_stored().fields["4f53cda18c2baa0c"],
            "88eb7c449c7e5121"
        );
    }

    #[test]
    fn an_upload_does_not_change_the_source() {
        let [planned, uploaded] = [json!({ "sha256": "a" }), json!({ "sha256": "a", "id": "1", "size": 2 })]
            .map(|source| digest_of(&json!({ "source": source }), SOURCE));
        assert_eq!(planned, uploaded);
    }

    #[test]
    fn a_large_entry_fits_its_document_and_keeps_its_fields_apart() {
        let entry = |first: u32| {
            let tags: Value = (0..2000).map(|number| (format!("tag{number}"), number + first)).collect();
            Fingerprint::of(&json!({ "primaryKey": "k", "tags": tags }), "salt")
        };
        let (stored, now) = (entry(0).to_stored(), entry(1));
        assert_eq!(stored.fields.len(), 3);
        let changes = Changes::Since(&now, vec![&stored]);
        assert!(changes.of_field("tags") && !changes.of_field("primaryKey"));
        assert!(!changes.has_members(&["tags".to_owned()]));
    }
}
