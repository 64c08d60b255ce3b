//! Remembers which functions fail or can't read, and which bindings can't use their services, for `fleetline cluster health`.

use std::fmt::{self, Display};
use std::time::Duration;

use fleetline_runtime::health::{self, Attempts, Description, Finding};
use fleetline_runtime::lag::LagWatch;

/// The names of an app, a function and a binding.
type Place<'a> = [&'a str; 3];

/// The names of an app and a function.
struct Subject<'a>(&'a str, &'a str);

impl Display for Subject<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.0, self.1)
    }
}

/// The outages of the hosted apps.
pub(crate) struct Outages {
    bindings: health::Outages,
    functions: health::Outages,
    waits: health::Outages,
    /// By `app/function`, with the parts of the trigger.
    triggers: health::Outages,
    /// By `app/function`.
    pub(crate) lag: LagWatch,
}

impl Default for Outages {
    fn default() -> Outages {
        Outages {
            bindings: health::Outages::new("binding-failing", |subject, reason| {
                let (function, binding) = subject.rsplit_once('/').unwrap_or_default();
                Description::new(
                    format!("the binding {binding} of the function {function} fails: {reason}"),
                    "repair the service, or the app setting with its connection string",
                )
            }),
            functions: health::Outages::new("function-failing", |function, _| {
                let app = function.split('/').next().unwrap_or_default();
                Description::new(
                    format!("invocations of the function {function} fail"),
                    format!("`fleetline functions logs {app}` says why"),
                )
            }),
            waits: health::Outages::new("function-waiting", |function, reason| {
                let app = function.split('/').next().unwrap_or_default();
                Description::new(
                    format!("the function {function} waits, and its records stay in the stream: {reason}"),
                    format!(
                        "`fleetline functions status {app}` shows the last error; repair the service or connect the device, \
                         and the function continues by itself; if it doesn't, run `fleetline functions restart {app}`"
                    ),
                )
            }),
            triggers: health::Outages::new("function-stalled", |function, reason| {
                Description::new(
                    format!("the function {function} gets no records: {reason}"),
                    "remove the cause, or disable the function",
                )
            }),
            lag: LagWatch::default(),
        }
    }
}

impl Outages {
    /// Records a failure of a binding, and returns whether it begins an outage. A retry would end after `next_result`.
    pub(crate) fn failed(
        &self,
        [app, function, binding]: Place<'_>,
        reason: &str,
        next_result: Duration,
    ) -> bool {
        self.bindings.failed_until(format_args!("{app}/{function}/{binding}"), reason, next_result)
    }

    pub(crate) fn answered(&self, [app, function, binding]: Place<'_>) {
        self.bindings.succeeded(format_args!("{app}/{function}/{binding}"));
    }

    /// Records the outcome of an invocation. The error stays out of the issue, because it can quote a message.
    pub(crate) fn invoked(&self, app: &str, function: &str, has_succeeded: bool) {
        if has_succeeded {
            self.functions.succeeded(format_args!("{app}/{function}"));
        } else {
            self.functions.failed(format_args!("{app}/{function}"), "");
        }
    }

    /// Tracks the attempts of one invocation. It is reported while it keeps failing, even if other invocations succeed.
    pub(crate) fn retries<'a>(
        &'a self,
        app: &'a str,
        function: &'a str,
    ) -> Attempts<'a, impl Display + Send + Sync> {
        self.functions.attempts(Subject(app, function))
    }

    /// Tracks one partition's wait for the end of an outage.
    pub(crate) fn waits<'a>(
        &'a self,
        app: &'a str,
        function: &'a str,
    ) -> Attempts<'a, impl Display + Send + Sync> {
        self.waits.attempts(Subject(app, function))
    }

    /// Records that a part of a stream trigger can't continue, and returns whether that begins an outage.
    pub(crate) fn stalled(&self, app: &str, function: &str, part: impl Display, reason: &str) -> bool {
        self.triggers.part_failed(format_args!("{app}/{function}"), part, reason)
    }

    pub(crate) fn resumed(&self, app: &str, function: &str, part: impl Display) {
        self.triggers.part_succeeded(format_args!("{app}/{function}"), part);
    }

    /// Ends the outages that a new revision of the app may have cured.
    pub(crate) fn forget_app(&self, app: &str) {
        for outages in [&self.bindings, &self.functions, &self.triggers] {
            outages.forget(|subject| subject.split('/').next() == Some(app));
        }
    }

    pub(crate) fn issues(&self) -> Vec<Finding> {
        let mut issues = self.bindings.issues();
        let mut functions = self.functions.issues();
        // A failing binding is the cause, and says more.
        functions.retain(|function| {
            let of_function = format!("{}/", function.subject);
            !issues.iter().any(|binding| binding.subject.starts_with(&of_function))
        });
        issues.append(&mut functions);
        issues.extend(self.waits.issues());
        issues.extend(self.triggers.issues());
        issues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failing_function_is_reported_unless_its_binding_is() {
        let outages = Outages::default();
        let reported =
            || outages.issues().into_iter().map(|found| (found.id, found.subject)).collect::<Vec<_>>();
        outages.invoked("app", "f", false);
        outages.failed(["app", "f", "out"], "refused", Duration::ZERO);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(reported(), [("binding-failing".to_owned(), "app/f/out".to_owned())]);
        outages.answered(["app", "f", "out"]);
        assert_eq!(reported(), [("function-failing".to_owned(), "app/f".to_owned())]);
        outages.invoked("app", "f", true);
        assert!(reported().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn other_successes_do_not_hide_an_invocation_that_keeps_failing() {
        let outages = Outages::default();
        let mut retries = outages.retries("app", "f");
        for _ in 0..3 {
            retries.failed("");
            outages.invoked("app", "f", true);
            tokio::time::advance(Duration::from_secs(60)).await;
        }
        assert!(
            matches!(&outages.issues()[..], [issue] if issue.id == "function-failing" && issue.subject == "app/f")
        );
        drop(retries);
        assert!(outages.issues().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_trigger_is_reported_until_all_parts_resume() {
        let outages = Outages::default();
        let reported = || outages.issues().into_iter().map(|found| found.id).collect::<Vec<_>>();
        assert!(outages.stalled("app", "f", 0, "refused") && outages.stalled("app", "f", 1, "refused"));
        tokio::time::advance(Duration::from_secs(10)).await;
        for partition in [0, 1] {
            assert_eq!(reported(), ["function-stalled"]);
            outages.resumed("app", "f", partition);
        }
        assert!(reported().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_binding_is_forgotten_within_a_minute_but_a_slow_retry_is_awaited() {
        let outages = Outages::default();
        outages.failed(["app", "f", "out"], "refused", Duration::from_secs(5));
        outages.failed(["app", "f", "queue"], "timed out", Duration::from_secs(120));
        tokio::time::advance(Duration::from_secs(50)).await;
        assert!(matches!(&outages.issues()[..], [issue] if issue.subject == "app/f/queue"));
        tokio::time::advance(Duration::from_secs(70)).await;
        assert_eq!(outages.issues().len(), 1);
    }
}
