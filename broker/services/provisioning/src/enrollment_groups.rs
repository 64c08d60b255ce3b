//! The enrollment groups, prepared for attestation.
//!
//! A device doesn't name its group, so every node needs all groups. They are stored in one hub setting, as a JSON object of
//! enrollments by their lower-case IDs. Only the service API writes that setting.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_access::device_ca::DeviceAuthority;
use fleetline_dps::enrollment::Enrollment;
use fleetline_dps::keys::GroupKey;
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::authorities::AUTHORITIES;
use fleetline_settings::trusted_ca::TrustedCa;

use crate::Provisioning;
use crate::certificates::to_pem;

/// The name of the setting. `broker/state/cluster` takes it from the newest backup in a restore.
pub(crate) const SETTING: &str = "provisioning-groups";
/// The maximum number of groups. A token is tried against the keys of all groups.
pub(crate) const GROUPS_MAX: usize = 200;

/// The stored form.
pub(crate) type Stored = BTreeMap<String, Enrollment>;

pub(crate) fn decode(stored: &[u8]) -> Result<Stored, DpsError> {
    if stored.is_empty() {
        return Ok(Stored::new());
    }
    serde_json::from_slice(stored).map_err(|error| {
        DpsError::new(DpsCode::INTERNAL, format!("the enrollment groups can't be decoded: {error}"))
    })
}

/// All groups at one version of the settings.
#[derive(Default)]
pub(crate) struct Groups {
    /// The versions of the groups and of the setting `authorities`.
    versions: (u64, u64),
    pub(crate) by_key: BTreeMap<String, Arc<Enrollment>>,
    /// Disabled groups come first, so that they decide if two groups match equally well.
    pub(crate) with_keys: Vec<KeyGroup>,
    /// One entry for each CA of a group, in the same order.
    pub(crate) with_cas: Vec<CaGroup>,
}

/// A group with symmetric keys.
pub(crate) struct KeyGroup {
    pub(crate) enrollment: Arc<Enrollment>,
    pub(crate) keys: [GroupKey; 2],
}

/// A CA of a group.
pub(crate) struct CaGroup {
    pub(crate) enrollment: Arc<Enrollment>,
    pub(crate) ca: TrustedCa,
    /// The entry of the setting `authorities`, if the group refers to it.
    pub(crate) authority: Option<DeviceAuthority>,
}

impl Groups {
    fn new(versions: (u64, u64), stored: Stored, settings: &HubSettings) -> Groups {
        let by_key: BTreeMap<_, _> = stored.into_iter().map(|(key, group)| (key, Arc::new(group))).collect();
        let mut ordered: Vec<&Arc<Enrollment>> = by_key.values().collect();
        ordered.sort_by_key(|group| group.is_enabled());
        let with_keys = ordered.iter().filter_map(|group| key_group(group)).collect();
        let with_cas = ordered.iter().flat_map(|group| ca_groups(group, settings)).collect();
        Groups { versions, by_key, with_keys, with_cas }
    }
}

fn key_group(group: &Arc<Enrollment>) -> Option<KeyGroup> {
    let keys = group.attestation.symmetric_key.as_ref()?;
    let keys =
        [GroupKey::from_base64(&keys.primary_key).ok()?, GroupKey::from_base64(&keys.secondary_key).ok()?];
    Some(KeyGroup { enrollment: group.clone(), keys })
}

/// A reference to a CA that was removed, or isn't verified any more, admits no device.
fn ca_groups(group: &Arc<Enrollment>, settings: &HubSettings) -> Vec<CaGroup> {
    let Some(x509) = &group.attestation.x509 else { return Vec::new() };
    let own = x509.signing_certificates.iter().flat_map(|pair| pair.iter());
    let own =
        own.filter_map(|own| Some((TrustedCa::new(&to_pem(own.certificate.as_ref()?), "").ok()?, None)));
    let referenced = x509.ca_references.iter().flat_map(|pair| pair.iter()).filter_map(|name| {
        let authority = settings.authorities.get(name).filter(|authority| !authority.inactive)?;
        Some((TrustedCa::new(&authority.pem, &authority.crl).ok()?, Some(authority.clone())))
    });
    own.chain(referenced)
        .map(|(ca, authority)| CaGroup { enrollment: group.clone(), ca, authority })
        .collect()
}

impl Provisioning {
    /// The groups as this node knows them.
    pub(crate) fn groups(&self) -> Result<Arc<Groups>, DpsError> {
        let stored = self.cluster.setting(SETTING);
        let settings = self.devices.settings();
        let versions = (stored.version, settings.version(&AUTHORITIES));
        let mut cached = self.groups.lock();
        if cached.versions != versions {
            *cached = Arc::new(Groups::new(versions, decode(&stored.value)?, &settings));
            metrics::gauge!("fleetline_provisioning_groups").set(cached.by_key.len() as f64);
        }
        Ok(cached.clone())
    }
}
