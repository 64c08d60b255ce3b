//! The authenticated caller, and the one function that decides what it may do.
//!
//! Authentication ([`crate::login`]) turns a credential into a [`Principal`]. [`authorize`] is pure: it looks only at its
//! arguments. A principal is a snapshot, so a long-lived connection authenticates again when the settings change.
//!
//! Not here: the topic ACLs of standard MQTT clients (`broker/services/topics`), and the tokens of SignalR clients and
//! function keys, which grant no permission on the hub.

use std::collections::BTreeSet;

use crate::action::{Action, Rule};
use crate::error::LoginError;
use crate::oidc::{Identity, Role};
use crate::policy::{Policy, READ_AUDIT_LOG, lists_stream};
use crate::settings::AccessSettings;

/// A caller whose credential has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Principal {
    /// A caller without a credential.
    Anonymous,
    /// The holder of a key of a shared access policy.
    Policy {
        /// The policy's name.
        name: String,
        /// Its permissions. The keys are empty.
        policy: Policy,
    },
    /// A user or a service with a token of the OIDC provider, or a user's console session.
    Oidc {
        /// The name in the token.
        name: String,
        /// The roles. An action needs one role or one policy that allows it.
        roles: Vec<Role>,
        /// The policies that the claims map to.
        policies: Vec<NamedPolicy>,
    },
    /// The device with this ID, or one of its modules.
    Device(String),
    /// The holder of a signed URL for a file of the device with this ID.
    SignedUrl(String),
    /// A service with a client certificate of the cluster.
    ClusterClient {
        /// Whether it may read records and use consumer groups.
        read: bool,
        /// Whether it may append records.
        produce: bool,
        /// The only consumer group that it may use.
        group: Option<String>,
    },
    /// An administrator or a node, with a certificate of the cluster.
    ClusterAdmin,
}

/// A policy of the hub with its name. The keys are empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedPolicy {
    pub(crate) name: String,
    pub(crate) policy: Policy,
}

impl NamedPolicy {
    pub(crate) fn new(name: &str, policy: &Policy) -> NamedPolicy {
        let policy = Policy {
            rights: policy.rights.clone(),
            primary_key: String::new(),
            secondary_key: String::new(),
            devices: policy.devices.clone(),
            actions: policy.actions.clone(),
            streams: policy.streams.clone(),
        };
        NamedPolicy { name: name.to_owned(), policy }
    }

    /// The existing policies with these names, each once and in alphabetical order.
    pub(crate) fn all<'a>(
        settings: &dyn AccessSettings,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Vec<NamedPolicy> {
        let find = |name| Some(NamedPolicy::new(name, settings.policies().get(name)?));
        BTreeSet::from_iter(names).into_iter().filter_map(find).collect()
    }

    pub(crate) fn source(&self) -> Source<'_> {
        Source { kind: Kind::Policy, name: &self.name, policy: &self.policy }
    }
}

impl Principal {
    /// The holder of a key of this policy.
    pub fn of_policy(name: &str, policy: &Policy) -> Principal {
        let NamedPolicy { name, policy } = NamedPolicy::new(name, policy);
        Principal::Policy { name, policy }
    }

    /// Whether [`authorize`] succeeds.
    pub fn may(&self, action: Action, resource: Resource<'_>) -> bool {
        authorize(self, action, resource).is_ok()
    }

    /// Whether the action is allowed for every device that the caller can access in any way. With several policies, that is
    /// more than [`Resource::AnyDevice`] checks.
    pub fn may_for_own_devices(&self, action: Action) -> bool {
        let mut sources = self.sources().filter(|source| !source.policy.rights.is_empty()).peekable();
        self.may(action, Resource::Hub)
            || (sources.peek().is_some() && sources.all(|source| source.allows(action, Resource::AnyDevice)))
    }

