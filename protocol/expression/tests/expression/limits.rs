//! Short expressions that would need unlimited time, memory or stack fail with the name of the limit.

use fleetline_expression::{Budget, DEPTH_MAX, FixedContext, Template, Value};

use crate::integration::{context, evaluate};

/// Evaluates with a string of 1 MiB as `triggerOutputs()`.
fn error_with_large_input(template: Value) -> String {
    let mut context = FixedContext { trigger_outputs: "a".repeat(1 << 20).into(), ..FixedContext::default() };
    Template::parse(&template).unwrap().evaluate(&mut context).map(|value| value.size()).unwrap_err().message
}

#[test]
fn large_results_fail_before_they_are_built() {
    for text in [
        "@replace(take(triggerOutputs(), 50000), 'a', triggerOutputs())".to_owned(),
        "@join(range(0, 50000), triggerOutputs())".to_owned(),
        "@chunk(triggerOutputs(), 1)".to_owned(),
        format!("@concat({}'')", "triggerOutputs(), ".repeat(1000)),
        "@{triggerOutputs()}".repeat(1000),
    ] {
        assert!(error_with_large_input(text.as_str().into()).contains("16 MiB"), "{text:.60}");
    }
    assert!(evaluate("@range(0, 100001)").unwrap_err().message.contains("at most 100000"));
}

#[test]
fn shared_values_count_each_time() {
    assert!(
        error_with_large_input(vec![Value::from("@triggerOutputs()"); 17].into()).contains("larger than")
    );
    let doubled = (0..60).fold(Value::Null, |value, _| vec![value.clone(), value].into());
    assert!(doubled.check_size(1000).is_err());
}

#[test]
fn reading_counts_as_operations() {
    let template = vec![Value::from("@equals(triggerOutputs(), '')"); 100];
    assert!(error_with_large_input(template.into()).contains("1000000 operations"));
}

#[test]
fn evaluations_can_share_a_budget() {
    let (template, mut budget) = (Template::parse_str("@add(1, 2)").unwrap(), Budget::default());
    budget.spend(999_999).unwrap();
    assert!(template.evaluate_within(&mut context(), &mut budget).is_ok());
    assert!(template.evaluate_within(&mut context(), &mut budget).is_err());
}

#[test]
fn nesting_is_limited() {
    let nested = |open: &str, close: &str, depth| format!("{}1{}", open.repeat(depth), close.repeat(depth));
    assert!(evaluate(&format!("@{}", nested("createArray(", ")", DEPTH_MAX))).is_ok());
    for text in [
        nested("string(", ")", DEPTH_MAX + 1),
        nested("null?[", "]", 50_000),
        format!("json('{}')", nested("[", "]", DEPTH_MAX + 1)),
    ] {
        assert!(evaluate(&format!("@{text}")).unwrap_err().message.contains("64 levels"));
    }
    for (open, close) in [("[", "]"), ("{a:", "}")] {
        assert!(evaluate(&format!("@json('{}')", nested(open, close, 20_000))).is_err());
    }
    assert_eq!(evaluate(&format!("@null{}", "?.a".repeat(20_000))), Ok(Value::Null));
}
