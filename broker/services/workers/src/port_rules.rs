//! The TCP ports that the kernel closes to a worker, which depend on its language.
//!
//! Landlock matches ports, not addresses. Launchers check addresses themselves, so the kernel
//! leaves well-known ports open to them (`network_filter`). For C# and custom handlers it closes all of the node's internal
//! ports, and port 80, on which clouds serve a machine's credentials at a link-local address.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::network_filter;
use crate::sandbox::Ports;

const METADATA_PORT: u16 = 80;
/// The number of rule sets that are kept. A node needs three unless its ports change.
const KEPT_MAX: usize = 4;

/// The ports to close to a worker without an address check. `FLEETLINE_NETWORK=http` leaves port 80 open.
pub(crate) fn strict(internal: &BTreeSet<u16>, settings: &BTreeMap<String, String>) -> Vec<u16> {
    let setting = settings.get(network_filter::SETTING);
    let wants_http = setting.is_some_and(|value| value.trim().eq_ignore_ascii_case("http"));
    internal.iter().copied().chain((!wants_http).then_some(METADATA_PORT)).collect()
}

/// Caches rule sets, which are slow to build.
#[derive(Default)]
pub(crate) struct PortRules {
    kept: Mutex<BTreeMap<Vec<u16>, Ports>>,
}

impl PortRules {
    /// The rules that close these ports. This call blocks.
    pub(crate) fn closing(&self, ports: Vec<u16>) -> Result<Ports, String> {
        let mut kept = self.kept.lock();
        if let Some(rules) = kept.get(&ports) {
            return Ok(rules.clone());
        }
        let rules = Ports::all_but(&ports)
            .map_err(|error| format!("the kernel can't close ports to the app: {error}"))?;
        if kept.len() >= KEPT_MAX {
            kept.clear();
        }
        kept.insert(ports, rules.clone());
        Ok(rules)
    }
}
