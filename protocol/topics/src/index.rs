//! An index of topic filters, which finds the filters that match a topic.
//!
//! Filters without wildcards, which are nearly all filters of a large hub, take one map lookup. The other filters
//! form a trie of levels, and a topic walks the matching branches. Clients choose the names, so the maps have random
//! seeds. Filters with very many levels are matched one by one, because each level of the trie costs memory and a stack frame.
//!
//! `broker/services/topics` calls it for each message that is delivered to a node's subscribers.

use std::collections::BTreeMap;

use crate::matching::{SYSTEM, matches};

/// The most levels of a filter in the trie.
const LEVELS_MAX: usize = 64;

/// No result depends on its order.
type Map<V> = std::collections::HashMap<Box<str>, V>; // tidy: looked up by name only

/// Values by filter.
#[derive(Debug)]
pub struct Index<T> {
    exact: Map<Vec<T>>,
    wild: Level<T>,
    /// The wildcard filters with more than [`LEVELS_MAX`] levels.
    deep: BTreeMap<Box<str>, Vec<T>>,
    len: usize,
}

/// A node of the trie of wildcard filters.
#[derive(Debug)]
struct Level<T> {
    named: Map<Level<T>>,
    any: Option<Box<Level<T>>>,
    /// Of filters that end here.
    here: Vec<T>,
    /// Of filters that end here with `#`.
    below: Vec<T>,
}

impl<T> Default for Level<T> {
    fn default() -> Level<T> {
        Level { named: Map::new(), any: None, here: Vec::new(), below: Vec::new() }
    }
}

impl<T> Level<T> {
    fn is_empty(&self) -> bool {
        self.named.is_empty() && self.any.is_none() && self.here.is_empty() && self.below.is_empty()
    }
}

impl<T> Default for Index<T> {
    fn default() -> Index<T> {
        Index { exact: Map::new(), wild: Level::default(), deep: BTreeMap::new(), len: 0 }
    }
}

fn is_wild(filter: &str) -> bool {
    filter.contains(['+', '#'])
}

fn levels(text: &str) -> usize {
    text.split('/').count()
}

fn is_deep(filter: &str) -> bool {
    is_wild(filter) && levels(filter) > LEVELS_MAX
}

impl<T: PartialEq> Index<T> {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Adds a value to a filter, which may have it already.
    pub fn insert(&mut self, filter: &str, value: T) {
        let values = if is_deep(filter) {
            self.deep.entry(filter.into()).or_default()
        } else if is_wild(filter) {
            let mut level = &mut self.wild;
            let mut ends_below = false;
            for part in filter.split('/') {
                match part {
                    "#" => ends_below = true,
                    "+" => level = level.any.get_or_insert_default(),
                    part => level = level.named.entry(part.into()).or_default(),
                }
            }
            if ends_below { &mut level.below } else { &mut level.here }
        } else {
            self.exact.entry(filter.into()).or_default()
        };
        if !values.contains(&value) {
            values.push(value);
            self.len += 1;
        }
    }

    /// Takes a value from a filter; whether it was there.
    pub fn remove(&mut self, filter: &str, value: &T) -> bool {
        let removed = if is_deep(filter) {
            let Some(values) = self.deep.get_mut(filter) else { return false };
            let removed = take(values, value);
            if values.is_empty() {
                self.deep.remove(filter);
            }
            removed
        } else if is_wild(filter) {
            remove(&mut self.wild, filter, value)
        } else {
            let Some(values) = self.exact.get_mut(filter) else { return false };
            let removed = take(values, value);
            if values.is_empty() {
                self.exact.remove(filter);
            }
            removed
        };
        self.len -= usize::from(removed);
        removed
    }

    /// The first filter in alphabetical order that passes `test`. Looks at all of them.
    pub fn find_filter(&self, test: impl Fn(&str) -> bool) -> Option<String> {
        let listed = self.exact.keys().chain(self.deep.keys());
        let listed = listed.filter(|filter| test(filter)).min().map(|filter| filter.to_string());
        listed.into_iter().chain(find_filter(&self.wild, "", &test)).min()
    }

    /// The values of all filters, in no particular order.
    pub fn values(&self) -> Vec<&T> {
        let mut values: Vec<&T> = self.exact.values().chain(self.deep.values()).flatten().collect();
        let mut levels = vec![&self.wild];
        while let Some(level) = levels.pop() {
            values.extend(level.here.iter().chain(&level.below));
            levels.extend(level.named.values().chain(level.any.as_deref()));
        }
        values
    }

    /// Gives the values of all filters that match a topic; one comes as often as it has matching filters.
    pub fn matching<'a>(&'a self, topic: &str, found: &mut Vec<&'a T>) {
        if let Some(values) = self.exact.get(topic) {
            found.extend(values);
        }
        if !self.wild.is_empty() {
            walk(&self.wild, Some(topic), topic.starts_with(SYSTEM), found);
        }
        // A filter that ends with `#` also matches a topic with one level less.
        if !self.deep.is_empty() && levels(topic) >= LEVELS_MAX {
            found.extend(
                self.deep.iter().filter(|(filter, _)| matches(filter, topic)).flat_map(|(_, values)| values),
            );
        }
    }
}

