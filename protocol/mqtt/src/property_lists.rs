//! Properties that may occur more than once: user properties and subscription identifiers.
//!
//! A decoded list refers to the packet's property block and parses it on demand, so it needs no allocation. A list for
//! encoding refers to the caller's slice. Lists of either kind are equal if their items are equal.

use std::fmt;
use std::slice;

use crate::properties::Property;
use crate::reader::Reader;

/// The user properties of a packet or will: names and values, in order, names may repeat.
#[derive(Clone, Copy)]
pub struct UserProperties<'a>(Source<'a, (&'a str, &'a str)>);

/// The subscription identifiers of a PUBLISH from a server.
#[derive(Clone, Copy)]
pub struct SubscriptionIds<'a>(Source<'a, u32>);

#[derive(Clone, Copy)]
enum Source<'a, T> {
    /// A property block that has been validated, and contains at least one item of the list.
    Block(&'a [u8]),
    Slice(&'a [T]),
}

impl<'a> UserProperties<'a> {
    /// The list in a validated property block, which contains `count` items.
    pub(crate) fn of_block(block: &'a [u8], count: usize) -> UserProperties<'a> {
        if count == 0 { UserProperties::default() } else { UserProperties(Source::Block(block)) }
    }

    /// Iterates over the names and values.
    pub fn iter(&self) -> UserPropertyIter<'a> {
        UserPropertyIter(SourceIter::new(&self.0))
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value of the first property with this name.
    pub fn find(&self, name: &str) -> Option<&'a str> {
        self.iter().find(|(found, _)| *found == name).map(|(_, value)| value)
    }
}

impl<'a> SubscriptionIds<'a> {
    /// The list in a validated property block, which contains `count` items.
    pub(crate) fn of_block(block: &'a [u8], count: usize) -> SubscriptionIds<'a> {
        if count == 0 { SubscriptionIds::default() } else { SubscriptionIds(Source::Block(block)) }
    }

    /// Iterates over the identifiers.
    pub fn iter(&self) -> SubscriptionIdIter<'a> {
        SubscriptionIdIter(SourceIter::new(&self.0))
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T> Source<'_, T> {
    fn is_empty(&self) -> bool {
        match self {
            Source::Block(_) => false,
            Source::Slice(slice) => slice.is_empty(),
        }
    }
}

/// An iterator over [`UserProperties`].
#[derive(Clone)]
pub struct UserPropertyIter<'a>(SourceIter<'a, (&'a str, &'a str)>);

/// An iterator over [`SubscriptionIds`].
#[derive(Clone)]
pub struct SubscriptionIdIter<'a>(SourceIter<'a, u32>);

#[derive(Clone)]
enum SourceIter<'a, T> {
    Block(Reader<'a>),
    Slice(slice::Iter<'a, T>),
}

impl<'a, T: Copy> SourceIter<'a, T> {
    fn new(source: &Source<'a, T>) -> SourceIter<'a, T> {
        match source {
            Source::Block(block) => SourceIter::Block(Reader::new(block)),
            Source::Slice(slice) => SourceIter::Slice(slice.iter()),
        }
    }

    fn next(&mut self, pick: impl Fn(Property<'a>) -> Option<T>) -> Option<T> {
        match self {
            // The block has been validated, so an error means that it has ended.
            SourceIter::Block(block) => loop {
                if let Some(found) = pick(Property::read(block).ok()?) {
                    return Some(found);
                }
            },
            SourceIter::Slice(slice) => slice.next().copied(),
        }
    }
}

impl<'a> Iterator for UserPropertyIter<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<(&'a str, &'a str)> {
        self.0.next(|property| match property {
            Property::User(name, value) => Some((name, value)),
            _ => None,
        })
    }
}

impl Iterator for SubscriptionIdIter<'_> {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        self.0.next(|property| match property {
            Property::SubscriptionId(id) => Some(id),
            _ => None,
        })
    }
}

impl<'a> IntoIterator for UserProperties<'a> {
    type Item = (&'a str, &'a str);
    type IntoIter = UserPropertyIter<'a>;

    fn into_iter(self) -> UserPropertyIter<'a> {
        self.iter()
    }
}

impl<'a> IntoIterator for SubscriptionIds<'a> {
    type Item = u32;
    type IntoIter = SubscriptionIdIter<'a>;

    fn into_iter(self) -> SubscriptionIdIter<'a> {
        self.iter()
    }
}

impl<'a> From<&'a [(&'a str, &'a str)]> for UserProperties<'a> {
    fn from(pairs: &'a [(&'a str, &'a str)]) -> UserProperties<'a> {
        UserProperties(Source::Slice(pairs))
    }
}

impl<'a> From<&'a [u32]> for SubscriptionIds<'a> {
    fn from(ids: &'a [u32]) -> SubscriptionIds<'a> {
        SubscriptionIds(Source::Slice(ids))
    }
}

impl Default for UserProperties<'_> {
    fn default() -> Self {
        UserProperties(Source::Slice(&[]))
    }
}

impl Default for SubscriptionIds<'_> {
    fn default() -> Self {
        SubscriptionIds(Source::Slice(&[]))
    }
}

impl PartialEq for UserProperties<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl PartialEq for SubscriptionIds<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for UserProperties<'_> {}

impl Eq for SubscriptionIds<'_> {}

impl fmt::Debug for UserProperties<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl fmt::Debug for SubscriptionIds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
