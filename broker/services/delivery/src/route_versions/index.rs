//! The stored form of a partition's history of routes, and its changes. Nothing here does I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_devices::twin_history;
use fleetline_routes::Origin;
use fleetline_routes::setting::{BUILT_IN, BuiltIn, Route, Routing, Source};
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Offset, PartitionId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::partitions::is_followed;

/// The partition's only [`Index`].
pub(crate) const INDEX: Table<Index> = Table::new("route-history/index", Codec::json());
pub(crate) const INDEX_KEY: &str = "";
/// The JSON of each version's routes, in pieces that fit into a document.
pub(crate) const PARTS: Table<Bytes> = Table::new("route-history/routes/", Codec::RAW);
pub(super) const PART_BYTES: usize = 60 << 10;

/// The most parts of all versions together. It also keeps the index within the size of a document.
const PARTS_MAX: usize = 500;
/// About how many parts one entry deletes. An entry has at most 256 changes.
const PRUNE_STEP: usize = 150;
/// Beyond this size, the list of twin paths is replaced by the whole twin.
const TWIN_PATHS_BYTES_MAX: usize = 8 << 10;

/// The versions of the routes in one partition, and the endpoints that read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Index {
    /// The version of the setting that this is up to date with.
    pub(super) setting: u64,
    /// The oldest version comes first.
    pub(super) versions: Vec<Version>,
    pub(super) readers: BTreeMap<String, Listing>,
    /// The paths of twins that any of the versions reads.
    pub(super) twin_paths: Vec<Vec<String>>,
}

/// The routes for the records from one offset up to the next version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Version {
    pub(super) number: u64,
    pub(super) from: u64,
    pub(super) parts: usize,
}

impl Version {
    /// The keys of its documents in [`PARTS`].
    pub(super) fn keys(self) -> impl Iterator<Item = String> {
        (0..self.parts).map(move |part| format!("{}-{part}", self.number))
    }
}

/// One generation of an endpoint that reads the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Listing {
    generation: u64,
    /// The version with which it has started. That version also applies to the earlier records, which a replay reads.
    first: u64,
    /// Whether it has ever had an enabled route for this partition.
    pub(super) is_routed: bool,
}

/// The version that applies to a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) version: Version,
    /// The first later record for which the answer is different.
    pub(super) until: Offset,
    /// `false` if the record's own version was deleted to make room, and this is the oldest remaining version.
    pub(super) is_exact: bool,
}

impl Index {
    /// Whether any endpoint reads the partition.
    pub(super) fn is_read(&self) -> bool {
        !self.readers.is_empty()
    }

    /// An endpoint stays listed after it has lost its routes, because it may have a backlog.
    pub(crate) fn listing(&self, endpoint: &str, generation: u64) -> Option<Listing> {
        self.readers.get(endpoint).copied().filter(|listing| listing.generation == generation)
    }

    pub(super) fn find(&self, listing: Listing, offset: Offset) -> Option<Found> {
        let own = self.versions.partition_point(|version| version.from <= offset.0);
        let first = self.versions.partition_point(|version| version.number < listing.first);
        let at = own.saturating_sub(1).max(first);
        let version = *self.versions.get(at)?;
        let is_exact = own > 0 || listing.first >= version.number;
        let end = self.versions.get(at + 1).map_or(u64::MAX, |next| next.from);
        Some(Found { version, until: Offset(if is_exact { end } else { version.from }), is_exact })
    }

    /// Lists the endpoints of the setting. A new endpoint starts with the version `number`.
    pub(super) fn list_readers(&mut self, routing: &Routing, origin: &Origin, number: u64) {
        let has_fallback = *origin == Origin::Devices
            && routing.built_in == BuiltIn::Routed
            && routing.fallback_route.is_enabled;
        // The endpoints with an enabled route, and whether such a route reads the partition.
        let mut with_routes: BTreeMap<&str, bool> = BTreeMap::new();
        for route in routing.routes.iter().filter(|route| route.is_enabled) {
            for name in &route.endpoint_names {
                *with_routes.entry(name).or_default() |= reads(route, origin);
            }
        }
        let mut readers = BTreeMap::new();
        for (name, endpoint) in &routing.endpoints {
            let own = with_routes.get(name.as_str());
            let is_routed = own == Some(&true) || (has_fallback && name == BUILT_IN);
            // An endpoint with a start time waits for its first route.
            let has_started = is_routed || endpoint.start_time.is_empty() || own.is_some();
            let new = Listing { generation: endpoint.generation, first: number, is_routed };
            let listing = match self.listing(name, endpoint.generation) {
                Some(known) => Listing { is_routed: is_routed || known.is_routed, ..known },
                None if has_started && is_followed(routing, name, origin) => new,
                None => continue,
            };
            readers.insert(name.clone(), listing);
        }
        self.readers = readers;
    }

