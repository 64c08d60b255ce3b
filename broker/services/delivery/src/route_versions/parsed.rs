//! [`ParsedRoutes`], which lets the partitions of a node share the parsed forms of the setting and of its stored versions.
//!
//! Each partition stores its own versions, but those of one origin mostly have the same text. A text is parsed once for each
//! version of the setting, and is freed when no partition uses it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_routes::setting::{ROUTING, Routing};
use fleetline_routes::{Origin, Rules, twin_paths};
use parking_lot::Mutex;

use super::index::routes_of;
use super::reader::correct_selects;

/// The parsed routes of one node.
#[derive(Default)]
pub(crate) struct ParsedRoutes {
    setting: Mutex<Option<Arc<Setting>>>,
    texts: Mutex<Vec<Weak<StoredRoutes>>>,
}

/// One version of the setting.
pub(super) struct Setting {
    pub(super) version: u64,
    pub(super) routing: Routing,
    origins: Mutex<Vec<(Origin, Arc<CurrentRoutes>)>>,
}

/// The routes of a [`Setting`] for one origin.
pub(super) struct CurrentRoutes {
    pub(super) stored: Arc<StoredRoutes>,
    pub(super) twin_paths: Vec<Vec<String>>,
}

/// The routes of a stored version. Equal texts are the same instance.
pub(super) struct StoredRoutes {
    pub(super) encoded: Bytes,
    applied: Mutex<Option<Applied>>,
}

/// Stored routes, completed from one version of the setting.
struct Applied {
    /// That version, and whether its `select`s apply.
    key: (u64, bool),
    routes: Routing,
    /// By the names of endpoints.
    rules: BTreeMap<String, Arc<Rules>>,
}

impl ParsedRoutes {
    /// The setting as this node knows it.
    pub(super) fn setting(&self, cluster: &dyn Cluster) -> Result<Arc<Setting>, HubError> {
        let mut known = self.setting.lock();
        let stored = cluster.setting(ROUTING.name);
        if let Some(known) = known.as_ref().filter(|known| known.version == stored.version) {
            return Ok(known.clone());
        }
        let setting =
            Setting { version: stored.version, routing: decode(&stored.value)?, origins: Mutex::default() };
        Ok(known.insert(Arc::new(setting)).clone())
    }

    /// The routes that a partition of this origin stores for a setting.
    pub(super) fn current(&self, setting: &Setting, origin: &Origin) -> Arc<CurrentRoutes> {
        let mut origins = setting.origins.lock();
        if let Some((_, known)) = origins.iter().find(|(other, _)| other == origin) {
            return known.clone();
        }
        let routes = routes_of(&setting.routing, origin);
        let stored = self.stored(Bytes::from(serde_json::json!(routes).to_string()));
        let current = Arc::new(CurrentRoutes { stored, twin_paths: twin_paths(&routes) });
        origins.push((origin.clone(), current.clone()));
        current
    }

    /// The routes with this text.
    pub(super) fn stored(&self, encoded: Bytes) -> Arc<StoredRoutes> {
        let mut texts = self.texts.lock();
        texts.retain(|text| text.strong_count() > 0);
        if let Some(known) = texts.iter().filter_map(Weak::upgrade).find(|known| known.encoded == encoded) {
            return known;
        }
        let stored = Arc::new(StoredRoutes { encoded, applied: Mutex::default() });
        texts.push(Arc::downgrade(&stored));
        stored
    }
}

impl StoredRoutes {
    /// The rules of an endpoint. With `corrects`, they have the `select`s of the setting.
    pub(super) fn rules(
        &self,
        setting: &Setting,
        corrects: bool,
        endpoint: &str,
        hub_name: &str,
    ) -> Result<Arc<Rules>, HubError> {
        let key = (setting.version, corrects);
        let mut slot = self.applied.lock();
        let applied = match slot.take().filter(|applied| applied.key == key) {
            Some(applied) => applied,
            None => {
                let mut routes = decode(&self.encoded)?;
                if corrects {
                    correct_selects(&mut routes, &setting.routing);
                }
                // A version has no endpoints, but the rules must know whether the endpoint's templates read the body.
                routes.endpoints.clone_from(&setting.routing.endpoints);
                Applied { key, routes, rules: BTreeMap::new() }
            }
        };
        let applied = slot.insert(applied);
        if let Some(rules) = applied.rules.get(endpoint) {
            return Ok(rules.clone());
        }
        let rules = Rules::new(&applied.routes, endpoint, hub_name);
        let rules = Arc::new(rules.map_err(|error| HubError::Internal(error.to_string()))?);
        applied.rules.insert(endpoint.to_owned(), rules.clone());
        Ok(rules)
    }
}

/// A setting that can't be parsed is an error, and not a setting without routes.
fn decode(stored: &[u8]) -> Result<Routing, HubError> {
    ROUTING.decode(stored).map_err(|error| HubError::Internal(format!("the setting routing: {error}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testkit::memory_hub;

    #[tokio::test]
    async fn partitions_share_the_rules_of_a_text_until_the_setting_changes() {
        let (hub, parsed) = (memory_hub(1, 1), ParsedRoutes::default());
        let set = |select: &str| {
            let routes = json!([{ "name": "r", "select": select, "endpointNames": ["out"] }]);
            hub.put(ROUTING.name, json!({ "routes": routes }).to_string());
            parsed.setting(&*hub.node(1)).unwrap()
        };
        let setting = set("$body.a AS a");
        assert!(Arc::ptr_eq(&setting, &parsed.setting(&*hub.node(1)).unwrap()));
        let written = parsed.current(&setting, &Origin::Devices).stored.clone();
        let read = parsed.stored(Bytes::copy_from_slice(&written.encoded));
        let rules =
            |stored: &StoredRoutes, setting: &Setting| stored.rules(setting, true, "out", "hub").unwrap();
        assert!(Arc::ptr_eq(&rules(&written, &setting), &rules(&read, &setting)));
        assert_eq!(rules(&read, &set("$body.b AS b")).selected_names(), ["b"]);
    }
}
