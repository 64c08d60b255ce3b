//! [`Reader`], which finds the routes of one endpoint for the records of one partition.
//!
//! A version decides which messages match. Only the `select` of a route follows the setting, so that an operator can correct a
//! column name that makes the destination fail, without a replay.

use std::ops::Range;
use std::sync::{Arc, Weak};

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::setting::{ROUTING, Route, Routing, Source};
use fleetline_routes::{Origin, Rules, twin_paths};
use fleetline_runtime::page::Page;
use fleetline_types::Offset;
use parking_lot::Mutex;

use super::History;
use super::parsed::StoredRoutes;
use crate::window_cache::Windows;

/// The rules for consecutive records.
pub(crate) struct Span {
    /// `None` stands for the endpoint's current rules.
    pub(crate) rules: Option<Arc<Rules>>,
    /// The first record after the span.
    pub(crate) until: Offset,
    /// `false` if the history has had no room for the routes of these records.
    pub(crate) is_exact: bool,
}

impl Span {
    /// All records are evaluated with the current rules.
    pub(crate) const CURRENT: Span = Span { rules: None, until: Offset(u64::MAX), is_exact: true };

    pub(crate) fn rules_or<'a>(&'a self, current: &'a Rules) -> &'a Rules {
        self.rules.as_deref().unwrap_or(current)
    }
}

/// Rules, and what they were made from.
pub(crate) struct Parsed {
    version: u64,
    setting: u64,
    /// An idle partition doesn't keep replaced rules in memory.
    rules: Weak<Rules>,
    /// The history keeps only its newest version, so a backlog keeps its version here.
    _earlier: Option<Arc<StoredRoutes>>,
}

/// One generation of an endpoint in one partition.
pub(crate) struct Reader {
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) origin: Origin,
    pub(crate) history: Arc<History>,
    pub(crate) endpoint: Arc<str>,
    pub(crate) generation: u64,
    pub(crate) hub_name: Arc<str>,
    /// The rules that were last used.
    pub(crate) parsed: Mutex<Option<Parsed>>,
    pub(crate) windows: Windows,
}

impl Reader {
    /// Whether this node had every completed change of the routes after the page was read.
    pub(crate) async fn confirm(&self, page: &Page) -> Result<bool, HubError> {
        self.history.confirm(page.end).await
    }

    /// Whether the endpoint has or had a route for this partition; `None` until the history lists the endpoint.
    pub(crate) fn is_routed(&self) -> Option<bool> {
        Some(self.history.index().listing(&self.endpoint, self.generation)?.is_routed)
    }

    /// The rules for the first of these records, which the caller has seen in the log.
    pub(crate) async fn span(&self, records: Range<Offset>) -> Result<Span, HubError> {
        let history = &self.history;
        let index = history.index_for(records.end).await?;
        let listing = index.listing(&self.endpoint, self.generation);
        let Some(found) = listing.and_then(|listing| index.find(listing, records.start)) else {
            return Err(HubError::Unavailable(format!("the routes of the endpoint {}", self.endpoint)));
        };
        let (version, until, is_exact) = (found.version.number, found.until, found.is_exact);
        let setting = history.cluster.setting(ROUTING.name).version;
        let is_wanted = |parsed: &&Parsed| parsed.version == version && parsed.setting == setting;
        let known = self.parsed.lock().as_ref().filter(is_wanted).and_then(|parsed| parsed.rules.upgrade());
        if known.is_some() {
            return Ok(Span { rules: known, until, is_exact });
        }
        let Some(stored) = history.read(found.version).await? else {
            return Ok(Span { rules: None, until, is_exact: false });
        };
        let setting = history.parsed.setting(&*history.cluster)?;
        let rules =
            stored.rules(&setting, setting.version >= index.setting, &self.endpoint, &self.hub_name)?;
        *self.parsed.lock() = Some(Parsed {
            version,
            setting: setting.version,
            rules: Arc::downgrade(&rules),
            _earlier: (index.versions.last() != Some(&found.version)).then_some(stored),
        });
        Ok(Span { rules: Some(rules), until, is_exact })
    }
}

/// Takes each `select` from the current route of that name, unless that route reads other data or serves other endpoints.
pub(super) fn correct_selects(stored: &mut Routing, current: &Routing) {
    let recorded = twin_paths(stored);
    for route in &mut stored.routes {
        let Some(newer) = current.routes.iter().find(|newer| newer.name == route.name) else { continue };
        let keeps_endpoints = route.endpoint_names.iter().all(|name| newer.endpoint_names.contains(name));
        if keeps_endpoints
            && newer.source == route.source
            && newer.each == route.each
            && newer.decode == route.decode
            && newer.window.is_empty() == route.window.is_empty()
            && newer.group_by == route.group_by
            && newer.time == route.time
            && newer.select != route.select
            && has_twin_history(newer, &recorded)
        {
            route.select.clone_from(&newer.select);
        }
    }
}

/// Whether the earlier values are known of all twin paths that a route selects. Only changes at the `recorded` paths were kept.
fn has_twin_history(route: &Route, recorded: &[Vec<String>]) -> bool {
    let select = Route { condition: String::new(), ..route.clone() };
    let paths = twin_paths(&Routing { routes: vec![select], ..Routing::default() });
    // The event of a creation or a deletion contains the twin.
    route.source == Source::DeviceLifecycleEvents
        || paths.iter().all(|path| recorded.iter().any(|known| path.starts_with(known)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_select_is_corrected_unless_it_reads_a_twin_value_without_a_history() {
        let with = |select: &str| {
            let route = Route {
                condition: "$twin.tags.site = 'b'".into(),
                select: select.into(),
                ..Route::default()
            };
            Routing { routes: vec![route], ..Routing::default() }
        };
        for (select, is_taken) in
            [("$body.b", true), ("$twin.tags.site.hall", true), ("$twin.tags.room", false)]
        {
            let mut stored = with("$body.a");
            correct_selects(&mut stored, &with(select));
            assert_eq!(stored.routes[0].select == select, is_taken, "{select}");
        }
    }
}
