//! Decides what the change of an identity means for the sessions that IoT Edge gateways hold. It reads and writes no rows.
//!
//! Called by `registry`, `after_loss` and `fences`, which ends the sessions. [`crate::edge_gateways`] describes the mechanisms.

use fleetline_types::Feature;

use crate::edge_gateways::EDGE_HUB;
use crate::rows::{DeviceRow, DeviceSpec};

/// The rules for gateways at a feature level.
#[derive(Clone, Copy)]
pub(super) struct GatewayRules {
    /// Whether gateways can open sessions for other identities. Otherwise a scope grants nothing.
    grant_access: bool,
}

impl GatewayRules {
    pub(super) fn at(level: u32) -> GatewayRules {
        GatewayRules { grant_access: Feature::EdgeGateways.is_enabled_at(level) }
    }

    /// Whether the change of an identity revokes the sessions that its device may hold as a gateway.
    pub(super) fn revokes_gateway(self, old: &DeviceRow, new: &DeviceRow) -> bool {
        if !self.grant_access {
            return false;
        }
        let is_reauthorized = new.auth_version != old.auth_version;
        if new.key.is_module() {
            is_reauthorized && new.key.module == EDGE_HUB
        } else {
            is_reauthorized || new.gateway_scope() != old.gateway_scope()
        }
    }

    /// Whether the change may take a device out of a gateway's scope.
    pub(super) fn changes_scopes(self, old: &DeviceRow, new: &DeviceRow) -> bool {
        self.grant_access
            && !new.key.is_module()
            && (new.gateway_scope() != old.gateway_scope() || new.parents() != old.parents())
    }

    /// The scope in which `device` can open sessions, if it is an enabled gateway.
    pub(super) fn usable_scope(self, device: &DeviceRow) -> Option<String> {
        device.gateway_scope().filter(|_| self.grant_access && !device.spec.disabled)
    }

    /// Whether `device` is in a gateway's scope with the fields `with`, and outside that scope with the fields `without`. A
    /// gateway is in its own scope.
    pub(super) fn has_scope_only_with(
        self,
        device: &DeviceRow,
        with: &DeviceSpec,
        without: &DeviceSpec,
    ) -> bool {
        let [with, without] = [with, without].map(|spec| DeviceRow { spec: spec.clone(), ..device.clone() });
        let mut scopes = with.gateway_scope().into_iter().chain(with.parents());
        self.grant_access && scopes.any(|scope| with.is_in_scope(&scope) && !without.is_in_scope(&scope))
    }
}
