//! The room for consumer groups in a partition, which holds a limited number of checkpoints and of coordinated groups.
//!
//! From feature level 4 on, applications and the hub's own services each have the whole limit. So abandoned groups of
//! applications can't stop a new route, function or workflow. Neither can their start markers, which are counted apart from both.
//!
//! Called by `apply`, and by the leader through `query`. Not here: deleting groups (`broker/runtime`).

use fleetline_types::Feature;
use fleetline_types::streams::{group_of_start_marker, is_hub_group, split_group};

use crate::error::StreamError;

/// Takes a plain name, or the name at the group's coordinator.
fn is_of_hub(name: &str) -> bool {
    is_hub_group(split_group(name).map_or(name, |(_, group)| group))
}

/// Whether two groups are of the same kind. Each kind has a limit of its own.
pub(crate) fn are_of_one_kind(one: &str, other: &str) -> bool {
    let kind = |name: &str| (is_of_hub(name), group_of_start_marker(name).is_some());
    kind(one) == kind(other)
}

/// Whether two groups count toward the same limit in an entry at this feature level.
pub(crate) fn share_room(level: u32, one: &str, other: &str) -> bool {
    !Feature::SeparateGroupRoom.is_enabled_at(level) || are_of_one_kind(one, other)
}

/// The refusal of a new group in a partition that has `limit` checkpoints. It is final for an application, because only an
/// operator can make room. The hub's services keep trying.
pub fn no_room_for(group: &str, limit: usize) -> StreamError {
    let text = format!(
        "a partition keeps the checkpoints of at most {limit} consumer groups: delete unused groups with `fleetline stream \
         group delete`"
    );
    if is_of_hub(group) { StreamError::Limit(text) } else { StreamError::Invalid(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_markers_take_no_room_from_groups() {
        for group in ["pod-1", "$route/db/1"] {
            assert!(!share_room(Feature::SeparateGroupRoom.level(), "$start/pod-1", group), "{group}");
            assert!(share_room(Feature::SeparateGroupRoom.level() - 1, "$start/pod-1", group), "{group}");
        }
        assert!(share_room(Feature::SeparateGroupRoom.level(), "$start/pod-1", "$start/pod-2"));
    }
}
