//! Refuses a hub with nodes that are too old for this CLI. Such a node would close the connection on a request that it doesn't
//! know, or carry out a change without today's safety checks.

use fleetline_client::model::Release;
use fleetline_types::LEVEL_MIN;

use crate::CliError;

/// Fails if a node of the hub runs a release before 0.5.0, and says how to upgrade it.
pub(crate) fn check(release: &Release) -> Result<(), CliError> {
    // A later node doesn't connect to old nodes. During a full stop, it still lists the levels with which they last ran.
    let may_have_old_peers = ["0.2.0", "0.3.0", "0.5.0"].contains(&release.version.as_str());
    let has_old_node = may_have_old_peers
        && release.level < LEVEL_MIN
        && release.known.iter().any(|(_, known)| *known < LEVEL_MIN);
    // Release 0.1.0 reports neither its version nor any level.
    if !has_old_node && !release.version.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(
        "the hub has nodes of a release before 0.5.0, which this CLI doesn't support\nhint: such a hub can't be upgraded one \
         node at a time. Back it up with the CLI of its own release, stop all nodes, and start all nodes with the new binary"
            .to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use fleetline_client::NodeId;

    use super::*;

    #[test]
    fn only_a_hub_with_an_old_node_is_refused() {
        let table: [(&str, u32, &[u32], bool); 8] = [
            ("", 0, &[], false),
            ("0.3.0", 4, &[4, 4], false),
            ("0.5.0", 4, &[5, 4], false),
            ("0.5.0", 2, &[5, 5], true),
            ("0.6.0", 5, &[6, 5], true),
            // The first node of an upgrade with a full stop.
            ("0.6.0", 4, &[4, 4, 4], true),
            // A node that has just joined hasn't announced its level yet.
            ("0.6.0", 6, &[6, 1], true),
            // A node that can't apply its log knows no members.
            ("0.6.0", 1, &[], true),
        ];
        for (version, level, known, is_supported) in table {
            let known = (1..).map(NodeId).zip(known.iter().copied()).collect();
            let release = Release { version: version.to_owned(), level, known };
            assert_eq!(check(&release).is_ok(), is_supported, "{release:?}");
        }
    }
}