/// `above` holds the levels that lead to `level`, each followed by a slash.
fn find_filter<T>(level: &Level<T>, above: &str, test: &impl Fn(&str) -> bool) -> Option<String> {
    let here = (!level.here.is_empty()).then(|| above.strip_suffix('/').unwrap_or(above).to_owned());
    let below = (!level.below.is_empty()).then(|| format!("{above}#"));
    let named = level.named.iter().map(|(name, next)| (&**name, next));
    let next = named.chain(level.any.as_deref().map(|next| ("+", next)));
    let deeper = next.filter_map(|(name, next)| find_filter(next, &format!("{above}{name}/"), test));
    here.into_iter().chain(below).filter(|filter| test(filter)).chain(deeper).min()
}

fn take<T: PartialEq>(values: &mut Vec<T>, value: &T) -> bool {
    let at = values.iter().position(|known| known == value);
    at.map(|at| values.swap_remove(at)).is_some()
}

/// Removes a value, and prunes the levels that become empty.
fn remove<T: PartialEq>(level: &mut Level<T>, filter: &str, value: &T) -> bool {
    let (part, rest) = filter.split_once('/').map_or((filter, None), |(part, rest)| (part, Some(rest)));
    if part == "#" {
        return take(&mut level.below, value);
    }
    let next = match part {
        "+" => level.any.as_deref_mut(),
        part => level.named.get_mut(part),
    };
    let Some(next) = next else { return false };
    let removed = match rest {
        Some(rest) => remove(next, rest, value),
        None => take(&mut next.here, value),
    };
    if next.is_empty() {
        match part {
            "+" => level.any = None,
            part => drop(level.named.remove(part)),
        }
    }
    removed
}

/// `topic` is what is left of it; `None` behind its last level. Of a topic of the hub's own the first level has no
/// wildcard.
fn walk<'a, T>(level: &'a Level<T>, topic: Option<&str>, is_system: bool, found: &mut Vec<&'a T>) {
    if !is_system {
        found.extend(&level.below);
    }
    let Some(topic) = topic else { return found.extend(&level.here) };
    let (part, rest) = topic.split_once('/').map_or((topic, None), |(part, rest)| (part, Some(rest)));
    if let Some(next) = level.named.get(part) {
        walk(next, rest, false, found);
    }
    if let Some(next) = level.any.as_deref().filter(|_| !is_system) {
        walk(next, rest, false, found);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn deep_filters_stay_out_of_the_trie() {
        for count in [LEVELS_MAX, 4000] {
            let topic = vec!["a"; count].join("/");
            let filter = format!("{topic}/#");
            let mut index = Index::default();
            index.insert(&filter, 7);
            let mut found = Vec::new();
            index.matching(&topic, &mut found);
            index.matching(&format!("b/{topic}"), &mut found);
            assert_eq!(found, [&7]);
            assert!(index.wild.is_empty() && index.find_filter(|_| true).is_some());
            assert!(index.remove(&filter, &7) && index.deep.is_empty());
        }
    }

    proptest! {
        /// The index finds what each filter alone would match, also after some have gone, and keeps nothing of those.
        #[test]
        fn like_one_by_one(
            filters in prop::collection::vec("(\\$|[ab+])(/[ab+]?){0,3}(/#)?", 0..20),
            gone in prop::collection::vec(any::<prop::sample::Index>(), 0..10),
            topics in prop::collection::vec("(\\$|[ab])(/[ab]?){0,4}", 1..10),
        ) {
            let mut index = Index::default();
            let mut all: Vec<Option<String>> = filters.into_iter().map(Some).collect();
            for (number, filter) in all.iter().enumerate() {
                index.insert(filter.as_deref().unwrap_or_default(), number);
            }
            for at in gone.iter().filter(|_| !all.is_empty()).map(|at| at.index(all.len())).collect::<Vec<_>>() {
                if let Some(filter) = all[at].take() {
                    prop_assert!(index.remove(&filter, &at));
                    prop_assert!(!index.remove(&filter, &at));
                }
            }
            prop_assert_eq!(index.values().len(), index.len());
            for topic in &topics {
                let mut found = Vec::new();
                index.matching(topic, &mut found);
                let mut found: Vec<usize> = found.into_iter().copied().collect();
                found.sort_unstable();
                let one_by_one = all.iter().enumerate();
                let expected: Vec<usize> = one_by_one
                    .filter(|(_, filter)| filter.as_ref().is_some_and(|filter| matches(filter, topic)))
                    .map(|(number, _)| number)
                    .collect();
                prop_assert_eq!(found, expected, "{}", topic);
            }
            for (number, filter) in all.iter().enumerate() {
                if let Some(filter) = filter {
                    index.remove(filter, &number);
                }
            }
            prop_assert!(index.is_empty() && index.wild.is_empty() && index.exact.is_empty());
        }
    }
}
