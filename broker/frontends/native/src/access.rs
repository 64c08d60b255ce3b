//! The caller of a connection, and the action of each call of the native protocol.
//!
//! A client certificate is optional in TLS, because a joining node has none yet. The [`Authorizer`] says what a certificate
//! stands for; `broker/node` implements it with `broker/pki`. `broker/access` decides whether that principal may perform a
//! call's action.
//!
//! Invariant: a connection closes as soon as its caller's permissions change, so a revocation takes effect immediately.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use fleetline_access::{Action, Principal, Resource};
use fleetline_hub::devices::hub::LeaseState;
use fleetline_native::model::Report;
use fleetline_native::{HubError, Request};
use fleetline_types::streams::{SERVICE_GROUP_REFUSAL, group_of_start_marker, is_service_group, split_group};
use futures::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

/// A caller's access level. Each level includes the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Access {
    /// No recognized certificate. Only hello and join are allowed.
    Anonymous,
    /// A service: produce, read, consumer groups, metadata, as far as its [`Rights`] go.
    Client,
    /// An operator (or a node): also changes of the cluster, join tokens, status of nodes.
    Admin,
}

impl Access {
    /// As it appears in messages and metric labels.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A service's permissions on the streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    /// Read records, and use consumer groups.
    pub read: bool,
    /// Append records.
    pub produce: bool,
    /// The only consumer group that it may use.
    pub group: Option<String>,
}

impl Rights {
    /// All that a service can have.
    pub fn all() -> Rights {
        Rights { read: true, produce: true, group: None }
    }
}

/// The authenticated caller of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's access level.
    pub access: Access,
    /// The caller's permissions as a service.
    pub rights: Rights,
    /// The caller's name, for logs.
    pub name: String,
}

impl Caller {
    /// A caller with only an access level.
    pub fn new(access: Access) -> Caller {
        Caller { access, rights: Rights::all(), name: access.name().to_owned() }
    }

    /// Why the caller's certificate gives it no access, such as "revoked". `None` if it has access, or has shown no certificate.
    pub(crate) fn refusal(&self) -> Option<&str> {
        (self.access == Access::Anonymous && self.name != self.access.name()).then_some(self.name.as_str())
    }

    /// A refusal with this text, and with the reason why the caller's certificate isn't accepted.
    fn forbid(&self, text: &str) -> HubError {
        HubError::Forbidden(match self.refusal() {
            Some(reason) => format!("{text}; the certificate is not accepted: {reason}"),
            None => text.to_owned(),
        })
    }

    pub(crate) fn principal(&self) -> Principal {
        let Rights { read, produce, group } = &self.rights;
        match self.access {
            Access::Anonymous => Principal::Anonymous,
            Access::Client => {
                Principal::ClusterClient { read: *read, produce: *produce, group: group.clone() }
            }
            Access::Admin => Principal::ClusterAdmin,
        }
    }
}

