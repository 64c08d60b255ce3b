//! IoT Edge scopes, which say which edge gateway a device connects through.
//!
//! An edge device has its own scope, and other devices refer to it. Another edge device lists it among its parent
//! scopes. A leaf device uses it as its scope, which is then its only parent. Front ends show [`DeviceRow::scope`]
//! and [`DeviceRow::parents`], and normalize a service's input with [`normalize_scopes`] before they propose it.
//!
//! Invariants:
//! 1. A default scope is derived from the id and the generation, and is not stored. It is stable across reads, and
//!    differs for a later device with the same id.
//! 2. Apply indexes [`DeviceRow::parents`], and calls [`normalize_scopes`] for a partial update. So the results of these
//!    functions must never change.
//!
//! Not here: the sessions that gateways open for other identities ([`crate::edge_gateways`]).

use crate::rows::{DeviceRow, DeviceSpec};

const SCHEME: &str = "ms-azure-iot-edge://";

impl DeviceRow {
    /// The scope as services see it; empty when it has none.
    pub fn scope(&self) -> String {
        if self.spec.edge && self.spec.device_scope.is_empty() {
            format!("{SCHEME}{}-{}", self.key.device, self.generation)
        } else {
            self.spec.device_scope.clone()
        }
    }

    /// An Edge device's scope, if it contains the device's ID. Any other text could also be the scope of another gateway.
    pub fn gateway_scope(&self) -> Option<String> {
        let scope = (self.spec.edge && !self.key.is_module()).then(|| self.scope())?;
        (scope_owner(&scope) == Some(self.key.device.as_str())).then_some(scope)
    }

    /// Whether this device is the gateway with `scope`, or a direct child of that gateway.
    pub fn is_in_scope(&self, scope: &str) -> bool {
        scope_owner(scope).is_some()
            && self.gateway_scope().into_iter().chain(self.parents()).any(|own| own == scope)
    }

    /// The parent scopes.
    pub fn parents(&self) -> Vec<String> {
        self.spec.parents()
    }
}

impl DeviceSpec {
    pub(crate) fn parents(&self) -> Vec<String> {
        if !self.edge && self.parent_scopes.is_empty() && !self.device_scope.is_empty() {
            vec![self.device_scope.clone()]
        } else {
            self.parent_scopes.clone()
        }
    }
}

/// Returns the scope and the parent scopes to store for `device`, given the values that a service sent.
///
/// Clients send back the scopes that they have read, even when they turn a leaf device into an edge device or the
/// reverse. A scope that doesn't fit the device's new type is dropped.
pub fn normalize_scopes(
    device: &str,
    is_edge: bool,
    scope: Option<String>,
    parents: Vec<String>,
) -> (String, Vec<String>) {
    let owner = scope.as_deref().and_then(scope_owner);
    let is_meant = owner.is_none_or(|owner| (owner == device) == is_edge);
    match scope.filter(|_| is_meant) {
        scope if is_edge => (scope.unwrap_or_default(), parents),
        None => (String::new(), if is_meant { parents } else { Vec::new() }),
        // An empty scope detaches the device from its gateway.
        Some(scope) if scope.is_empty() => (scope, Vec::new()),
        Some(scope) => (scope.clone(), vec![scope]),
    }
}

/// The id of the device that owns the scope, if the scope has the hub's format.
pub fn scope_owner(scope: &str) -> Option<&str> {
    scope.strip_prefix(SCHEME)?.rsplit_once('-').map(|(device, _)| device)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::DeviceKey;

    fn row(device: &str, edge: bool, scope: Option<&str>, parents: &[&str]) -> DeviceRow {
        let parents = parents.iter().map(|parent| (*parent).to_owned()).collect();
        let (device_scope, parent_scopes) = normalize_scopes(device, edge, scope.map(str::to_owned), parents);
        let spec = DeviceSpec { edge, device_scope, parent_scopes, ..DeviceSpec::default() };
        DeviceRow { key: DeviceKey::device(device), generation: "17".into(), spec, ..DeviceRow::default() }
    }

    /// The hierarchy of the .NET SDK's test: two gateways, one below the other, and a device at the lower.
    #[test]
    fn scopes_describe_a_nested_hierarchy() {
        let upper = row("up-1", true, None, &[]);
        assert_eq!((upper.scope().as_str(), upper.parents().len()), ("ms-azure-iot-edge://up-1-17", 0));
        let lower = row("low", true, None, &[&upper.scope()]);
        assert_eq!(
            (lower.scope().as_str(), lower.parents()),
            ("ms-azure-iot-edge://low-17", vec![upper.scope()])
        );
        let leaf = row("leaf", false, Some(&lower.scope()), &[]);
        assert_eq!((leaf.scope(), leaf.parents()), (lower.scope(), vec![lower.scope()]));
    }

    /// Sending back the values that were read changes nothing. A new gateway replaces the old one, and no gateway
    /// removes it.
    #[test]
    fn writing_back_read_scopes_changes_nothing() {
        let own = "ms-azure-iot-edge://d-17";
        let up = "ms-azure-iot-edge://up-3";
        let rows = [
            (row("d", true, Some(own), &[up]), own, vec![up]),
            (row("d", false, Some(up), &["ms-azure-iot-edge://old-1"]), up, vec![up]),
            (row("d", false, Some(""), &[up]), "", vec![]),
            (row("d", false, None, &[up]), "", vec![up]),
            // The device has become an edge device, or is no longer one.
            (row("d", true, Some(up), &[up]), own, vec![up]),
            (row("d", false, Some(own), &[up]), "", vec![]),
            // Scopes in another format are stored unchanged.
            (row("d", true, Some("mine"), &[]), "mine", vec![]),
            (row("d", false, Some("mine"), &[]), "mine", vec!["mine"]),
        ];
        for (at, (row, scope, parents)) in rows.into_iter().enumerate() {
            assert_eq!(
                (row.scope().as_str(), row.parents()),
                (scope, parents.iter().map(|p| (*p).to_owned()).collect()),
                "row {at}"
            );
        }
    }

    /// Release 0.1.0 stored a device's scope without its parents.
    #[test]
    fn rows_without_parent_scopes_are_read() {
        let spec = DeviceSpec { device_scope: "s".into(), ..DeviceSpec::default() };
        let row = DeviceRow { spec, ..DeviceRow::default() };
        assert_eq!(row.parents(), ["s"]);
    }
}
