//! Named hub settings, changed by compare-and-set: policies, function apps, SignalR hubs and others.
//!
//! The values are opaque here, except for the catalog of named streams. A removed setting remains as an empty tombstone
//! that keeps its version, until its slot is needed.

use bytes::Bytes;
use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::streams::CATALOG_SETTING;
use fleetline_types::{Feature, GroupId};

use super::{Applied, ControlState, HUB_PREFIX, HubSetting, encode_hub_setting, refused};
use crate::command::{ControlCommand, HUB_SETTING_BYTES_MAX, LARGE_SETTING_BYTES_MAX};
use crate::reply::{ControlError, ControlReply};

/// Hub settings at the most: every node holds all of them.
const HUB_SETTINGS_MAX: usize = 256;
/// Bytes of all of them, beyond which no large one is taken.
const ALL_BYTES_MAX: usize = 16 << 20;

impl ControlState {
    /// The version of a hub setting. It is 0 until the setting is first stored.
    pub fn hub_version(&self, name: &str) -> u64 {
        self.hub.get(name).map_or(0, |setting| setting.version)
    }

    /// The value of a hub setting. It is empty if the setting isn't stored or was removed.
    pub fn hub_value(&self, name: &str) -> Bytes {
        self.hub.get(name).map(|setting| setting.value.clone()).unwrap_or_default()
    }

    /// The command that replaces a hub setting, unless it has changed since this state.
    pub fn to_put(&self, name: &str, value: impl Into<Bytes>) -> ControlCommand {
        let expected_version = self.hub_version(name);
        ControlCommand::PutHubSetting { name: name.to_owned(), value: value.into(), expected_version }
    }

