//! The health issues of a node that waits for its hub's feature level, and of settings that the rise couldn't migrate.

use fleetline_types::{LEVEL_MIN, NodeId};

use crate::{Finding, State};

/// The node serves no clients, because its hub is at this feature level.
pub fn level_too_low(node: NodeId, level: u32) -> Finding {
    let what = format!(
        "the hub is at feature level {level}, and this release serves clients only from level {LEVEL_MIN} on"
    );
    let todo = "the level rises by itself once a majority of the nodes runs this release, so restart the other nodes \
                with it. If they run release 0.5.0, `fleetline cluster upgrade finish` is enough";
    Finding { node: Some(node.0), ..Finding::new("feature-level-too-low", State::Unavailable, what, todo) }
}

/// The ID of [`setting_converted`].
pub const SETTING_CONVERTED: &str = "setting-converted";

/// These entries of a setting were stored by an earlier release, and `todo` says what has changed for them.
pub fn setting_converted(subject: &str, entries: &[String], todo: &str) -> Finding {
    let what = format!("the upgrade to release 0.6.0 affects these settings: {}", entries.join(", "));
    let todo = format!("{todo}. After the upgrade is finished, any change of an entry ends its notice");
    Finding { subject: subject.to_owned(), ..Finding::new(SETTING_CONVERTED, State::Notice, what, todo) }
}

/// The hub's settings had no room for the migration of this setting.
pub fn setting_not_migrated(setting: &str) -> Finding {
    let effect = if setting == "routing" {
        "its endpoints didn't get the options that keep what their destinations hold, such as `timeZone`"
    } else {
        "its old entries may have another meaning now"
    };
    let what = format!("the setting {setting} was too large to be migrated during the upgrade, so {effect}");
    let todo = "remove unused entries or apps, and apply the changelog's upgrade steps to this setting by hand. Any change of the \
                setting ends this issue";
    Finding {
        subject: setting.to_owned(),
        ..Finding::new("setting-not-migrated", State::Degraded, what, todo)
    }
}