    /// The endpoints of the setting that have a route for this partition, or have had such a route and may have a backlog.
    pub(crate) fn routed_endpoints(mut self, routing: &Routing, origin: &Origin) -> Vec<String> {
        self.list_readers(routing, origin, 0);
        self.readers.into_iter().filter(|(_, listing)| listing.is_routed).map(|(name, _)| name).collect()
    }

    /// Whether the oldest version can go, if the stream starts at this record.
    pub(super) fn can_prune(&self, start: Offset) -> bool {
        let parts: usize = self.versions.iter().map(|version| version.parts).sum();
        match self.versions.as_slice() {
            [] => false,
            _ if !self.is_read() => true,
            [_] => false,
            [_, second, ..] => second.from <= start.0 || parts > PARTS_MAX,
        }
    }

    /// Removes as many of those versions as one entry can delete, and returns them.
    pub(super) fn prune(&mut self, start: Offset) -> Vec<Version> {
        let (mut removed, mut parts) = (Vec::new(), 0);
        while parts < PRUNE_STEP && self.can_prune(start) {
            let version = self.versions.remove(0);
            parts += version.parts;
            removed.push(version);
        }
        removed
    }

    /// Adds the twin paths of the newest routes. Earlier paths stay while there are earlier versions.
    pub(super) fn watch_twins(&mut self, newest: &[Vec<String>]) {
        let mut paths = if self.is_read() { newest.to_vec() } else { Vec::new() };
        if self.is_read() && self.versions.len() > 1 {
            paths.append(&mut self.twin_paths);
        }
        paths.sort();
        paths.dedup();
        if json!(paths).to_string().len() > TWIN_PATHS_BYTES_MAX {
            let owned = |part: &[&str]| part.iter().copied().map(str::to_owned).collect::<Vec<_>>();
            paths = twin_history::PARTS.into_iter().map(owned).collect();
        }
        self.twin_paths = paths;
    }
}

fn reads(route: &Route, origin: &Origin) -> bool {
    match origin {
        Origin::Devices => !matches!(route.source, Source::Topics | Source::Stream),
        Origin::Topics => route.source == Source::Topics,
        Origin::Stream(name) => route.source == Source::Stream && route.stream.eq_ignore_ascii_case(name),
    }
}

/// The part of the setting that a version stores. It has no endpoints, and therefore no secrets.
pub(super) fn routes_of(routing: &Routing, origin: &Origin) -> Routing {
    let routes = routing.routes.iter().filter(|route| reads(route, origin)).cloned().collect();
    let mut stored = Routing { routes, enrichments: routing.enrichments.clone(), ..Routing::default() };
    if *origin == Origin::Devices {
        stored.built_in = routing.built_in;
        stored.fallback_route = routing.fallback_route.clone();
    }
    stored
}

/// Converts the offsets. The restored setting can have a lower version, so it is compared with the newest routes again.
pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut index: Index = serde_json::from_slice(value).ok()?;
    index.setting = 0;
    for version in &mut index.versions {
        version.from = offsets.boundary(partition.0, version.from);
    }
    serde_json::to_vec(&index).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A recovery that has met damage at the offset 4.
    struct Damaged;

    impl Offsets for Damaged {
        fn position(&self, partition: u32, offset: u64) -> u64 {
            self.boundary(partition, offset.min(4))
        }

        fn record(&self, _: u32, _: u64) -> Option<u64> {
            None
        }

        fn boundary(&self, _: u32, offset: u64) -> u64 {
            offset + 1000
        }
    }

    #[test]
    fn a_change_of_routes_does_not_move_back_to_the_damage() {
        let stored = |from| {
            let versions = vec![Version { number: 2, from, parts: 1 }];
            Bytes::from(serde_json::to_vec(&Index { versions, ..Index::default() }).unwrap())
        };
        assert_eq!(after_restore(&stored(90), PartitionId(0), &Damaged), Some(stored(1090)));
    }

    #[test]
    fn a_record_whose_version_had_no_room_is_not_exact() {
        let version = |number| Version { number, from: number * 10, parts: PARTS_MAX / 2 };
        let listing = |first| Listing { generation: 1, first, is_routed: true };
        let readers = [("out".to_owned(), listing(1))].into();
        let mut index = Index { versions: (1..=3).map(version).collect(), readers, ..Index::default() };
        let found = |number, until, is_exact| {
            Some(Found { version: version(number), until: Offset(until), is_exact })
        };
        assert_eq!(index.find(listing(1), Offset(0)), found(1, 20, true));
        assert_eq!(index.prune(Offset(0)), [version(1)]);
        assert_eq!(index.find(listing(1), Offset(15)), found(2, 20, false));
        assert_eq!(index.find(listing(1), Offset(20)), found(2, 30, true));
        // This endpoint was created or replayed later.
        assert_eq!(index.find(listing(3), Offset(15)), found(3, u64::MAX, true));
        assert!(index.prune(Offset(29)).is_empty());
        assert_eq!(index.prune(Offset(30)), [version(2)]);
    }
}
