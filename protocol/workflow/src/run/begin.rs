//! Evaluates the inputs of a step, once, and decides what the step does with them.

use fleetline_expression::Value;

use super::compute::{self, LIMIT_EXCEEDED, check_size};
use super::scope::{INVALID_TEMPLATE, Scope, wrong_type};
use crate::hide_errors;
use crate::journal::{Ending, Work};
use crate::limits::{FOREACH_ITEMS_MAX, duration};
use crate::plan::action::{Action, Kind};
use crate::plan::external_calls::{Channel, Outside};
use crate::retry::RetryPolicy;
use crate::step::Failure;

pub(super) enum Beginning {
    /// The step has ended at once.
    Ends(Ending),
    /// The step continues, perhaps with a timeout in milliseconds.
    Works(Work, Option<u64>),
    /// The step succeeds and ends the run.
    Terminates(Ending),
}

/// Returns the inputs to record, and what follows from them.
pub(super) fn begin(scope: &mut Scope<'_>, action: &Action) -> (Value, Beginning) {
    let evaluated = scope.evaluate(action.inputs_field, &action.inputs);
    let inputs = match evaluated.and_then(|inputs| check_size("the inputs", &inputs).map(|_| inputs)) {
        Ok(inputs) => inputs,
        Err(error) => return (Value::Null, Beginning::Ends(Ending::failure(error))),
    };
    match (decide(scope, action, &inputs), &action.kind) {
        // Their outputs are also their inputs, and are stored only once.
        (Ok(beginning), Kind::Compose | Kind::Response { .. }) => (Value::Null, beginning),
        (Ok(beginning), Kind::If | Kind::Switch(_)) => {
            (Value::object([("expressionResult", inputs)]), beginning)
        }
        (Ok(beginning), _) => (inputs, beginning),
        (Err(error), _) => {
            let is_safe = [INVALID_TEMPLATE, LIMIT_EXCEEDED].contains(&error.code.as_str());
            (inputs, Beginning::Ends(Ending::failure(if is_safe { error } else { conceal(action, error) })))
        }
    }
}

/// Keeps only the cause of a hidden step's error, because its message may quote a value.
pub(super) fn conceal(action: &Action, error: Failure) -> Failure {
    if action.is_hidden() { hide_errors::failure(&error) } else { error }
}

fn decide(scope: &mut Scope<'_>, action: &Action, inputs: &Value) -> Result<Beginning, Failure> {
    let state = scope.state;
    let limit = scope.evaluate("limit", &action.limit)?;
    let timeout_ms = duration("limit.timeout", &limit["timeout"]).map_err(Failure::bad_inputs)?;
    let works = |work| Beginning::Works(work, timeout_ms);
    let gives = |outputs| Beginning::Ends(Ending::success(outputs));
    let body = |body: Value| gives(Value::object([("body", body)]));
    Ok(match &action.kind {
        Kind::Compose => gives(inputs.clone()),
        Kind::ParseJson(schema) => body(compute::parse_json(inputs, schema.as_ref())?),
        Kind::Query(condition) => body(compute::query(scope, inputs, condition)?),
        Kind::Select(each) => body(compute::select(scope, inputs, "inputs.select", each)?),
        Kind::Join => body(compute::join(inputs)?),
        Kind::Table(cells) => body(compute::table(scope, inputs, cells.as_ref())?),
        Kind::Time => body(compute::time_expression(scope, &action.source["kind"].to_text(), inputs)?),
        Kind::Static(result) => Beginning::Ends(compute::static_result(result)),
        Kind::Initialize | Kind::Change(_) => {
            state.variables.prepare(&state.plan, &action.kind, inputs).map_err(Failure::bad_inputs)?;
            gives(Value::Null)
        }
        Kind::Response { .. } if state.response.is_some() => {
            return Err(Failure::new("ActionResponseAlreadyDefined", "the run has already sent a response"));
        }
        Kind::Response { .. } => gives(compute::response(inputs).map_err(Failure::bad_inputs)?),
        Kind::Terminate => {
            let is_hidden = action.is_hidden() || action.follows_response;
            Beginning::Terminates(compute::termination(action, inputs, is_hidden)?)
        }
        Kind::Scope => works(Work::Branch(0)),
        Kind::If => {
            let is_true = inputs.as_bool().ok_or_else(|| wrong_type("expression", "a boolean", inputs))?;
            works(Work::Branch(usize::from(!is_true)))
        }
        Kind::Switch(cases) => {
            let cases = scope.evaluate("cases", cases)?;
            works(Work::Branch(cases.items().iter().take_while(|case| !case.equals(inputs)).count()))
        }
        Kind::Foreach { width } => {
            let count = inputs.as_array().ok_or_else(|| wrong_type("foreach", "an array", inputs))?.len();
            if count > FOREACH_ITEMS_MAX {
                return Err(Failure::new(
                    LIMIT_EXCEEDED,
                    format!("foreach has more than {FOREACH_ITEMS_MAX} elements"),
                ));
            }
            let width = scope.evaluate("runtimeConfiguration", width)?;
            works(Work::Foreach { width: compute::foreach_width(&width).map_err(Failure::bad_inputs)? })
        }
        // Its timeout doesn't interrupt an iteration.
        Kind::Until { .. } => {
            Beginning::Works(compute::until_work(&limit).map_err(Failure::bad_inputs)?, None)
        }
        Kind::Wait => works(Work::Sleep {
            due_ms: compute::wait_due_ms(inputs, state.now_ms).map_err(Failure::bad_inputs)?,
        }),
        Kind::Outside(outside) => works(call(scope, outside, inputs).map_err(Failure::bad_inputs)?),
    })
}

fn call(scope: &mut Scope<'_>, outside: &Outside, inputs: &Value) -> Result<Work, String> {
    outside.channel.target(inputs)?;
    RetryPolicy::parse(outside.retry_policy(inputs))?;
    let has_fixed_host = |(index, request): (usize, &Value)| {
        outside.fixed_urls.get(index).is_some_and(|fixed| {
            let start = scope.evaluate("inputs.uri", &fixed.start).unwrap_or_default();
            fixed.with_host(&start).is_some_and(|start| request["uri"].to_text().starts_with(start))
        })
    };
    let computed_host =
        outside.channel == Channel::Http && !outside.each_request(inputs).enumerate().all(has_fixed_host);
    Ok(if outside.is_webhook {
        Work::Webhook { computed_host, callback_url: scope.callback_url() }
    } else {
        Work::Call { computed_host }
    })
}
