//! The commands that raise the cluster's feature level: first the migrations of hub settings, and then the rise.
//!
//! `broker/node` proposes [`next_command`] until the level is reached. Each command follows from the state alone, so any node can
//! continue after a crash.
//!
//! A hub below [`LEVEL_MIN`] serves no clients, so nothing may block its rise:
//! - Members that haven't registered with that level are announced with it. Their release can't rejoin the cluster anyway.
//! - A setting that has no room for its migration stays as it is, and is listed in [`UNMIGRATED_SETTING`] for a health issue.
//!
//! Not here: the migrations (`protocol/settings`), and when the level rises automatically (`upgrade_delay`).

use fleetline_types::LEVEL_MIN;

use crate::state::{ROUTING_SETTING, lenient_routing};
use crate::{ControlCommand, ControlError, ControlState, HUB_SETTING_BYTES_MAX, Member};

/// The hub setting that lists the settings that had no room for their migration, each with its version at that time: `routing:7`.
/// A restore keeps it, like the settings that it names.
pub const UNMIGRATED_SETTING: &str = "unmigrated-settings";

/// The first level at which a setting may exceed [`HUB_SETTING_BYTES_MAX`]. The rise to it changes nothing else.
const LARGE_SETTINGS_LEVEL: u32 = 2;

/// The next command on the way to the level `to`, or `None` if the cluster has that level. `migrations` are the settings that must
/// still be written, in this order.
///
/// # Errors
/// If a hub that serves clients has no room for a migration.
pub fn next_command(
    state: &ControlState,
    to: u32,
    migrations: Vec<(String, Vec<u8>)>,
) -> Result<Option<ControlCommand>, ControlError> {
    let level = state.settings.feature_level;
    if level >= to {
        return Ok(None);
    }
    if let Some(member) = state.nodes.values().find(|member| member.feature_level < LEVEL_MIN) {
        let Member { disk_id, client_address, peer_address, zone, .. } = member.clone();
        return Ok(Some(ControlCommand::AddNode {
            disk_id,
            client_address,
            peer_address,
            zone,
            feature_level: LEVEL_MIN,
        }));
    }
    if level < LARGE_SETTINGS_LEVEL && migrations.iter().any(|(_, value)| value.len() > HUB_SETTING_BYTES_MAX)
    {
        return Ok(Some(ControlCommand::RaiseFeatureLevel { to: LARGE_SETTINGS_LEVEL }));
    }
    for (name, value) in migrations {
        if state.has_room_for(&name, &value) {
            return Ok(Some(state.to_put(&name, value)));
        }
        if level >= LEVEL_MIN {
            return Err(ControlError::Refused(format!(
                "the hub setting {name:?} is too large for its migration to feature level {to}: remove unused entries or apps"
            )));
        }
        if let Some(command) = to_list_as_unmigrated(state, &name) {
            return Ok(Some(command));
        }
    }
    if lenient_routing(state).is_some_and(|routing| !state.has_room_for(ROUTING_SETTING, &routing)) {
        let listed = to_list_as_unmigrated(state, ROUTING_SETTING);
        return Ok(listed.or(Some(ControlCommand::RaiseWithoutRouting { to })));
    }
    Ok(Some(ControlCommand::RaiseFeatureLevel { to }))
}

/// The settings that had no room for their migration, and that nobody has changed since.
pub fn unmigrated(state: &ControlState) -> impl Iterator<Item = &str> {
    state.words(UNMIGRATED_SETTING).filter_map(|word| {
        let (name, version) = word.rsplit_once(':')?;
        (version.parse() == Ok(state.hub_version(name))).then_some(name)
    })
}

/// `None` if the setting is listed already, or if there is no room for the list either.
fn to_list_as_unmigrated(state: &ControlState, name: &str) -> Option<ControlCommand> {
    if unmigrated(state).any(|listed| listed == name) {
        return None;
    }
    let words = unmigrated(state).chain([name]).map(|name| format!("{name}:{}", state.hub_version(name)));
    let list = words.collect::<Vec<_>>().join(" ");
    state.has_room_for(UNMIGRATED_SETTING, list.as_bytes()).then(|| state.to_put(UNMIGRATED_SETTING, list))
}

#[cfg(test)]
mod tests {
    use fleetline_state::StateBatch;
    use serde_json::json;

    use super::*;
    use crate::after_restore::replace_setting;
    use crate::command::tests::{add, bootstrap};
    use crate::{ControlReply, LARGE_SETTING_BYTES_MAX};