    /// The IDs and prefixes of the devices for which an allowed action is allowed. It is empty if the action covers all devices.
    pub fn devices(&self, action: Action) -> Vec<String> {
        if self.may(action, Resource::Hub) {
            return Vec::new();
        }
        let sources = self.sources().filter(|source| source.allows(action, Resource::AnyDevice));
        sources.flat_map(|source| source.policy.devices.iter().cloned()).collect()
    }

    /// Whether one of the caller's policies is restricted to streams.
    pub fn has_streams(&self) -> bool {
        self.sources().any(|source| !source.policy.streams.is_empty())
    }

    /// The policies and roles that give the caller its permissions.
    pub(crate) fn sources(&self) -> impl Iterator<Item = Source<'_>> {
        let (own, roles, policies): (_, &[Role], &[NamedPolicy]) = match self {
            Principal::Policy { name, policy } => {
                (Some(Source { kind: Kind::Policy, name, policy }), &[], &[])
            }
            Principal::Oidc { roles, policies, .. } => (None, roles, policies),
            _ => (None, &[], &[]),
        };
        own.into_iter()
            .chain(roles.iter().map(|role| Source::of_role(*role)))
            .chain(policies.iter().map(|policy| Source { kind: Kind::MappedPolicy, ..policy.source() }))
    }
}

impl From<Identity> for Principal {
    fn from(who: Identity) -> Principal {
        Principal::Oidc { name: who.name, roles: who.roles, policies: who.policies }
    }
}

