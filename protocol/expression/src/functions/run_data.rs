//! Functions that read the data of a run from the context.

use super::{Arguments, Body, Function, Kind};
use crate::context::Source;
use crate::error::{Result, quoted};
use crate::value::Value;

pub(super) static FUNCTIONS: &[Function] = &[
    reads("trigger", 0, Source::Trigger, whole),
    reads("triggerOutputs", 0, Source::TriggerOutputs, whole),
    reads("triggerBody", 0, Source::TriggerOutputs, body),
    reads("triggerFormDataValue", 1, Source::TriggerOutputs, form_value),
    reads("triggerFormDataMultiValues", 1, Source::TriggerOutputs, form_values),
    reads("actions", 1, Source::Action, whole),
    reads("action", 0, Source::CurrentAction, whole),
    reads("outputs", 1, Source::Outputs, whole),
    reads("actionOutputs", 1, Source::Outputs, whole),
    reads("body", 1, Source::Outputs, body),
    reads("actionBody", 1, Source::Outputs, body),
    reads("formDataValue", 2, Source::Outputs, form_value),
    reads("formDataMultiValues", 2, Source::Outputs, form_values),
    reads("result", 1, Source::Result, whole),
    reads("item", 0, Source::Item, whole),
    reads("items", 1, Source::Items, whole),
    reads("iterationIndexes", 1, Source::IterationIndexes, whole),
    reads("variables", 1, Source::Variable, whole),
    reads("parameters", 1, Source::Parameter, whole),
    reads("appsetting", 1, Source::AppSetting, whole),
    reads("workflow", 0, Source::Workflow, whole),
    reads("listCallbackUrl", 0, Source::CallbackUrl, whole),
];

const fn reads(
    name: &'static str,
    count: usize,
    source: Source,
    select: fn(Value, &mut Arguments<'_>) -> Result<Value>,
) -> Function {
    Function::of_kind(name, count..=count, Kind::Eager(Body::Read(source, select)))
}

fn whole(value: Value, _: &mut Arguments<'_>) -> Result<Value> {
    Ok(value)
}

/// After a `Foreach`, the outputs of an action inside it are an array over the iterations, and so is its body.
fn body(outputs: Value, a: &mut Arguments<'_>) -> Result<Value> {
    let Some(iterations) = outputs.as_array() else {
        a.budget.spend(outputs.as_object().map_or(0, |object| object.len() / 16))?;
        return Ok(outputs["body"].clone());
    };
    a.budget.allocate(size_of_val(iterations))?;
    iterations.iter().map(|outputs| body(outputs.clone(), a)).collect()
}

fn form_values(outputs: Value, a: &mut Arguments<'_>) -> Result<Value> {
    a.budget.read(&outputs)?;
    let key = a.text(a.values.len() - 1)?;
    let fields = outputs["body"]["$formdata"]
        .as_array()
        .ok_or_else(|| a.error("needs a body of type application/x-www-form-urlencoded"))?;
    let wanted = |field: &&Value| field["key"].as_str().is_some_and(|name| name.eq_ignore_ascii_case(key));
    Ok(fields.iter().filter(wanted).map(|field| field["value"].clone()).collect())
}

fn form_value(outputs: Value, a: &mut Arguments<'_>) -> Result<Value> {
    let values = form_values(outputs, a)?;
    if values.items().len() > 1 {
        return Err(a.error(format!("found more than one field {}", quoted(a.text(a.values.len() - 1)?))));
    }
    Ok(values[0].clone())
}
