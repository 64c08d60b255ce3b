//! Remembers which functions fail, and which bindings can't use their services, for `fleetline cluster health`.

use std::time::Duration;

use fleetline_runtime::health::{self, Finding, issue};

/// The names of an app, a function and a binding.
type Place<'a> = [&'a str; 3];

/// The outages of the hosted apps.
#[derive(Default)]
pub(crate) struct Outages {
    bindings: health::Outages,
    functions: health::Outages,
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

    pub(crate) fn forget_app(&self, app: &str) {
        for outages in [&self.bindings, &self.functions] {
            outages.forget(|subject| subject.split('/').next() == Some(app));
        }
    }

    pub(crate) fn issues(&self) -> Vec<Finding> {
        let mut issues = self.bindings.issues(|subject, reason| {
            let (function, binding) = subject.rsplit_once('/').unwrap_or_default();
            let what = format!("the binding {binding} of the function {function} fails: {reason}");
            let todo = "repair the service, or the app setting with its connection string";
            issue("binding-failing", subject, what, todo)
        });
        let mut functions = self.functions.issues(|function, _| {
            let app = function.split('/').next().unwrap_or_default();
            let what = format!("invocations of the function {function} fail");
            issue("function-failing", function, what, format!("`fleetline functions logs {app}` says why"))
        });
        // A failing binding is the cause, and says more.
        functions.retain(|function| {
            let of_function = format!("{}/", function.subject);
            !issues.iter().any(|binding| binding.subject.starts_with(&of_function))
        });
        issues.append(&mut functions);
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
