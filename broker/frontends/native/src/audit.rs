//! The audit log's entry for each call. Changes of the cluster and of its credentials have an entry. Records and consumer
//! groups have none.

use fleetline_native::Request;
use fleetline_native::model::{ClusterChange, Report};

/// The action and the object of a call, or `None` if it is not audited. The object never contains a secret.
pub(crate) fn entry(request: &Request) -> Option<(&'static str, String)> {
    let node = |node: &fleetline_types::NodeId| format!("node {}", node.0);
    Some(match request {
        Request::Change(change) => match change {
            ClusterChange::Drain { node: id, .. } => ("drain node", node(id)),
            ClusterChange::Undrain(id) => ("undrain node", node(id)),
            ClusterChange::Remove { node: id, .. } => ("remove node", node(id)),
            ClusterChange::Replace { old, new } => {
                ("replace node", format!("{} by {}", node(old), node(new)))
            }
            ClusterChange::TransferLeader { partition, to } => {
                ("transfer leader", format!("partition {} to {}", partition.0, node(to)))
            }
            ClusterChange::Maintenance { node: id, is_on } => {
                (if *is_on { "begin maintenance" } else { "end maintenance" }, node(id))
            }
            ClusterChange::UnpinLeaders => ("change leaders", "Unpin".to_owned()),
            ClusterChange::Retention { .. } => ("change retention", String::new()),
            ClusterChange::MoveRate(_) => ("change move rate", String::new()),
            ClusterChange::FinishUpgrade => ("finish upgrade", String::new()),
            ClusterChange::Resume => ("resume outbound activity", String::new()),
            ClusterChange::Expel(id) => ("expel node", node(id)),
            ClusterChange::RevokeCertificate(serial) => ("revoke certificate", serial.clone()),
            ClusterChange::BackupMade { .. } => ("record backup", String::new()),
            ClusterChange::RevokeToken(id) => ("revoke join token", id.clone()),
            // It changes nothing, and is renewed all the time.
            ClusterChange::Turn { .. } => return None,
            ClusterChange::RenewAuthority(step) => ("renew authority", format!("{step:?}")),
        },
        Request::RecoverPartitions { partitions, .. } if partitions.is_empty() => return None,
        Request::RecoverPartitions { lost, .. } => {
            let lost: Vec<String> = lost.iter().map(node).collect();
            ("recover partitions", format!("without {}", lost.join(", ")))
        }
        Request::ReplicationFactor { set, .. } => ("change replication factor", set.as_ref()?.to_string()),
        Request::CreateJoinToken { .. } => ("make join token", String::new()),
        Request::Join(join) => ("join", join.client_address.clone()),
        Request::Certify(certify) if certify.admin => ("certify administrator", certify.name.clone()),
        Request::Certify(certify) => ("certify client", certify.name.clone()),
        Request::SearchAuditLog(_) => ("read audit log", String::new()),
        Request::AccessSetting { set, .. } => ("change setting", set.as_ref().map(|_| "access".to_owned())?),
        Request::Report(Report::ClusterKey) => ("read cluster key", String::new()),
        // All keys are in it.
        Request::Archive(part) if part.offset == 0 => {
            let partition = part.group.partition();
            ("back up", partition.map_or("control group".to_owned(), |id| format!("partition {}", id.0)))
        }
        Request::Archive(_)
        | Request::Report(_)
        | Request::Metadata
        | Request::Resolve { .. }
        | Request::PartitionInfo(_)
        | Request::Gaps(_)
        | Request::LocalPartitions
        | Request::GroupJoin { .. }
        | Request::GroupHeartbeat { .. }
        | Request::GroupLeave { .. }
        | Request::GroupDescribe { .. }
        | Request::GroupList(_)
        | Request::Claim { .. }
        | Request::Checkpoint { .. }
        | Request::CheckpointRead { .. } => return None,
    })
}

/// What an audited call grants or changes.
pub(crate) fn details(request: &Request) -> Vec<String> {
    match request {
        // This setting has no secrets.
        Request::AccessSetting { set: Some(value), version } => {
            vec![format!("version {}", version.saturating_add(1)), format!("access: {value}")]
        }
        Request::Certify(certify) if !certify.admin => {
            let has_both = certify.read == certify.produce;
            let permissions = [("read", has_both || certify.read), ("produce", has_both || certify.produce)];
            let permissions =
                permissions.iter().filter(|(_, has)| *has).map(|(name, _)| format!("may {name}"));
            let group = (!certify.group.is_empty()).then(|| format!("only in the group {}", certify.group));
            permissions.chain(group).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fleetline_native::model::{CertifyRequest, JoinRequest};
    use fleetline_types::{NodeId, PartitionId};

    use super::*;
    use crate::access::{Access, required};

    /// Every administrative request is audited, except for viewing the cluster. Secrets aren't recorded.
    #[test]
    fn administrators() {
        let join = JoinRequest {
            secret: "secret".into(),
            csr_pem: "secret".into(),
            client_address: "n4:4433".into(),
            peer_address: String::new(),
            zone: String::new(),
            disk_id: "secret".into(),
            feature_level: fleetline_types::FEATURE_LEVEL,
        };
        let certify =
            CertifyRequest { csr_pem: "secret".into(), name: "c".into(), ..CertifyRequest::default() };
        let rows = [
            (
                Request::Change(ClusterChange::Remove { node: NodeId(2), force: true }),
                Some("remove node: node 2"),
            ),
            (Request::Change(ClusterChange::FinishUpgrade), Some("finish upgrade: ")),
            (Request::CreateJoinToken { valid_for: Duration::ZERO, uses: 1 }, Some("make join token: ")),
            (Request::Join(join), Some("join: n4:4433")),
            (Request::Certify(certify), Some("certify client: c")),
            (Request::LocalPartitions, None),
            (Request::GroupList(PartitionId(0)), None),
        ];
        for (request, expected) in rows {
            let found = entry(&request).map(|(action, object)| format!("{action}: {object}"));
            assert_eq!(found.as_deref(), expected, "{request:?}");
            let is_admin = required(&request) == Access::Admin;
            assert!(!is_admin || expected.is_some() || request == Request::LocalPartitions);
        }
    }
}
