//! Public expressions with the results that Azure gives. They are not part of this repository:
//! `FLEETLINE_WORKFLOW_CORPUS` names the directory that has `expressions.json`.

use std::path::Path;

use fleetline_expression::{FixedContext, Template, Value, time};

#[test]
fn required_cases_give_the_results_of_azure() {
    let Some(directory) = std::env::var_os("FLEETLINE_WORKFLOW_CORPUS").filter(|path| !path.is_empty())
    else {
        eprintln!("skipped: FLEETLINE_WORKFLOW_CORPUS does not name the directory of the workflow corpus");
        return;
    };
    let cases =
        Value::from_json(std::fs::read(Path::new(&directory).join("expressions.json")).unwrap()).unwrap();
    let (required, optional): (Vec<_>, Vec<_>) =
        cases.items().iter().partition(|case| case["optional"].is_null());
    let wrong: Vec<String> = required.iter().filter_map(|case| difference(case)).collect();
    let optional_passed = optional.iter().filter(|case| difference(case).is_none()).count();
    println!(
        "required: {} of {}; optional: {optional_passed} of {}",
        required.len() - wrong.len(),
        required.len(),
        optional.len()
    );
    assert!(!required.is_empty());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Compares JSON text, so the types of numbers and the order of keys count.
fn difference(case: &Value) -> Option<String> {
    let now = case["now"].as_str().map_or(0, |now| time::parse_ticks(now).unwrap());
    let found = Template::parse_unchecked(case["expression"].as_str().unwrap())
        .and_then(|template| template.evaluate(&mut FixedContext::default().at_ticks(now)));
    (found.as_ref().ok().map(Value::to_json) != case.get("result").map(Value::to_json))
        .then(|| format!("{case} gave {found:?}"))
}