/// Determines the permissions of a connection's caller.
pub trait Authorizer: Send + Sync + 'static {
    /// The access of a caller whose certificate chain TLS has verified already (end entity first),
    /// or who showed none.
    fn identify(&self, certs: Option<&[CertificateDer<'_>]>) -> Access;

    /// The caller with this chain, at this address. Called when a connection begins, when it has moved, and after each
    /// change of [`Authorizer::changes`].
    fn caller(&self, certs: Option<&[CertificateDer<'_>]>, _address: IpAddr) -> Caller {
        Caller::new(self.identify(certs))
    }

    /// When a client's certificate expires. Its connections are closed then.
    fn expiry(&self, _certificate: &CertificateDer<'_>) -> Option<SystemTime> {
        None
    }

    /// Called when a connection with an accepted certificate begins. The connection holds the result until it ends.
    fn track_connection(&self, _certificate: &CertificateDer<'_>) -> Option<Arc<()>> {
        None
    }

    /// Changes whenever the result of [`Authorizer::caller`] may have changed. `None` if it never changes.
    fn changes(&self) -> Option<watch::Receiver<u64>> {
        None
    }

    /// Whether [`Authorizer::caller`] knows of every completed revocation.
    fn settings_lease(&self) -> LeaseState {
        LeaseState::Held
    }

    /// Waits until [`Authorizer::caller`] knows of every revocation that was completed before this call.
    fn renew_settings_lease(&self) -> BoxFuture<'_, Result<(), HubError>> {
        Box::pin(async { Ok(()) })
    }

    /// Whether this is an operator on one of the hub's machines, who may read reports while the node has no lease.
    fn is_local_operator(&self, _certificate: &CertificateDer<'_>, _address: IpAddr) -> bool {
        false
    }
}

/// The action of a call, and its resource.
pub(crate) fn operation(request: &Request) -> (Action, Resource<'_>) {
    match request {
        Request::Join(_) => (Action::JoinCluster, Resource::Hub),
        Request::Metadata
        | Request::Resolve { .. }
        | Request::PartitionInfo(_)
        | Request::Gaps(_)
        | Request::Report(Report::Streams) => (Action::ReadClusterMetadata, Resource::Hub),
        Request::GroupJoin { group, .. }
        | Request::GroupHeartbeat { group, .. }
        | Request::GroupLeave { group, .. }
        | Request::GroupDescribe { group } => {
            // A certificate for a consumer group covers that group on every stream.
            (Action::UseConsumerGroups, Resource::ConsumerGroup(without_stream(group)))
        }
        Request::Claim { group, .. }
        | Request::Checkpoint { group, .. }
        | Request::CheckpointRead { group, .. } => {
            (Action::UseConsumerGroups, Resource::ConsumerGroup(without_start_marker(group)))
        }
        Request::GroupList(_) => (Action::UseConsumerGroups, Resource::Hub),
        Request::LocalPartitions
        | Request::Change(_)
        | Request::ReplicationFactor { .. }
        | Request::RecoverPartitions { .. }
        | Request::SearchAuditLog(_)
        | Request::AccessSetting { .. }
        | Request::CreateJoinToken { .. }
        | Request::Report(_)
        | Request::Certify(_)
        | Request::Archive(_) => (Action::AdministerCluster, Resource::Hub),
    }
}

/// Refuses a call that would take a partition from a service of the hub, or move its checkpoint. The service would skip messages.
pub(crate) fn check_group(request: &Request) -> Result<(), HubError> {
    match request {
        Request::GroupJoin { group, .. }
        | Request::GroupHeartbeat { group, .. }
        | Request::GroupLeave { group, .. }
        | Request::Claim { group, .. }
        | Request::Checkpoint { group, .. }
            if is_service_group(without_stream(without_start_marker(group))) =>
        {
            Err(HubError::Forbidden(SERVICE_GROUP_REFUSAL.to_owned()))
        }
        _ => Ok(()),
    }
}

fn without_stream(name: &str) -> &str {
    split_group(name).map_or(name, |(_, group)| group)
}

fn without_start_marker(name: &str) -> &str {
    group_of_start_marker(name).unwrap_or(name)
}

/// The least access that a call needs.
pub fn required(request: &Request) -> Access {
    match operation(request).0 {
        Action::JoinCluster => Access::Anonymous,
        Action::AdministerCluster => Access::Admin,
        _ => Access::Client,
    }
}

/// Checks that a caller may make this call.
///
/// # Errors
/// [`HubError::Forbidden`], which names the missing permission.
pub fn check(caller: &Caller, request: &Request) -> Result<(), HubError> {
    check_group(request)?;
    let (action, resource) = operation(request);
    if caller.principal().may(action, resource) { Ok(()) } else { Err(forbidden(caller, request)) }
}

/// Explains why a call was refused.
pub(crate) fn forbidden(caller: &Caller, request: &Request) -> HubError {
    let needs = required(request);
    caller.forbid(&match (&caller.rights.group, operation(request).1) {
        _ if caller.access < needs => {
            format!(
                "{} needs {} access, the caller has {}",
                request.name(),
                needs.name(),
                caller.access.name()
            )
        }
        (Some(own), Resource::ConsumerGroup(asked)) if caller.rights.read => {
            format!("the certificate is for consumer group {own}, not {asked}")
        }
        (Some(own), _) if caller.rights.read => format!("the certificate is for consumer group {own} alone"),
        _ => PRODUCE_ONLY.to_owned(),
    })
}

const PRODUCE_ONLY: &str = "the certificate may only produce";

/// Checks that a caller may read records.
///
/// # Errors
/// [`HubError::Forbidden`], which names the missing permission.
pub fn check_read(caller: &Caller) -> Result<(), HubError> {
    check_stream(caller, Action::ReadStream, PRODUCE_ONLY)
}

/// Checks that a caller may append records.
///
/// # Errors
/// [`HubError::Forbidden`], which names the missing permission.
pub fn check_produce(caller: &Caller) -> Result<(), HubError> {
    check_stream(caller, Action::AppendStream, "the certificate may only read")
}

fn check_stream(caller: &Caller, action: Action, explanation: &str) -> Result<(), HubError> {
    if caller.principal().may(action, Resource::Hub) {
        return Ok(());
    }
    let text =
        if caller.access == Access::Anonymous { "streams need a client certificate" } else { explanation };
    Err(caller.forbid(text))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fleetline_native::model::ClusterChange;
    use fleetline_types::{MemberId, NodeId, Offset, PartitionId};

    use super::*;

    #[test]
    fn a_refusal_says_why_a_certificate_is_not_accepted() {
        let revoked = Caller { name: "revoked".into(), ..Caller::new(Access::Anonymous) };
        for refused in [check_produce(&revoked), check_read(&revoked), check(&revoked, &Request::Metadata)] {
            assert!(refused.unwrap_err().to_string().ends_with("is not accepted: revoked"));
        }
        let refused = check_produce(&Caller::new(Access::Anonymous)).unwrap_err().to_string();
        assert!(refused.ends_with("need a client certificate"), "{refused}");
    }

    /// Every request that changes a group, under each form of the group's name.
    fn changes_of(name: &str) -> Vec<Request> {
        let (partition, member) = (PartitionId(0), MemberId(1));
        let requests = |prefix: &str| {
            let group = || format!("{prefix}{name}");
            [
                Request::GroupJoin {
                    group: group(),
                    member: None,
                    client_name: String::new(),
                    session_timeout: Duration::ZERO,
                },
                Request::GroupHeartbeat { group: group(), member, generation: 1, released: Vec::new() },
                Request::GroupLeave { group: group(), member },
                Request::Claim { partition, group: group(), member, epoch: 1 },
                Request::Checkpoint { partition, group: group(), epoch: 1, next: Offset(1) },
            ]
        };
        ["", "$start/", "$stream/0/4/", "$start/$stream/0/4/"].into_iter().flat_map(requests).collect()
    }

    fn reader_of(group: Option<&str>) -> Caller {
        let rights = Rights { read: true, produce: false, group: group.map(str::to_owned) };
        Caller { rights, ..Caller::new(Access::Client) }
    }

    #[test]
    fn nobody_changes_the_groups_of_the_hub() {
        for name in [
            "$fn-app-f",
            "$fn-app/f/$Default",
            "$bridges",
            "$configurations",
            "$rollouts",
            "$route/db/1",
            "$workflow/plant/alarm",
        ] {
            for request in changes_of(name) {
                assert!(check(&reader_of(None), &request).is_err(), "{request:?}");
                assert!(check(&reader_of(Some(name)), &request).is_err(), "{request:?}");
                assert!(check(&Caller::new(Access::Admin), &request).is_err(), "{request:?}");
            }
            for request in [
                Request::GroupDescribe { group: name.to_owned() },
                Request::CheckpointRead { partition: PartitionId(0), group: name.to_owned() },
            ] {
                assert!(check(&reader_of(None), &request).is_ok(), "{request:?}");
            }
        }
    }

    #[test]
    fn readers_change_the_groups_of_applications() {
        for request in ["$Default", "$mine", "billing", "team/$bridges"].into_iter().flat_map(changes_of) {
            assert!(check(&reader_of(None), &request).is_ok(), "{request:?}");
        }
    }

    /// The order of the kinds is what "may do all that the ones before it may" rests on.
    #[test]
    fn access_is_ordered() {
        assert!(Access::Anonymous < Access::Client && Access::Client < Access::Admin);
        assert_eq!(required(&Request::LocalPartitions), Access::Admin);
        assert_eq!(required(&Request::Metadata), Access::Client);
    }

    /// A service does what its certificate says: read or produce, with one consumer group or any; never changes
    /// of the cluster. An administrator isn't limited.
    #[test]
    fn rights_of_services() {
        let client = |read, produce, group: Option<&str>| {
            let rights = Rights { read, produce, group: group.map(str::to_owned) };
            Caller { rights, ..Caller::new(Access::Client) }
        };
        let reader = client(true, false, Some("g"));
        let producer = client(false, true, None);
        let admin = Caller { access: Access::Admin, ..client(false, false, None) };
        let both = Caller::new(Access::Client);
        let checkpoint =
            |group: &str| Request::CheckpointRead { partition: PartitionId(0), group: group.to_owned() };
        let join = Request::GroupJoin {
            group: "g".to_owned(),
            member: None,
            client_name: String::new(),
            session_timeout: Duration::ZERO,
        };
        let all = [&reader, &producer, &both, &admin];
        let may = |request: &Request| all.map(|caller| check(caller, request).is_ok());
        assert_eq!(may(&Request::Metadata), [true; 4]);
        assert_eq!(may(&Request::Report(Report::Streams)), [true; 4]);
        assert_eq!(may(&Request::Report(Report::ClusterKey)), [false, false, false, true]);
        let describe = |group: &str| Request::GroupDescribe { group: format!("$stream/0/4/{group}") };
        assert_eq!(may(&describe("g")), [true, false, true, true]);
        assert_eq!(may(&describe("other")), [false, false, true, true]);
        let claim = |group: &str| Request::Claim {
            partition: PartitionId(0),
            group: group.to_owned(),
            member: MemberId(1),
            epoch: 1,
        };
        assert_eq!(may(&claim("g")), [true, false, true, true]);
        assert_eq!(may(&claim("$start/g")), [true, false, true, true]);
        assert_eq!(may(&claim("$start/other")), [false, false, true, true]);
        assert_eq!(may(&claim("$route/db/1")), [false; 4]);
        assert_eq!(may(&claim("$workflow/plant/alarm")), [false; 4]);
        assert_eq!(may(&join), [true, false, true, true]);
        assert_eq!(may(&checkpoint("other")), [false, false, true, true]);
        assert_eq!(may(&Request::GroupList(PartitionId(0))), [false, false, true, true]);
        assert_eq!(
            may(&Request::Change(ClusterChange::Drain { node: NodeId(1), fewer_replicas: false })),
            [false, false, false, true]
        );
        assert_eq!(all.map(|caller| check_read(caller).is_ok()), [true, false, true, true]);
        assert_eq!(all.map(|caller| check_produce(caller).is_ok()), [false, true, true, true]);
        let nobody = Caller::new(Access::Anonymous);
        assert!(check_read(&nobody).is_err() && check_produce(&nobody).is_err());
    }
}
