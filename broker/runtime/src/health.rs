//! Health issues of services. A service returns them from [`Service::health_issues`](crate::Service::health_issues), and the
//! node adds them to its own.

mod outages;

pub use fleetline_health::{Finding, State};
use fleetline_types::NodeId;

pub use self::outages::{FORGOTTEN_AFTER, Outages};

/// An issue that degrades the whole hub. `subject` tells issues with the same `id` apart, and `todo` is the remedy.
pub fn issue(id: &str, subject: &str, what: impl Into<String>, todo: impl Into<String>) -> Finding {
    Finding {
        id: id.to_owned(),
        state: State::Degraded,
        subject: subject.to_owned(),
        node: None,
        what: what.into(),
        todo: todo.into(),
        lasts_s: 0,
    }
}

/// The issues of a node that tells clients to try their logins again. The subjects of `outages` are kinds of clients.
pub fn logins_deferred(outages: &Outages, node: NodeId) -> Vec<Finding> {
    outages.issues(|clients, reason| {
        let what = format!("{clients} are told to try their logins again: {reason}");
        let todo = "resolve the other health issues first; if there are none, add CPU, memory or nodes";
        Finding { node: Some(node.0), ..issue("logins-deferred", clients, what, todo) }
    })
}