    /// The words of a hub setting that holds text.
    pub(crate) fn words(&self, setting: &str) -> std::str::SplitWhitespace<'_> {
        let text = self.hub.get(setting).and_then(|setting| std::str::from_utf8(&setting.value).ok());
        text.unwrap_or_default().split_whitespace()
    }

    /// The value of a hub setting that holds a number as text.
    pub(super) fn hub_number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        std::str::from_utf8(&self.hub.get(name)?.value).ok()?.parse().ok()
    }

    /// Whether the limits on the size and the number of hub settings allow storing this value.
    pub(crate) fn has_room_for(&self, name: &str, value: &[u8]) -> bool {
        let has_slot = self.hub.contains_key(name)
            || self.hub.len() < HUB_SETTINGS_MAX
            || self.hub.values().any(|setting| setting.value.is_empty());
        has_slot && self.check_setting_size(name, value).is_ok()
    }

    fn check_setting_size(&self, name: &str, value: &[u8]) -> Result<(), ControlError> {
        let most = if Feature::LargeSettings.is_enabled_at(self.settings.feature_level) {
            LARGE_SETTING_BYTES_MAX
        } else {
            HUB_SETTING_BYTES_MAX
        };
        if name.is_empty() || value.len() > most {
            return Err(refused(format!(
                "hub setting {name:?} has {} bytes, at most {most} are allowed",
                value.len()
            )));
        }
        if value.len() > HUB_SETTING_BYTES_MAX {
            let others = self.hub.iter().filter(|(other, _)| *other != name);
            let bytes: usize = others.map(|(_, setting)| setting.value.len()).sum();
            if bytes + value.len() > ALL_BYTES_MAX {
                return Err(refused(format!(
                    "all hub settings together may have at most {ALL_BYTES_MAX} bytes"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn put_hub_setting(
        &mut self,
        name: &str,
        value: &Bytes,
        expected: u64,
        out: &mut StateBatch,
    ) -> Applied {
        let current = self.hub_version(name);
        if current != expected {
            return Err(ControlError::Stale { current, expected });
        }
        self.check_setting_size(name, value)?;
        let is_catalog =
            name == CATALOG_SETTING && Feature::NamedStreams.is_enabled_at(self.settings.feature_level);
        if is_catalog {
            self.check_catalog(value)?;
        }
        if !self.hub.contains_key(name) && self.hub.len() >= HUB_SETTINGS_MAX {
            self.forget_hub_setting(out)?;
        }
        let setting = HubSetting { version: current + 1, value: value.clone() };
        let key = [HUB_PREFIX, name.as_bytes()].concat();
        out.put(GroupId::CONTROL, KeyKind::Setting, key, encode_hub_setting(&setting));
        self.hub.insert(name.to_owned(), setting);
        if is_catalog {
            self.unplace_deleted_streams(out);
        }
        Ok(ControlReply::Done)
    }

    /// Evicts a tombstone to make room for a setting. A tombstone keeps the version of a removed setting, so that a
    /// writer with an older version cannot recreate it.
    fn forget_hub_setting(&mut self, out: &mut StateBatch) -> Result<(), ControlError> {
        let removed = self.hub.iter().find(|(_, setting)| setting.value.is_empty());
        let Some(name) = removed.map(|(name, _)| name.clone()) else {
            return Err(refused(format!("the limit of {HUB_SETTINGS_MAX} hub settings is reached")));
        };
        out.delete(GroupId::CONTROL, KeyKind::Setting, [HUB_PREFIX, name.as_bytes()].concat());
        self.hub.remove(&name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A hub setting is changed by who has seen its last version, and survives a restart.
    #[test]
    fn hub_settings() {
        let store = fleetline_state::memory::MemState::new();
        let mut state = ControlState::default();
        let put = |value: &'static [u8], expected_version| ControlCommand::PutHubSetting {
            name: "policies".into(),
            value: Bytes::from_static(value),
            expected_version,
        };
        let mut out = StateBatch::default();
        assert_eq!(state.apply(&put(b"a", 0), &mut out), ControlReply::Done);
        let stale = ControlReply::Refused(ControlError::Stale { current: 1, expected: 0 });
        assert_eq!(state.apply(&put(b"b", 0), &mut out), stale);
        assert_eq!(state.apply(&put(b"b", 1), &mut out), ControlReply::Done);
        fleetline_state::StateStore::write(&store, out).unwrap();
        let back = ControlState::load(&store).unwrap();
        assert_eq!(back.hub, state.hub);
        assert_eq!(back.hub["policies"], HubSetting { version: 2, value: Bytes::from_static(b"b") });
    }

    /// From level 2 on a setting may be larger than an entry's head, as long as all together stay small.
    #[test]
    fn large_settings() {
        let store = fleetline_state::memory::MemState::new();
        let mut state = ControlState::default();
        let put = |state: &mut ControlState, name: &str, bytes: usize| {
            let command = ControlCommand::PutHubSetting {
                name: name.to_owned(),
                value: vec![7; bytes].into(),
                expected_version: 0,
            };
            let mut out = StateBatch::default();
            let reply = state.apply(&command, &mut out);
            fleetline_state::StateStore::write(&store, out).unwrap();
            reply == ControlReply::Done
        };
        assert!(!put(&mut state, "a", HUB_SETTING_BYTES_MAX + 1));
        state.settings.feature_level = 2;
        assert!(!put(&mut state, "a", LARGE_SETTING_BYTES_MAX + 1));
        for number in 0..16 {
            assert!(put(&mut state, &format!("s{number}"), LARGE_SETTING_BYTES_MAX));
        }
        assert!(!put(&mut state, "b", HUB_SETTING_BYTES_MAX + 1) && put(&mut state, "b", 10));
        assert_eq!(ControlState::load(&store).unwrap().hub, state.hub);
    }

    /// Replicas of two releases compute with it.
    #[test]
    fn level_1_is_pinned() {
        assert_eq!(HUB_SETTINGS_MAX, 256);
    }

    /// When there are as many as may be, those that are there can still be changed, and a removed one gives its
    /// place to a new one.
    #[test]
    fn a_full_list_of_hub_settings() {
        let store = fleetline_state::memory::MemState::new();
        let mut state = ControlState::default();
        let mut put = |name: &str, value: &'static [u8], expected_version| {
            let value = Bytes::from_static(value);
            let command = ControlCommand::PutHubSetting { name: name.to_owned(), value, expected_version };
            let mut out = StateBatch::default();
            let reply = state.apply(&command, &mut out);
            fleetline_state::StateStore::write(&store, out).unwrap();
            (reply, state.hub.clone())
        };
        for number in 0..HUB_SETTINGS_MAX {
            assert_eq!(put(&format!("s{number}"), b"a", 0).0, ControlReply::Done);
        }
        assert!(matches!(put("new", b"a", 0).0, ControlReply::Refused(_)));
        assert_eq!(put("s7", b"", 1).0, ControlReply::Done);
        let (reply, settings) = put("new", b"a", 0);
        assert_eq!(reply, ControlReply::Done);
        assert!(settings.len() == HUB_SETTINGS_MAX && !settings.contains_key("s7"));
        assert_eq!(ControlState::load(&store).unwrap().hub, settings);
    }
}
