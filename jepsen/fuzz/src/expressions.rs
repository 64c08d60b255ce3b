//! The expressions of workflows. The input is evaluated as text, and also selects a function and extreme arguments.

use fleetline_expression::{FixedContext, Template, Value, function_names};
use serde_json::json;

use crate::input::Input;
use crate::{Seen, Target};

pub(crate) const EXPRESSIONS: Target = Target {
    name: "workflow-expression",
    about: "an expression gives the same result twice, and the result survives being stored as JSON",
    run: expressions,
    seeds,
    len_max: 256,
    quick: 10_000,
};

/// Separated by `|`.
const ARGUMENTS: &str = "0|1|-1|2|0.5|2147483648|9223372036854775807|-9223372036854775808|float('1e308')|null|true|\
    decimal('79228162514264337593543950335')|''|'a'|'ßİ€😀'|'N2'|'en-US'|'Month'|'Asia/Tokyo'|'yyyy-MM-dd'|\
    '0001-01-01T00:00:00Z'|'9999-12-31T23:59:59.9999999Z'|'https://a.invalid:1/b?c'|triggerBody()|triggerBody().list";

fn expressions(data: &[u8], seen: &mut Seen) {
    evaluate(&String::from_utf8_lossy(data), seen);
    evaluate(&format!("@{}", call(&mut Input::new(data), 2, seen)), seen);
}

fn call(input: &mut Input<'_>, depth: u32, seen: &mut Seen) -> String {
    let name = input.pick(&Vec::from_iter(function_names()));
    let count = input.pick(&[1, 2, 3, 1, 2, 3, 4, 0]);
    let argument = |_| match input.below(8) {
        0 if depth > 0 => call(input, depth - 1, seen),
        1 => format!("'{}'", input.text(12).replace('\'', "''")),
        _ => input.pick(&Vec::from_iter(ARGUMENTS.split('|'))).to_owned(),
    };
    let arguments: Vec<String> = (0..count).map(argument).collect();
    seen.mark(name, count);
    format!("{name}({})", arguments.join(", "))
}

fn evaluate(text: &str, seen: &mut Seen) {
    let Ok(template) = Template::parse_str(text) else { return seen.mark("invalid", 0) };
    seen.count("references", template.references().len());
    let trigger_outputs = json!({ "body": { "t": 95.5, "list": [1, "é", null, { "a": [] }] } }).into();
    let mut context = FixedContext { trigger_outputs, ..FixedContext::default() };
    let result = template.evaluate(&mut context.clone());
    assert_eq!(template.evaluate(&mut context), result, "{text}");
    match result {
        Ok(value) => {
            seen.count(value.type_name(), value.size());
            assert_eq!(Value::from_json(value.to_json()), Ok(value), "{text}");
        }
        Err(error) => seen.mark(&error.redacted().message, 0),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "@if(greater(triggerBody()?['t'], 90), triggerBody().list[3].a, div(7, 2.0))",
        "a @{substring('it''s é', 1, 5)} @@{b} @{guid()}",
        "@convertFromUtc(addToTime('2026-01-31T08:00Z', 1, 'Month'), 'Asia/Tokyo', 'ddd d MMM HH:mm:ss.fff zzz')",
        "@parseDateTime('31.01.2026 1:02 PM', 'en-US', 'dd.MM.yyyy h:mm tt')",
        "@formatNumber(mul(decimal('1.25'), -1000), '#,##0.0%;(0.00E+0)')",
        "@chunk(sort(union(range(0, 5), json('[1.5, 1e3]'))), 2)",
        "@concat(dataUriToString('data:text/plain;base64,w6k='), decodeUriComponent('%C3%A9'))",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}
