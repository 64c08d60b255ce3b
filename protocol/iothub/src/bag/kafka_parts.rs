//! [`KafkaParts`], which restores the parts of a Kafka record that a stored record's key, body and properties can't express.
//!
//! | System property | Content |
//! |---|---|
//! | [`KAFKA_KEY`] | A key that is too long for the record's key. The property is repeated for each 64 KiB. |
//! | [`KAFKA_NULLS`] | One byte of flags, and then one byte with the index of each header whose value is null. |
//! | [`KAFKA_HEADER_REST`] | One byte with the index of a header, and the next part of its value after the first 64 KiB. The property is repeated for each part. |
//!
//! An empty key is a null key, unless a flag says otherwise. So the usual record needs none of these properties.

use std::borrow::Cow;

use super::internal::{KAFKA_EMPTY_KEY, KAFKA_HEADER_REST, KAFKA_KEY, KAFKA_NULL_VALUE, KAFKA_NULLS};

/// What the system properties of a stored record say about its Kafka record.
#[derive(Default)]
pub struct KafkaParts<'a> {
    long_key: Vec<&'a [u8]>,
    flags: u8,
    null_headers: &'a [u8],
    rests: Vec<(&'a u8, &'a [u8])>,
    /// Whether the record has any other system property.
    pub has_other_properties: bool,
}

impl<'a> KafkaParts<'a> {
    /// Reads the system properties of a record.
    pub fn new(system: impl Iterator<Item = (u8, &'a [u8])>) -> KafkaParts<'a> {
        let mut parts = KafkaParts::default();
        for (number, value) in system {
            match (number, value.split_first()) {
                (KAFKA_KEY, _) => parts.long_key.push(value),
                (KAFKA_NULLS, Some((flags, headers))) => {
                    (parts.flags, parts.null_headers) = (*flags, headers)
                }
                (KAFKA_HEADER_REST, Some(rest)) => parts.rests.push(rest),
                _ => parts.has_other_properties = true,
            }
        }
        parts
    }

    /// The whole key, given the stored key. `None` is null.
    pub fn key<'k>(&self, stored: &'k [u8]) -> Option<Cow<'k, [u8]>> {
        if !self.long_key.is_empty() {
            return Some(Cow::Owned(self.long_key.concat()));
        }
        (!stored.is_empty() || self.flags & KAFKA_EMPTY_KEY != 0).then_some(Cow::Borrowed(stored))
    }

    /// The value, given the stored body. `None` is null, which deletes its key from a compacted topic.
    pub fn value<'b>(&self, body: &'b [u8]) -> Option<&'b [u8]> {
        (!body.is_empty() || self.flags & KAFKA_NULL_VALUE == 0).then_some(body)
    }

    /// The whole value of the header with this index, given the value of its stored property. `None` is null.
    pub fn header<'v>(&self, index: usize, stored: &'v [u8]) -> Option<Cow<'v, [u8]>> {
        if stored.is_empty() && self.null_headers.iter().any(|null| usize::from(*null) == index) {
            return None;
        }
        let mut value = Cow::Borrowed(stored);
        for (_, part) in self.rests.iter().filter(|(of, _)| usize::from(**of) == index) {
            value.to_mut().extend_from_slice(part);
        }
        Some(value)
    }

    /// The stored properties with their whole values, for protocols without null. A null value is empty.
    pub fn whole_properties<N, V: AsRef<[u8]> + From<Vec<u8>>>(
        self,
        stored: impl Iterator<Item = (N, V)>,
    ) -> impl Iterator<Item = (N, V)> {
        stored.enumerate().map(move |(index, (name, value))| {
            let long = match self.header(index, value.as_ref()) {
                Some(Cow::Owned(long)) => Some(long),
                _ => None,
            };
            (name, long.map_or(value, V::from))
        })
    }

    /// The properties [`KAFKA_NULLS`] and [`KAFKA_HEADER_REST`] of a copy that begins with the headers whose indexes are `kept`.
    pub fn of_copy(&self, kept: impl Iterator<Item = usize>) -> Vec<(u8, Vec<u8>)> {
        if self.flags == 0 && self.null_headers.is_empty() && self.rests.is_empty() {
            return Vec::new();
        }
        let kept: Vec<usize> = kept.collect();
        let moved = |index: &u8| u8::try_from(kept.iter().position(|old| *old == usize::from(*index))?).ok();
        let rest = |(of, part): &(&u8, &[u8])| Some((KAFKA_HEADER_REST, [&[moved(of)?][..], *part].concat()));
        let mut system: Vec<_> = self.rests.iter().filter_map(rest).collect();
        let nulls: Vec<u8> =
            [self.flags].into_iter().chain(self.null_headers.iter().filter_map(moved)).collect();
        if nulls != [0] {
            system.push((KAFKA_NULLS, nulls));
        }
        system
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_have_the_whole_values_of_long_headers() {
        let system: [(u8, &[u8]); 3] =
            [(KAFKA_HEADER_REST, b"\x01c"), (KAFKA_HEADER_REST, b"\x01d"), (KAFKA_NULLS, &[0, 2])];
        let stored = [("short", b"a".to_vec()), ("long", b"b".to_vec()), ("null", Vec::new())];
        let whole = KafkaParts::new(system.into_iter()).whole_properties(stored.into_iter());
        assert_eq!(whole.map(|(_, value)| value).collect::<Vec<_>>(), [&b"a"[..], b"bcd", b""]);
    }

    #[test]
    fn a_copy_without_the_first_header_keeps_the_other_headers() {
        let system: [(u8, &[u8]); 3] = [
            (KAFKA_HEADER_REST, b"\0x"),
            (KAFKA_HEADER_REST, b"\x01b"),
            (KAFKA_NULLS, &[KAFKA_NULL_VALUE, 2]),
        ];
        let system = KafkaParts::new(system.into_iter()).of_copy(1..3);
        let copy = KafkaParts::new(system.iter().map(|(number, value)| (*number, value.as_slice())));
        assert_eq!(copy.header(0, b"a").as_deref(), Some(&b"ab"[..]));
        assert_eq!((copy.header(1, b""), copy.value(b""), copy.key(b"")), (None, None, None));
        assert_eq!(copy.header(2, b"").as_deref(), Some(&b""[..]));
    }
}
