//! The roles of users and services, and the policy that each role stands for.

use std::sync::LazyLock;

use crate::policy::{Policy, Right};

/// A role that claims map to. The first three are for users, and each includes the permissions of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Sees devices, twins, telemetry, functions and the cluster; no keys.
    Reader,
    /// Also changes devices, twins and functions; no settings.
    Operator,
    /// Everything.
    Owner,
    /// `IoT Hub Data Reader`.
    DataReader,
    /// `IoT Hub Data Contributor`.
    DataContributor,
    /// `IoT Hub Registry Contributor`.
    RegistryContributor,
    /// `IoT Hub Twin Contributor`.
    TwinContributor,
    /// `Azure Event Hubs Data Receiver`.
    EventsReceiver,
    /// `Azure Event Hubs Data Sender`.
    EventsSender,
    /// `Azure Event Hubs Data Owner`.
    EventsOwner,
    /// A user whose claims map only to policies. The role itself allows nothing but signing in.
    Member,
}

struct Row {
    role: Role,
    name: &'static str,
    rights: &'static [Right],
    /// As in [`Policy::actions`].
    actions: &'static [&'static str],
}

use Right::{DeviceConnect, Manage, RegistryRead, RegistryWrite, ServiceConnect};

/// In the order of [`Role`].
const ROWS: [Row; 11] = [
    Row {
        role: Role::Reader,
        name: "reader",
        rights: &[RegistryRead, ServiceConnect],
        // Not `devices/read`: identities come with their keys.
        actions: &[
            "twins/read",
            "statistics/read",
            "events/read",
            "functions/read",
            "jobs/read",
            "configurations/read",
            "rollouts/read",
            "enrollments/read",
            "routes/read",
            // Not `workflows/content/read`: definitions and runs can hold credentials and signed URLs.
            "workflows/read",
        ],
    },
    Row {
        role: Role::Operator,
        name: "operator",
        rights: &[RegistryRead, RegistryWrite, ServiceConnect, Manage],
        actions: &["!settings/read", "!settings/write"],
    },
    Row {
        role: Role::Owner,
        name: "owner",
        rights: &[RegistryRead, RegistryWrite, ServiceConnect, DeviceConnect, Manage],
        actions: &[],
    },
    Row {
        role: Role::DataReader,
        name: "IoT Hub Data Reader",
        rights: &[RegistryRead, ServiceConnect],
        actions: &[
            "devices/read",
            "twins/read",
            "statistics/read",
            "fileUpload/notifications/action",
            "jobs/read",
            "configurations/read",
            "unsupported",
        ],
    },
    Row {
        role: Role::DataContributor,
        name: "IoT Hub Data Contributor",
        rights: &[RegistryRead, RegistryWrite, ServiceConnect],
        actions: &[
            "devices/read",
            "devices/write",
            "devices/delete",
            "twins/read",
            "twins/write",
            "statistics/read",
            "directMethods/invoke/action",
            "cloudToDeviceMessages/send/action",
            "cloudToDeviceMessages/queue/purge/action",
            "cloudToDeviceMessages/feedback/action",
            "fileUpload/notifications/action",
            "jobs/read",
            "jobs/write",
            "jobs/delete",
            "configurations/read",
            "configurations/write",
            "configurations/delete",
            "configurations/applyToEdgeDevice/action",
            "configurations/testQueries/action",
            "unsupported",
        ],
    },
    Row {
        role: Role::RegistryContributor,
        name: "IoT Hub Registry Contributor",
        rights: &[RegistryRead, RegistryWrite],
        actions: &["devices/read", "devices/write", "devices/delete"],
    },
    Row {
        role: Role::TwinContributor,
        name: "IoT Hub Twin Contributor",
        rights: &[ServiceConnect],
        actions: &["twins/read", "twins/write"],
    },
    Row {
        role: Role::EventsReceiver,
        name: "Azure Event Hubs Data Receiver",
        rights: &[ServiceConnect],
        actions: &["events/read"],
    },
    Row {
        role: Role::EventsSender,
        name: "Azure Event Hubs Data Sender",
        rights: &[ServiceConnect],
        actions: &["events/send/action"],
    },
    Row {
        role: Role::EventsOwner,
        name: "Azure Event Hubs Data Owner",
        rights: &[ServiceConnect],
        actions: &["events/read", "events/send/action"],
    },
    Row { role: Role::Member, name: "member", rights: &[], actions: &[] },
];