    /// Two members that have registered with this level.
    fn hub(level: u32) -> ControlState {
        let mut state = ControlState::default();
        for command in [bootstrap(1, 3), add("a"), add("b")] {
            state.apply(&command, &mut StateBatch::default());
        }
        state.settings.feature_level = level;
        state.nodes.values_mut().for_each(|member| member.feature_level = level);
        state
    }

    /// Applies the commands of a rise whose migration gives the setting `name` this value. None of them may be refused.
    fn raise(state: &mut ControlState, to: u32, (name, value): (&str, &[u8])) -> Result<(), ControlError> {
        for _ in 0..10 {
            let pending = (state.hub_value(name) != value).then(|| (name.to_owned(), value.to_vec()));
            let Some(command) = next_command(state, to, Vec::from_iter(pending))? else { return Ok(()) };
            let reply = state.apply(&command, &mut StateBatch::default());
            assert!(!matches!(reply, ControlReply::Refused(_)), "{command:?}: {reply:?}");
        }
        panic!("the rise doesn't end");
    }

    #[test]
    fn an_old_hub_migrates_and_rises_without_its_absent_members() {
        for level in 1..LEVEL_MIN {
            let mut state = hub(level);
            state.nodes.values_mut().next().unwrap().feature_level = 6;
            let mut expected = state.nodes.clone();
            expected.values_mut().last().unwrap().feature_level = LEVEL_MIN;
            raise(&mut state, LEVEL_MIN, ("policies", b"new")).unwrap();
            assert_eq!((state.settings.feature_level, &state.nodes), (LEVEL_MIN, &expected));
            assert_eq!((state.hub_value("policies"), unmigrated(&state).count()), ("new".into(), 0));
        }
    }

    #[test]
    fn a_migration_may_outgrow_the_limit_of_level_1() {
        let (mut state, value) = (hub(1), vec![7; HUB_SETTING_BYTES_MAX + 1]);
        raise(&mut state, LEVEL_MIN, ("app", &value)).unwrap();
        assert_eq!((state.settings.feature_level, state.hub_value("app")), (LEVEL_MIN, value.into()));
    }

    #[test]
    fn a_migration_without_room_is_listed_below_the_floor_and_refused_above_it() {
        let (mut state, value) = (hub(3), vec![7; LARGE_SETTING_BYTES_MAX + 1]);
        raise(&mut state, LEVEL_MIN, ("app", &value)).unwrap();
        assert_eq!(
            (state.settings.feature_level, Vec::from_iter(unmigrated(&state))),
            (LEVEL_MIN, vec!["app"])
        );
        assert_eq!(state.hub_value(UNMIGRATED_SETTING), "app:0");

        state.nodes.values_mut().for_each(|member| member.feature_level = 6);
        assert!(raise(&mut state, 6, ("app", &value)).is_err());
        assert_eq!(state.settings.feature_level, LEVEL_MIN);
    }

    /// The options exceed the limit of one setting, or the limit of all settings together.
    #[test]
    fn routing_without_room_for_its_options_is_listed_until_it_changes() {
        for (url_bytes, other_settings) in [(LARGE_SETTING_BYTES_MAX - 40, 0), (HUB_SETTING_BYTES_MAX, 16)] {
            let mut state = hub(3);
            let routing = json!({ "endpoints": { "db": { "url": "x".repeat(url_bytes) } } }).to_string();
            replace_setting(&mut state, ROUTING_SETTING, routing.clone().into());
            for number in 0..other_settings {
                replace_setting(&mut state, &format!("app{number}"), vec![7; LARGE_SETTING_BYTES_MAX].into());
            }
            raise(&mut state, LEVEL_MIN, ("policies", b"")).unwrap();
            assert_eq!(state.settings.feature_level, LEVEL_MIN);
            assert!(state.hub_value(ROUTING_SETTING) == routing && unmigrated(&state).eq([ROUTING_SETTING]));
            replace_setting(&mut state, ROUTING_SETTING, "{}".into());
            assert_eq!(unmigrated(&state).count(), 0);
        }
    }

    #[test]
    fn a_member_of_the_previous_release_is_never_announced_with_a_later_level() {
        let mut state = hub(LEVEL_MIN);
        let command = next_command(&state, 6, Vec::new()).unwrap().unwrap();
        assert!(matches!(state.apply(&command, &mut StateBatch::default()), ControlReply::Refused(_)));
        assert_eq!(next_command(&state, LEVEL_MIN, vec![("a".to_owned(), vec![1])]), Ok(None));
    }
}
