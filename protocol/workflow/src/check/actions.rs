//! Checks the fields and the position of each action. A value that is known at deployment is validated by the same
//! code that uses it in a run.

use fleetline_expression::Value;

use super::{Subject, check_name, fields};
use crate::catalog::{ACTIONS, StepType, is_computed};
use crate::limits::duration;
use crate::plan::action::{Action, Change, Kind};
use crate::plan::diagnostics::Notes;
use crate::plan::external_calls::Outside;
use crate::retry::RetryPolicy;
use crate::run::{foreach_width, response, until_work, wait_due_ms};

pub(super) fn check(subject: &Subject<'_>, notes: &mut Notes) {
    for (position, action) in subject.plan.actions.iter().enumerate() {
        check_name(&action.name, &action.place, notes);
        let Some(step_type) = StepType::find(ACTIONS, action.type_name) else { continue };
        fields::check_action(step_type.name, &action.source, &action.place, notes);
        let invalid = step_type.check(&action.source);
        if invalid.is_empty() {
            check_values(subject, action, notes);
        }
        for (field, message) in invalid {
            let place = action.place.field(field);
            if field.ends_with(".method")
                && field.split('.').fold(&action.source, |value, key| &value[key]).as_str().is_some()
            {
                // Calls may use any method, such as MERGE.
                notes.warning(&place, format!("{field} is not a standard HTTP method"));
            } else {
                notes.problem(&place, message);
            }
        }
        if let Some(outside) = action.outside() {
            check_requests(subject, action, outside, notes);
        }
        check_position(subject, position, notes);
    }
}

fn check_position(subject: &Subject<'_>, position: usize, notes: &mut Notes) {
    let plan = &subject.plan;
    let action = &plan.actions[position];
    let is_parallel = |outer: usize| match &plan.actions[outer].kind {
        Kind::Foreach { width } => subject.evaluate(width).and_then(|width| foreach_width(&width)) != Ok(1),
        _ => false,
    };
    match action.kind {
        Kind::Response { .. } | Kind::Terminate if action.enclosing_loop.is_some() => {
            notes.problem(&action.place, format!("a {} can't be inside a loop", action.type_name));
        }
        Kind::Initialize if action.parent.is_some() => {
            notes.problem(&action.place, "variables can only be initialized at the top level");
        }
        Kind::Change(Change::Set) if plan.lineage(position).any(is_parallel) => {
            let message =
                "parallel iterations overwrite this variable; use Compose, or make the loop sequential";
            notes.warning(&action.place, message);
        }
        _ => {}
    }
}

fn check_values(subject: &Subject<'_>, action: &Action, notes: &mut Notes) {
    let Action { source, place, .. } = action;
    let inputs = &source["inputs"];
    let limit = subject.evaluate(&action.limit).unwrap_or_default();
    notes.accept(&place.field("limit.timeout"), duration("limit.timeout", &limit["timeout"]));
    let (field, error) = match &action.kind {
        Kind::If | Kind::Until { .. } if source["expression"].is_null() => {
            ("expression", Some("expression is missing".into()))
        }
        Kind::Until { .. } => ("limit", until_work(&limit).err()),
        Kind::Foreach { width } => {
            ("runtimeConfiguration", foreach_width(&subject.evaluate(width).unwrap_or_default()).err())
        }
        Kind::Wait if !action.is_hidden() => {
            ("inputs", subject.known(inputs).and_then(|inputs| wait_due_ms(&inputs, 0).err()))
        }
        Kind::Response { .. } => {
            let status = subject.known(&inputs["statusCode"]).unwrap_or_default();
            ("inputs.statusCode", response(&Value::object([("statusCode", status)])).err())
        }
        Kind::Switch(_) => ("cases", check_cases(&source["cases"]).err()),
        Kind::Query(_) | Kind::Select(_) | Kind::Table(_) | Kind::Change(_) if is_computed(inputs) => {
            ("inputs", Some("inputs must be an object, not an expression".into()))
        }
        _ => return,
    };
    if let Some(message) = error {
        notes.problem(&place.field(field), message);
    }
}

fn check_cases(cases: &Value) -> Result<(), String> {
    if !cases.is_null() && cases.as_object().is_none() {
        return Err("cases must be an object with an entry for each case".into());
    }
    for (name, case) in cases.entries() {
        case.get("case").ok_or_else(|| format!("cases.{name}.case is missing"))?;
    }
    Ok(())
}

fn check_requests(subject: &Subject<'_>, action: &Action, outside: &Outside, notes: &mut Notes) {
    let inputs = &action.source["inputs"];
    if let Some(policy) = subject.known(outside.retry_policy(inputs)) {
        notes.accept(&action.place.field("inputs.retryPolicy"), RetryPolicy::parse(&policy));
    }
    if outside.each_request(inputs).any(|request| request["body"].get("$multipart").is_some()) {
        let message = "multipart bodies are not supported; send this request from a function";
        notes.problem(&action.place.field("inputs.body"), message);
    }
    let check_url = subject.bindings.check_url.unwrap_or(&|_| Ok(()));
    for fixed in &outside.fixed_urls {
        let start = subject.evaluate(&fixed.start).unwrap_or_default();
        let url = fixed.with_host(&start);
        if url == Some("") {
            // Templates leave the URLs of optional calls blank.
            notes.warning(
                &action.place.field("inputs.uri"),
                "the URL is empty, so this action fails if it runs",
            );
        } else if let Some(Err(mut message)) = url.map(check_url) {
            if subject.plan.reads_secrets(&fixed.start) {
                message = "the URL from a setting or secure parameter is invalid, or is not allowed".into();
            }
            notes.problem(&action.place.field("inputs.uri"), message);
        } else if url.is_some_and(|url| !has_http_scheme(url)) {
            // A placeholder is enough for a run on mocks.
            let message = "the URL doesn't start with http:// or https://, so it can't be deployed";
            notes.warning(&action.place.field("inputs.uri"), message);
        }
    }
}

fn has_http_scheme(url: &str) -> bool {
    let (scheme, _) = url.trim_start().split_once(':').unwrap_or_default();
    ["http", "https"].iter().any(|known| known.eq_ignore_ascii_case(scheme))
}
