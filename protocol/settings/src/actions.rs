//! The action names that a policy's `actions` can contain. `broker/access` says which operations need each name.

/// Each action name, with what it allows.
pub const ACTIONS: &[(&str, &str)] = &[
    ("devices/read", "Read device and module identities, with their keys."),
    ("devices/write", "Create and change devices and modules."),
    ("devices/delete", "Delete devices and modules."),
    ("twins/read", "Read and query twins, also in the events that a route copies to a stream."),
    ("twins/write", "Change twins."),
    ("directMethods/invoke/action", "Invoke direct methods."),
    ("cloudToDeviceMessages/send/action", "Send cloud-to-device messages."),
    ("cloudToDeviceMessages/queue/purge/action", "Purge a device's message queue."),
    ("cloudToDeviceMessages/feedback/action", "Receive delivery feedback."),
    ("fileUpload/notifications/action", "Receive file upload notifications."),
    ("fileUpload/files/read", "Download uploaded files."),
    ("fileUpload/files/delete", "Delete uploaded files."),
    ("events/read", "Read telemetry over the Event Hubs endpoint and in the console."),
    ("events/send/action", "Send events over the Event Hubs endpoint."),
    (
        "consumerGroups/write",
        "Reset and delete consumer groups. A Kafka client needs it only for the groups of other policies.",
    ),
    ("statistics/read", "Read statistics and the cluster's status."),
    ("settings/read", "Read hub settings, with their keys, and the audit log."),
    ("settings/write", "Change hub settings."),
    (
        "audit/read",
        "Read the audit log and everyone's permissions, but no key. A policy has this action only if it lists it.",
    ),
    ("functions/read", "List function apps and read their logs."),
    ("functions/write", "Deploy and manage function apps, and read their settings and keys."),
    ("mqtt/read", "List MQTT clients, sessions, retained messages and topic rules."),
    ("mqtt/write", "Change MQTT clients, sessions and topic rules."),
    ("mqtt/publish", "Publish MQTT messages over HTTPS."),
    ("mqtt/listen", "Receive MQTT messages over HTTPS, and see them in route tests and dead letters."),
    ("jobs/read", "See jobs."),
    ("jobs/write", "Create jobs. A job also needs the action for what it does."),
    ("jobs/delete", "Cancel jobs."),
    ("configurations/read", "See configurations and their metrics."),
    ("configurations/write", "Create and change configurations."),
    ("configurations/delete", "Delete configurations."),
    ("configurations/applyToEdgeDevice/action", "Apply a deployment to one IoT Edge device."),
    ("configurations/testQueries/action", "Test the queries of a configuration."),
    ("rollouts/read", "See firmware updates and rollouts."),
    ("rollouts/write", "Add and remove firmware updates, and control rollouts."),
    ("enrollments/read", "See enrollments and registrations. Their keys also need devices/read."),
    ("enrollments/write", "Change enrollments and delete registrations."),
    ("routes/read", "See routes, their counts and the health of their endpoints."),
    ("routes/write", "Replay, pause and resume endpoints, and skip, resend or delete their messages."),
    ("alarms/operate", "Raise, acknowledge and clear alarms."),
    ("streams/write", "Create, change and delete named streams."),
    ("workflows/read", "See workflows, their runs and the status of each step."),
    ("workflows/content/read", "Read workflow definitions, and the inputs and outputs of runs."),
    (
        "workflows/operate",
        "Enable and disable workflows, get their URLs, and start, cancel and resubmit runs.",
    ),
    ("workflows/write", "Deploy and delete workflows, and change their connections and keys."),
];

/// Checks an entry of `actions`. A misspelled exclusion would exclude nothing, so an unknown name is an error.
pub(crate) fn check(entry: &str) -> Result<(), String> {
    let name = entry.strip_prefix('!').unwrap_or(entry);
    let names = || ACTIONS.iter().map(|(name, _)| *name);
    if entry == crate::access_lists::ALL || names().any(|known| known == name) {
        return Ok(());
    }
    Err(match names().find(|known| known.eq_ignore_ascii_case(name)) {
        Some(known) => format!("{entry:?} is not an action: names are case-sensitive, so use {known}"),
        None => format!("{entry:?} is not an action: use one of {}", names().collect::<Vec<_>>().join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_actions_are_refused() {
        for entry in ["*", "twins/read", "!functions/write", "directMethods/invoke/action", "!jobs/write"] {
            assert_eq!(check(entry), Ok(()), "{entry}");
        }
        for entry in ["", "!", "!*", "read", "twins/*", "!function/write", "!!twins/read", "twins/read "] {
            assert!(check(entry).unwrap_err().contains("functions/write"), "{entry}");
        }
        assert!(check("!Settings/Write").unwrap_err().ends_with("use settings/write"));
    }
}
