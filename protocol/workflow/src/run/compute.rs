//! Computes the results of built-in actions from their evaluated inputs. The checks use some of this for constant
//! inputs.

use fleetline_expression::{Template, Value, time};

use super::scope::{Scope, wrong_type};
use crate::journal::{Ending, Work};
use crate::limits::{FOREACH_WIDTH_MAX, UNTIL_COUNT_MAX, VALUE_BYTES_MAX, duration, measure, number};
use crate::plan::action::Action;
use crate::schema::Schema;
use crate::step::{Failure, Status};

/// Fails the step if a value is too large to store.
pub(super) fn check_size(what: &str, value: &Value) -> Result<usize, Failure> {
    measure(what, value, VALUE_BYTES_MAX).map_err(|message| Failure::new(LIMIT_EXCEEDED, message))
}

/// The code of a step or run that has exceeded a limit.
pub(crate) const LIMIT_EXCEEDED: &str = "LimitExceeded";

/// Stops an action while its outputs grow, before they use much memory.
fn check_growth(bytes: usize) -> Result<(), Failure> {
    if bytes > VALUE_BYTES_MAX {
        return Err(Failure::new(
            LIMIT_EXCEEDED,
            format!("the outputs exceed the limit of {VALUE_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

fn elements(inputs: &Value) -> Result<&[Value], Failure> {
    inputs["from"].as_array().ok_or_else(|| wrong_type("inputs.from", "an array", &inputs["from"]))
}

pub(super) fn parse_json(inputs: &Value, schema: Option<&Schema>) -> Result<Value, Failure> {
    let content = &inputs["content"];
    let parsed = if content.as_str().is_some() || content.get("$content").is_some() {
        Value::from_json(content.to_text().trim_start_matches('\u{feff}'))
            .map_err(|error| Failure::new("InvalidJSON", format!("inputs.content: {error}")))?
    } else {
        content.clone()
    };
    let validated = match schema {
        Some(schema) => schema.validate(&parsed),
        None if inputs["schema"].is_null() => Ok(()),
        None => Schema::compile(&inputs["schema"]).and_then(|schema| schema.validate(&parsed)),
    };
    validated.map(|()| parsed).map_err(|message| Failure::new("ValidationFailed", message))
}

pub(super) fn query(scope: &mut Scope<'_>, inputs: &Value, condition: &Template) -> Result<Value, Failure> {
    let mut kept = Vec::new();
    for element in elements(inputs)? {
        scope.item = Some(element.clone());
        if scope.test("inputs.where", condition)? {
            kept.push(element.clone());
        }
    }
    Ok(Value::from(kept))
}

pub(super) fn select(
    scope: &mut Scope<'_>,
    inputs: &Value,
    field: &str,
    each: &Template,
) -> Result<Value, Failure> {
    let mut bytes = 0;
    let values = elements(inputs)?.iter().map(|element| {
        scope.item = Some(element.clone());
        let value = scope.evaluate(field, each)?;
        bytes += check_size("the outputs", &value)?;
        check_growth(bytes).map(|()| value)
    });
    values.collect()
}

pub(super) fn join(inputs: &Value) -> Result<Value, Failure> {
    let texts: Vec<_> = elements(inputs)?.iter().map(Value::to_text).collect();
    let separator = inputs["joinWith"].to_text();
    check_growth(separator.len().saturating_mul(texts.len().saturating_sub(1)))?;
    Ok(Value::from(texts.join(&*separator)))
}

pub(super) fn table(
    scope: &mut Scope<'_>,
    inputs: &Value,
    cells: Option<&Template>,
) -> Result<Value, Failure> {
    let (headers, rows): (Vec<Value>, Value) = match cells {
        Some(cells) => {
            let headers = inputs["columns"].items().iter().map(|column| column["header"].clone());
            (headers.collect(), select(scope, inputs, "inputs.columns", cells)?)
        }
        None => {
            let elements = elements(inputs)?;
            if let Some(other) = elements.iter().find(|element| element.as_object().is_none()) {
                return Err(wrong_type("without columns, each element of inputs.from", "an object", other));
            }
            let keys: Vec<&str> = inputs["from"][0].entries().map(|(key, _)| key.as_str()).collect();
            check_growth(keys.len().saturating_mul(elements.len()))?;
            let rows = elements
                .iter()
                .map(|element| keys.iter().map(|key| element[*key].clone()).collect::<Value>());
            (keys.iter().map(|key| Value::from(*key)).collect(), rows.collect())
        }
    };
    match inputs["format"].to_text().to_ascii_uppercase().as_str() {
        "CSV" => csv_table(&headers, rows.items()).map_err(|error| Failure::bad_inputs(error.to_string())),
        "HTML" => Ok(html_table(&headers, rows.items())),
        _ => Err(Failure::bad_inputs("inputs.format must be CSV or HTML")),
    }
}

fn csv_table(headers: &[Value], rows: &[Value]) -> csv::Result<Value> {
    let mut writer = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).from_writer(Vec::new());
    for row in std::iter::once(headers).chain(rows.iter().map(Value::items)).filter(|row| !row.is_empty()) {
        writer.write_record(row.iter().map(|cell| cell.to_text().into_owned()))?;
    }
    writer.flush()?;
    Ok(Value::from(&*String::from_utf8_lossy(writer.get_ref())))
}

fn html_table(headers: &[Value], rows: &[Value]) -> Value {
    let row = |tag: &str, cells: &[Value]| {
        let cells = cells.iter().map(|cell| {
            let text = cell.to_text().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            ["<", tag, ">", &text.replace('"', "&quot;"), "</", tag, ">"].concat()
        });
        format!("<tr>{}</tr>", cells.collect::<String>())
    };
    let body: String = rows.iter().map(|cells| row("td", cells.items())).collect();
    Value::from(format!("<table><thead>{}</thead><tbody>{body}</tbody></table>", row("th", headers)))
}

/// An action of the type `Expression`. Except for `CurrentTime`, its `kind` is the name of a function.
pub(super) fn time_expression(scope: &mut Scope<'_>, kind: &str, inputs: &Value) -> Result<Value, Failure> {
    let (function, keys): (&str, &[&str]) = match kind.to_ascii_lowercase().as_str() {
        "currenttime" => ("utcNow", &[]),
        "getfuturetime" | "getpasttime" => (kind, &["interval", "timeUnit"]),
        "addtotime" | "subtractfromtime" => (kind, &["baseTime", "interval", "timeUnit"]),
        "converttimezone" => (kind, &["baseTime", "sourceTimeZone", "destinationTimeZone"]),
        _ => return Err(Failure::bad_inputs(format!("there is no Expression of the kind {kind}"))),
    };
    let argument = |key: &&str| match inputs[*key].to_integer() {
        Some(count) if *key == "interval" => Value::Int(count),
        _ => inputs[*key].clone(),
    };
    let format = inputs.get("formatString").filter(|format| !format.to_text().is_empty());
    let arguments: Vec<Value> = keys.iter().map(argument).chain(format.cloned()).collect();
    fleetline_expression::call(function, &arguments, scope)
        .map_err(|error| Failure::bad_inputs(error.message))
}

/// When a `Wait` ends.
pub(crate) fn wait_due_ms(inputs: &Value, now_ms: i64) -> Result<i64, String> {
    let due_ms = match (&inputs["interval"], &inputs["until"]) {
        (interval @ Value::Object(_), Value::Null) => {
            let count =
                interval["count"].to_integer().ok_or("inputs.interval.count must be a whole number")?;
            time::add_ms(now_ms, count, &interval["unit"].to_text())
        }
        (Value::Null, until @ Value::Object(_)) => time::parse_ms(&until["timestamp"].to_text()),
        _ => return Err("a Wait needs either inputs.interval or inputs.until".into()),
    };
    due_ms.map_err(|error| error.message)
}

pub(crate) fn foreach_width(repetitions: &Value) -> Result<u32, String> {
    number("concurrency.repetitions", repetitions, 1..=FOREACH_WIDTH_MAX, 20)
}

pub(crate) fn until_work(limit: &Value) -> Result<Work, String> {
    Ok(Work::Until {
        count: number("limit.count", &limit["count"], 1..=UNTIL_COUNT_MAX, 60)?,
        timeout_ms: duration("limit.timeout", &limit["timeout"])?.unwrap_or(3_600_000),
    })
}

/// The outputs of a `Response`.
pub(crate) fn response(inputs: &Value) -> Result<Value, String> {
    let status = number("inputs.statusCode", &inputs["statusCode"], 200..=599, 200)?;
    if (300..400).contains(&status) {
        return Err("a Response can't have a 3xx status".into());
    }
    let mut outputs = Value::object([("statusCode", Value::from(status))]);
    for key in ["headers", "body"] {
        if !inputs[key].is_null() {
            outputs.insert(key, &inputs[key]);
        }
    }
    Ok(outputs)
}

/// How a `Terminate` ends its run. With `is_hidden`, the error has only what the definition spells out.
pub(crate) fn termination(action: &Action, inputs: &Value, is_hidden: bool) -> Result<Ending, Failure> {
    let status = Status::among(&[Status::Succeeded, Status::Failed, Status::Cancelled], &inputs["runStatus"])
        .ok_or_else(|| Failure::bad_inputs("inputs.runStatus must be Succeeded, Failed or Cancelled"))?;
    let Action { name, source, .. } = action;
    let is_written = |key: &str| {
        source["runtimeConfiguration"]["secureData"].is_null()
            && source["inputs"]["runError"][key] == inputs["runError"][key]
    };
    let given = |key: &str| {
        let text = inputs["runError"].get(key).filter(|_| !is_hidden || is_written(key));
        text.map(|text| text.to_text().into_owned())
    };
    let error = (status == Status::Failed).then(|| {
        let code = given("code").unwrap_or_else(|| "Terminated".into());
        Failure::new(code, given("message").unwrap_or_else(|| format!("{name} ended the run")))
    });
    Ok(Ending { error, ..Ending::new(status) })
}

/// How an entry of `staticResults` ends its step.
pub(super) fn static_result(result: &Value) -> Ending {
    let outputs = result["outputs"].clone();
    let Some(status) = Status::among(&[Status::Failed, Status::TimedOut], &result["status"]) else {
        return Ending::success(outputs);
    };
    let error = Failure::new(result["error"]["code"].to_text(), result["error"]["message"].to_text());
    Ending { status, outputs, ..Ending::failure(error) }
}
