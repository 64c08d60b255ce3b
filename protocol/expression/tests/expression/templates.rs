//! Whole JSON values as templates: keys, conditions, the places of errors, and references.

use fleetline_expression::{Source, Template, document};

use crate::integration::{context, evaluate, json};

#[test]
fn strings_and_keys_are_evaluated_at_any_depth() {
    let template =
        json(r#"{"z": [{"@{appsetting('SITE')}": "@variables('count')"}], "@@id": "@@x", "@odata.type": 1}"#);
    let value = Template::parse(&template).unwrap().evaluate(&mut context()).unwrap();
    assert_eq!(value.to_json(), r#"{"z":[{"north":3}],"@id":"@x","@odata.type":1}"#);
    assert_eq!(
        Template::parse(&json(r#"{"a": ["@@b"]}"#)).unwrap().as_constant(),
        Some(&json(r#"{"a": ["@b"]}"#))
    );
}

#[test]
fn conditions_can_be_objects() {
    let holds = |text| Template::parse_condition(&json(text)).unwrap().evaluate_bool(&mut context());
    assert_eq!(holds(r#"{"and": [{"not": {"equals": ["@parameters('limit')", 1]}}, "@true"]}"#), Ok(true));
    assert_eq!(holds(r#"{"or": [{"equals": [{"not": 1}, {"not": 1}]}, "@div(1, 0)"]}"#), Ok(true));
    assert_eq!(holds(r#"{"not": [{"empty": "@null"}]}"#), Ok(false));
    assert!(holds(r#""@{true}""#).is_err());
    for text in ["{}", r#"{"equals": [1]}"#, r#"{"same": [1, 1]}"#, r#"{"parameters": "secret"}"#] {
        assert!(Template::parse_condition(&json(text)).is_err(), "{text}");
    }
}

#[test]
fn errors_have_their_place() {
    let errors = Template::parse(&json(r#"{"a": [0, "@nope(trim())"], "b": "@{"}"#)).unwrap_err();
    let places: Vec<_> =
        errors.iter().map(|error| format!("{} {}", error.path.join("."), error.column.unwrap())).collect();
    assert_eq!(places, ["a.1 2", "a.1 7", "b 3"]);
    let template = Template::parse(&json(r#"{"a": ["x@{div(1, 0)}"]}"#)).unwrap();
    let error = template.evaluate(&mut context()).unwrap_err();
    assert_eq!(
        (error.path.join("."), error.column, error.expression.as_deref()),
        ("a.0".into(), Some(4), Some("x@{div(1, 0)}"))
    );
}

#[test]
fn a_redacted_error_quotes_no_value() {
    let template = Template::parse(&json(r#"{"@appsetting('SITE')": "@int(appsetting('SITE'))"}"#)).unwrap();
    let error = template.evaluate(&mut context()).unwrap_err();
    assert!(error.message.contains("north") && !format!("{:?}", error.redacted()).contains("north"));
    assert!(!evaluate("@int('a\u{1b}\n')").unwrap_err().message.contains(char::is_control));
}

#[test]
fn references_include_keys_indexes_and_untaken_branches() {
    let template =
        json(r#"{"@{variables('v')}": "@if(true, parameters('p').a['b'][item()].c, body(concat('x')))"}"#);
    let references = Template::parse(&template).unwrap().references();
    let found: Vec<_> =
        references.iter().map(|reference| (reference.source, reference.name.as_deref())).collect();
    assert_eq!(
        found,
        [
            (Source::Variable, Some("v")),
            (Source::Parameter, Some("p")),
            (Source::Item, None),
            (Source::Outputs, None)
        ]
    );
    assert_eq!(references[1].properties, ["a", "b"]);
}

#[test]
fn documents_know_their_lines() {
    let parsed = document::parse("\u{feff}// é\r\n{\"A\":\r\n [1,\r\n 2,],\n\"b\": 1,\n\"b\": 2}").unwrap();
    assert_eq!(parsed.value, json(r#"{"A": [1, 2], "b": 2}"#));
    assert_eq!([["a", "1"], ["a", "7"], ["b", "x"]].map(|path| parsed.lines.line(&path)), [4, 2, 6]);
    assert_eq!(parsed.repeated_keys[0].line, 6);
    assert_eq!(document::parse("{\n\"a\": 1\n\"b\": 2}").unwrap_err().line, 2);
}
