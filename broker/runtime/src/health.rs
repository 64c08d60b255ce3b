//! Health issues of services. A service returns them from [`Service::health_issues`](crate::Service::health_issues), and the
//! node adds them to its own. For work that keeps failing, use [`Outages`], which also writes the log line and the metric.

mod outages;

pub use fleetline_health::{Finding, State};

pub use self::outages::{Attempts, Description, Outages};

/// An issue that degrades the whole hub. `subject` tells issues with the same `id` apart, and `todo` is the remedy.
///
/// End `what` with a colon, a space and the cause. Only the cause may quote an outside service, because `/health` and `/status`
/// need no login, and omit just that part.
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

/// The outages of a node that tells clients to try their logins again. Their subjects are kinds of clients.
pub const fn logins_deferred() -> Outages {
    Outages::new("logins-deferred", |clients, reason| {
        Description::new(
            format!("{clients} are told to try their logins again: {reason}"),
            "resolve the other health issues first; if there are none, add CPU, memory or nodes",
        )
    })
}