/// The object of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resource<'a> {
    /// The whole hub, with all devices and all consumer groups.
    Hub,
    /// The device with this ID, and its modules.
    Device(&'a str),
    /// Whichever devices the caller may access. The operation must authorize each device that it touches.
    AnyDevice,
    /// The consumer group with this name.
    ConsumerGroup(&'a str),
    /// The named stream with this name. The device stream is part of [`Resource::Hub`].
    Stream(&'a str),
    /// Whichever streams the caller may access. The operation must authorize each stream that it touches.
    AnyStream,
}

/// Decides whether a principal may perform an action on a resource.
///
/// # Errors
/// [`LoginError::Forbidden`].
pub fn authorize(principal: &Principal, action: Action, resource: Resource<'_>) -> Result<(), LoginError> {
    let is_allowed = match principal {
        Principal::Anonymous => action == Action::JoinCluster,
        Principal::Policy { .. } | Principal::Oidc { .. } => {
            principal.sources().any(|source| source.allows(action, resource))
        }
        Principal::Device(id) => action.is_allowed_for_device() && resource == Resource::Device(id),
        Principal::SignedUrl(id) => action.is_allowed_for_signed_url() && resource == Resource::Device(id),
        Principal::ClusterClient { read, produce, group } => match action {
            Action::JoinCluster | Action::ReadClusterMetadata => true,
            Action::ReadStream => *read,
            Action::AppendStream => *produce,
            Action::UseConsumerGroups => {
                *read && group.as_deref().is_none_or(|own| resource == Resource::ConsumerGroup(own))
            }
            _ => false,
        },
        Principal::ClusterAdmin => matches!(
            action,
            Action::JoinCluster
                | Action::ReadClusterMetadata
                | Action::ReadStream
                | Action::AppendStream
                | Action::UseConsumerGroups
                | Action::AdministerCluster
        ),
    };
    if is_allowed { Ok(()) } else { Err(LoginError::Forbidden) }
}

/// A policy or a role that gives a principal permissions.
#[derive(Clone, Copy, derive_more::Display)]
#[display("{kind} {name}")]
pub(crate) struct Source<'a> {
    kind: Kind,
    name: &'a str,
    pub(crate) policy: &'a Policy,
}

#[derive(Clone, Copy, PartialEq, Eq, derive_more::Display)]
enum Kind {
    #[display("policy")]
    Policy,
    /// A policy that an OIDC claim maps to.
    #[display("policy")]
    MappedPolicy,
    #[display("role")]
    Role,
}

impl Source<'_> {
    pub(crate) fn of_role(role: Role) -> Source<'static> {
        Source { kind: Kind::Role, name: role.name(), policy: role.policy() }
    }

    pub(crate) fn allows(self, action: Action, resource: Resource<'_>) -> bool {
        self.has(action) && self.covers(resource)
    }

    /// Whether it has the permissions and action names for an action.
    pub(crate) fn has(self, action: Action) -> bool {
        match action {
            // A policy that is restricted to streams can't have `manage`. It may manage its streams if it names that action.
            Action::WriteStreams if !self.policy.streams.is_empty() && self.lists("streams/write") => true,
            Action::ReadAuditLog if self.policy.excludes(READ_AUDIT_LOG) => false,
            // A key would outlast the user's access at the OIDC provider.
            Action::AccessPolicies if self.kind == Kind::MappedPolicy => false,
            // Kafka clients log in only with the key of a policy.
            Action::WriteKafkaGroups if self.kind != Kind::Policy => false,
            _ => action.rules().iter().any(|rule| self.satisfies(rule)),
        }
    }

    pub(crate) fn satisfies(self, rule: &Rule) -> bool {
        rule.rights.iter().all(|right| self.policy.allows(*right))
            && rule.names.iter().all(|name| self.policy.covers_action(name))
    }

    fn lists(self, name: &str) -> bool {
        self.policy.actions.iter().any(|listed| listed == name) && self.policy.covers_action(name)
    }

    /// A policy that is restricted to streams covers nothing else.
    pub(crate) fn covers(self, resource: Resource<'_>) -> bool {
        let (policy, streams) = (self.policy, &self.policy.streams);
        match resource {
            Resource::Hub | Resource::ConsumerGroup(_) => policy.devices.is_empty() && streams.is_empty(),
            Resource::Device(id) => streams.is_empty() && policy.covers_device(id),
            Resource::AnyDevice => streams.is_empty(),
            Resource::Stream(name) => {
                policy.devices.is_empty() && (streams.is_empty() || lists_stream(streams, name))
            }
            Resource::AnyStream => policy.devices.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Right, default_policies};
    use crate::settings::TestSettings;

    fn policy(name: &str, change: impl FnOnce(&mut Policy)) -> Principal {
        let mut policy = default_policies(|| "a2V5".to_owned()).remove(name).unwrap();
        change(&mut policy);
        Principal::of_policy(name, &policy)
    }

    fn allowed(principal: &Principal, resource: Resource<'_>) -> String {
        let actions = Action::ALL.iter().filter(|action| principal.may(**action, resource));
        actions.map(|action| format!("{action:?}")).collect::<Vec<_>>().join(" ")
    }

    /// The complete list for each kind of principal, so that a new action can't widen any of them unnoticed.
    #[test]
    fn each_principal_has_exactly_these_actions() {
        let reader = Principal::Oidc { name: "anna".into(), roles: vec![Role::Reader], policies: Vec::new() };
        let rows = [
            (Principal::Anonymous, "JoinCluster"),
            (Principal::Device("d".into()), "ConnectDevice ReadModules WriteModules DeleteModules"),
            (Principal::Device("other".into()), ""),
            (Principal::SignedUrl("d".into()), "WriteFiles ReadFiles"),
            (Principal::SignedUrl("other".into()), ""),
            (policy("device", |_| ()), "SignIn ConnectDevice"),
            (
                policy("registryRead", |_| ()),
                "SignIn ReadDevices ViewDevices ExportDevices ReadModules QueryTwins ReadRegistryStatistics ReadStatus \
                 ReadMqtt ReadJobs ReadConfigurations TestConfigurationQueries ReadRollouts ReadEnrollments \
                 ReadEnrollmentKeys CallUnsupported",
            ),
            (
                policy("service", |_| ()),
                "SignIn ViewDevices ReadTwins QueryTwins WriteTwins InvokeMethods SendToDevices PurgeQueues \
                 ReceiveFeedback ReadFiles DeleteFiles ReceiveFileNotifications ReadEvents ReadRoutedTwins SendEvents \
                 DescribeEventHubs WriteKafkaGroups ReadServiceStatistics ReadStatus PublishMqtt ListenMqtt ReadJobs WriteJobs \
                 CancelJobs ReadConfigurations WriteConfigurations DeleteConfigurations ApplyConfiguration \
                 TestConfigurationQueries ReadRollouts ReadRoutes ReadDeadLetters TestRoutes ReadStreams \
                 OperateAlarms CallUnsupported",
            ),
            (
                reader,
                "SignIn ViewDevices ReadTwins QueryTwins ReadEvents ReadRoutedTwins DescribeEventHubs ReadRegistryStatistics \
                 ReadServiceStatistics ReadStatus ReadFunctions ReadJobs ReadConfigurations ReadRollouts \
                 ReadEnrollments ReadRoutes ReadDeadLetters TestRoutes ReadStreams ReadWorkflows",
            ),
            (
                Principal::ClusterClient { read: false, produce: true, group: None },
                "JoinCluster ReadClusterMetadata AppendStream",
            ),
            (
                Principal::ClusterAdmin,
                "JoinCluster ReadClusterMetadata ReadStream AppendStream UseConsumerGroups AdministerCluster",
            ),
        ];
        for (principal, expected) in rows {
            assert_eq!(allowed(&principal, Resource::Device("d")), expected, "{principal:?}");
        }
    }

    #[test]
    fn only_the_permission_manage_administers_the_hub() {
        let owner = policy("iothubowner", |_| ());
        let back_end = policy("iothubowner", |policy| policy.rights.retain(|right| *right != Right::Manage));
        let may = |principal: &Principal, action| principal.may(action, Resource::Hub);
        let lacking = Action::ALL.iter().filter(|action| may(&owner, **action) && !may(&back_end, **action));
        assert_eq!(
            lacking.map(|action| format!("{action:?}")).collect::<Vec<_>>().join(" "),
            "WriteConsumerGroups ReadSettings WriteSettings AccessPolicies ExportHub ReadAuditLog WriteFunctions \
             WriteRoutes WriteStreams OperateWorkflows WriteWorkflows"
        );
    }

    #[test]
    fn a_mapped_policy_gives_no_access_to_the_keys_of_policies() {
        let settings = TestSettings { policies: default_policies(String::new), ..TestSettings::default() };
        let policies = NamedPolicy::all(&settings, ["iothubowner"]);
        let user =
            |role| Principal::Oidc { name: "anna".into(), roles: vec![role], policies: policies.clone() };
        assert!(user(Role::Member).may(Action::ReadSettings, Resource::Hub));
        let roles = [Role::Member, Role::Operator, Role::Owner];
        assert_eq!(
            roles.map(|role| user(role).may(Action::AccessPolicies, Resource::Hub)),
            [false, false, true]
        );
    }

    #[test]
    fn a_policy_that_lists_actions_has_only_those() {
        let consumer = policy("service", |policy| policy.actions = vec!["events/read".into()]);
        assert_eq!(allowed(&consumer, Resource::Hub), "SignIn ReadEvents DescribeEventHubs ReadStreams");
        let tool = policy("service", |policy| {
            policy.actions = vec!["events/read".into(), "consumerGroups/write".into()];
        });
        assert!(tool.may(Action::WriteKafkaGroups, Resource::Hub));
    }

    #[test]
    fn a_policy_for_some_devices_has_no_access_to_the_whole_hub() {
        let limited = policy("iothubowner", |policy| policy.devices = vec!["plant-*".into()]);
        for resource in
            [Resource::Hub, Resource::Device("other"), Resource::ConsumerGroup("g"), Resource::Stream("s")]
        {
            assert_eq!(allowed(&limited, resource), "", "{resource:?}");
        }
        assert!(limited.may(Action::WriteTwins, Resource::Device("plant-1")));
        assert!(limited.may(Action::SendToDevices, Resource::AnyDevice));
    }

    #[test]
    fn a_policy_for_some_streams_has_no_access_to_anything_else() {
        let limited = policy("service", |policy| policy.streams = vec!["Alarms".into(), "plant-*".into()]);
        for resource in [Resource::Stream("alarms"), Resource::Stream("PLANT-7"), Resource::AnyStream] {
            assert!(limited.may(Action::SendEvents, resource), "{resource:?}");
        }
        let others = [Resource::Stream("alarms2"), Resource::Stream("plant"), Resource::Device("alarms")];
        for resource in others.into_iter().chain([Resource::Hub, Resource::AnyDevice]) {
            assert_eq!(allowed(&limited, resource), "", "{resource:?}");
        }
        assert!(policy("service", |_| ()).may(Action::ReadEvents, Resource::Stream("any")));
    }

    #[test]
    fn an_auditor_reads_the_audit_log_and_nothing_else() {
        let auditor = policy("iothubowner", |policy| policy.actions = vec!["audit/read".into()]);
        assert_eq!(allowed(&auditor, Resource::Hub), "SignIn ConnectDevice ReadAuditLog");
        let excluded = policy("iothubowner", |policy| policy.actions = vec!["!audit/read".into()]);
        assert!(
            excluded.may(Action::ReadSettings, Resource::Hub)
                && !excluded.may(Action::ReadAuditLog, Resource::Hub)
        );
        assert!(
            !Principal::Oidc { name: String::new(), roles: vec![Role::Operator], policies: Vec::new() }
                .may(Action::ReadAuditLog, Resource::Hub)
        );
    }

    /// Each action needs one policy that covers both the action and the device.
    #[test]
    fn the_policies_of_a_user_keep_their_own_limits() {
        let mut settings =
            TestSettings { policies: default_policies(String::new), ..TestSettings::default() };
        let service = settings.policies["service"].clone();
        let limited = |devices: &str, action: &str| Policy {
            devices: vec![devices.to_owned()],
            actions: vec!["twins/read".to_owned(), action.to_owned()],
            ..service.clone()
        };
        settings.policies.insert("north".into(), limited("north-*", "twins/write"));
        settings.policies.insert("south".into(), limited("south-*", "events/read"));
        let user = |names: &[&str]| Principal::Oidc {
            name: "anna".into(),
            roles: vec![Role::Member],
            policies: NamedPolicy::all(&settings, names.iter().copied()),
        };
        let both = user(&["south", "north", "deleted"]);
        let resources = [Resource::Device("north-1"), Resource::Device("south-1"), Resource::Hub];
        assert_eq!(resources.map(|resource| both.may(Action::WriteTwins, resource)), [true, false, false]);
        assert_eq!(both.devices(Action::QueryTwins), ["north-*", "south-*"]);
        assert_eq!(both.devices(Action::ReadEvents), ["south-*"]);
        assert!(both.may_for_own_devices(Action::ReadTwins) && !both.may_for_own_devices(Action::WriteTwins));
        assert!(user(&["north"]).may_for_own_devices(Action::WriteTwins));
        assert!(user(&["north", "service"]).devices(Action::QueryTwins).is_empty());
        assert_eq!(allowed(&user(&["deleted"]), Resource::Hub), "SignIn");
    }

    #[test]
    fn a_rule_needs_all_of_its_names() {
        let writer = policy("iothubowner", |policy| policy.actions = vec!["!devices/delete".into()]);
        assert!(writer.may(Action::WriteDevices, Resource::Hub));
        assert!(!writer.may(Action::ImportDevices, Resource::Hub));
    }

    #[test]
    fn a_certificate_for_one_consumer_group_covers_no_other() {
        let reader = Principal::ClusterClient { read: true, produce: false, group: Some("g".into()) };
        let resources = [Resource::ConsumerGroup("g"), Resource::ConsumerGroup("h"), Resource::Hub];
        assert_eq!(resources.map(|group| reader.may(Action::UseConsumerGroups, group)), [true, false, false]);
    }
}