/// In the same order.
static POLICIES: LazyLock<Vec<Policy>> = LazyLock::new(|| {
    let policy = |row: &Row| Policy {
        rights: row.rights.to_vec(),
        primary_key: String::new(),
        secondary_key: String::new(),
        devices: Vec::new(),
        streams: Vec::new(),
        actions: row.actions.iter().map(|action| (*action).to_owned()).collect(),
    };
    ROWS.iter().map(policy).collect()
});

impl Role {
    pub(crate) fn named(name: &str) -> Option<Role> {
        ROWS.iter().find(|row| row.name == name).map(|row| row.role)
    }

    /// The user role with this name.
    pub fn of_person(name: &str) -> Option<Role> {
        Role::named(name).filter(|role| role.is_for_people())
    }

    /// The service role with this name.
    pub fn of_service(name: &str) -> Option<Role> {
        Role::named(name).filter(|role| !role.is_for_people())
    }

    fn is_for_people(self) -> bool {
        self <= Role::Owner || self == Role::Member
    }

    /// The name in the setting `oidc`.
    pub fn name(self) -> &'static str {
        ROWS[self as usize].name
    }

    /// The role's permissions. The policy has no keys, so it can't sign tokens.
    pub fn policy(self) -> &'static Policy {
        &POLICIES[self as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table is in order, each name leads back to its role, and no role of a service is a person's.
    #[test]
    fn names() {
        for (at, row) in ROWS.iter().enumerate() {
            assert_eq!(row.role as usize, at);
            assert_eq!(row.role.name(), row.name);
            let found = [Role::of_person(row.name), Role::of_service(row.name)];
            assert_eq!(
                found,
                if at < 3 || at == 10 { [Some(row.role), None] } else { [None, Some(row.role)] }
            );
        }
        assert_eq!((Role::of_person("Owner"), Role::of_service("")), (None, None));
    }

    /// The permissions of each role. The columns are the roles in their order, without `member`, which has no permission.
    #[test]
    fn rights() {
        let rows: [(Right, &str, &str); 26] = [
            (ServiceConnect, "twins/read", "+++++-+---"),
            (ServiceConnect, "twins/write", "-++-+-+---"),
            (RegistryRead, "devices/read", "-+++++----"),
            (RegistryWrite, "devices/write", "-++-++----"),
            (RegistryWrite, "devices/delete", "-++-++----"),
            (RegistryRead, "statistics/read", "+++++-----"),
            (ServiceConnect, "directMethods/invoke/action", "-++-+-----"),
            (ServiceConnect, "cloudToDeviceMessages/send/action", "-++-+-----"),
            (ServiceConnect, "events/read", "+++----+-+"),
            (ServiceConnect, "events/send/action", "-++-----++"),
            (Manage, "functions/write", "-++-------"),
            (ServiceConnect, "jobs/read", "+++++-----"),
            (ServiceConnect, "jobs/write", "-++-+-----"),
            (ServiceConnect, "configurations/write", "-++-+-----"),
            (RegistryWrite, "rollouts/write", "-++-------"),
            (RegistryRead, "enrollments/read", "+++-------"),
            (ServiceConnect, "routes/read", "+++-------"),
            (Manage, "routes/write", "-++-------"),
            (ServiceConnect, "alarms/operate", "-++-------"),
            (Manage, "streams/write", "-++-------"),
            (ServiceConnect, "workflows/read", "+++-------"),
            (ServiceConnect, "workflows/content/read", "-++-------"),
            (Manage, "workflows/operate", "-++-------"),
            (Manage, "workflows/write", "-++-------"),
            (Manage, "settings/read", "--+-------"),
            (Manage, "settings/write", "--+-------"),
        ];
        for (right, action, expected) in rows {
            let may = |row: &Row| row.role.policy().allows(right) && row.role.policy().covers_action(action);
            let found: String = ROWS.iter().map(|row| if may(row) { '+' } else { '-' }).collect();
            assert_eq!(found, format!("{expected}-"), "{right:?} {action}");
        }
    }
}
