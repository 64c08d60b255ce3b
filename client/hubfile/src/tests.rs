//! Tests of reading, locating errors, hiding secrets and writing.

use std::path::Path;

use fleetline_settings::hub_file::{self, Report};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use crate::{Environment, HubFile, describe_change, read_text, summary, to_json, to_yaml};

fn variable(name: &str) -> Option<String> {
    let known = [("TOKEN", "hunter2: #[x\n"), ("COUNT", "4"), ("EMPTY", "")];
    known.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

fn parse(text: &str) -> HubFile {
    HubFile::parse(text, &Environment { directory: Path::new("/nonexistent"), variable: &variable })
}

#[track_caller]
fn sections(text: &str) -> Value {
    let file = parse(text);
    assert_eq!(file.errors(&[]), [], "{text}");
    file.sections.into()
}

#[track_caller]
fn check_errors(text: &str, expected: &[(usize, &str)]) {
    let errors = parse(text).errors(&[]);
    assert_eq!(errors.len(), expected.len(), "{errors:#?}");
    for (error, (line, part)) in errors.iter().zip(expected) {
        assert!(error.line == *line && error.text.contains(part), "expected {line}: {part}, found {error:?}");
        assert!(!error.text.contains("hunter2"), "{error:?}");
    }
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    let yaml = "---\ndevices:\n  a: # comment\n    tags:\n      note: |\n        é😀\n        b\n---\n";
    let json =
        "{\n\t\"devices\":{\n\t\t\"a\":\t{\"tags\":{\"note\":\"\\u00e9\\ud83d\\ude00\\nb\\n\"}}\n\t}\n}";
    for text in [yaml, json] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = |unit: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        for bytes in [text.as_bytes(), windows.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes)]
        {
            assert_eq!(
                sections(&read_text(bytes).unwrap()),
                json!({"devices": {"a": {"tags": {"note": "é😀\nb\n"}}}})
            );
        }
    }
    check_errors("devices:\r\n\r\n  a:\r\n    tag: 1\r\n", &[(4, "do you mean tags?")]);
}

#[test]
fn names_and_strings_keep_their_spelling() {
    for id in ["007", "1e3", "1.10", "0x1F", "no", "true", "89014103211118510720", "2026-01-31"] {
        let found = sections(&format!("devices:\n  {id}:\n    statusReason: {id}"));
        assert_eq!(found["devices"], json!({ id: {"statusReason": id} }));
    }
}

#[test]
fn free_values_have_the_types_of_json() {
    let found =
        sections("devices: {a: {edge: yes, tags: {a: [1, -2.5, True, NO, '3', !!str 4, 1.2.3, nan], b: ~}}}");
    let tags = json!({"a": [1, -2.5, true, "NO", "3", "4", "1.2.3", "nan"], "b": null});
    assert_eq!(found["devices"]["a"], json!({"edge": true, "tags": tags}));
    for ambiguous in ["007", "1.10", "+4930123", ".5", "0x1F", "12e3456", "89014103211118510720"] {
        check_errors(&format!("devices:\n  a:\n    tags:\n      serial: {ambiguous}"), &[(4, "in quotes")]);
    }
}

#[test]
fn every_error_has_its_line() {
    let text = "\
devices:
  plant: {}
  plant.7:
    edge: maybe
    status: { $env: TOKEN }
    primaryKey: { $env: EMPTY }
    secondaryKey: ${KEY}
    statusReason: !hunter2
  'plant': {}
devises:
access:
  ipRules:
    - { mask: 10.0.0.0/8, allow: true }
    - allow: true
      mask: nowhere
    - allow: false
";
    let expected = [
        (4, "devices.plant.7.edge: expected true or false"),
        (5, "devices.plant.7.status: "),
        (6, "EMPTY is not set"),
        (7, "is not expanded"),
        (8, "tags are not supported"),
        (9, "duplicate key \"plant\": it is already in line 2"),
        (10, "devises: "),
        (15, "access.ipRules[1].mask: "),
        (16, "access.ipRules[2].mask: is missing"),
    ];
    check_errors(text, &expected);
}

#[test]
fn malformed_files() {
    for (text, line, part) in [
        ("", 1, "the file is empty"),
        ("# nothing\n---\n", 1, "the file is empty"),
        ("// note\n{\n  \"devices\": {}\n}", 3, "line 1: a comment must begin with #"),
        ("devices:\n  a:\u{a0}{}", 2, "no-break space"),
        ("devices:\n\u{a0}\u{a0}a: {}", 2, "no-break space"),
        ("- a", 1, "a map of sections"),
        ("devices: {}\n---\nstreams: {}", 3, "a second YAML document"),
        ("devices:\n  a: b: c", 2, "invalid YAML or JSON"),
        ("devices:\n  [a]: {}", 2, "a key must be a name"),
        ("devices:\n  <<: 1", 2, "<< needs a map"),
        ("devices: &a\n  b: *a", 2, "inside its own anchor"),
        ("devices:\n  a: { $env: TOKEN, edge: true }", 2, "the only key"),
        ("devices:\n  a: { $file: [] }", 2, "write a reference as"),
        ("devices:\n  a: { $file: key }", 2, "/nonexistent/key can't be read"),
    ] {
        check_errors(text, &[(line, part)]);
    }
    assert_eq!(sections("devices:\n  # none yet\n"), json!({}));
}

#[test]
fn own_keys_override_merged_keys() {
    let text = "x-a: &a {edge: true, statusReason: a}\nx-b: &b {statusReason: b, tags: {}}\n\
                devices: {d: {edge: false, <<: [*a, *b]}}";
    assert_eq!(sections(text), json!({"devices": {"d": {"edge": false, "statusReason": "a", "tags": {}}}}));
}

#[test]
fn size_and_depth_are_limited() {
    let chain = |copies: usize| {
        let level = |n: usize| format!("x-{n}: &a{n} [{}]\n", format!("*a{}, ", n - 1).repeat(copies));
        format!("x-0: &a0 {}\n{}", "x".repeat(1000), (1..100).map(level).collect::<String>())
    };
    check_errors(&chain(10), &[(6, "more than 32 MiB")]);
    check_errors(&chain(1), &[(65, "more than 64 levels")]);
    check_errors(&"- ".repeat(100), &[(1, "more than 64 levels")]);
    assert!(read_text(std::io::repeat(b' ')).unwrap_err().contains("larger than 32 MiB"));
}

#[test]
fn references_are_resolved_and_placeholders_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("password"), "\u{feff}0123\r\n").unwrap();
    let text = "\
streams: {s: {partitions: {$env: COUNT}}}
mqtt-clients:
  a: {password: {$env: TOKEN}, publish: ['home/${TOKEN}/#']}
  b: {password: {$file: password}}
  c: {password: {$literal: '${TOKEN}'}}
";
    let file = HubFile::unchecked(text, &Environment { directory: directory.path(), variable: &variable });
    assert_eq!(file.errors(&[]), []);
    assert_eq!(file.sections["streams"]["s"]["partitions"], 4);
    let clients = json!({
        "a": {"password": "hunter2: #[x", "publish": ["home/${TOKEN}/#"]},
        "b": {"password": "0123"},
        "c": {"password": "${TOKEN}"},
    });
    assert_eq!(file.sections["mqtt-clients"], clients);
}

#[test]
fn diffs_hide_references() {
    let file = parse(
        "devices: {a: {tags: {token: {$env: TOKEN}, floor: 2}}}\nrouting: {enrichments: [{value: {$env: TOKEN}}]}",
    );
    let field = |place: &str, old: Value, new: Value| json!({"place": place, "old": old, "new": new, "secret": false});
    let secret = |place: &str| field(place, json!("hunter1"), json!("hunter2: #[x"));
    let fields = [
        secret("tags.token"),
        field("tags.floor", json!(1), json!(2)),
        field("tags.old", json!("hunter0"), Value::Null),
    ];
    let changes = json!([
        {"section": "devices", "name": "a", "action": "update", "fields": fields},
        {"section": "routing", "name": "enrichments.k", "action": "create", "fields": [secret("value")]},
    ]);
    let failure =
        json!({"section": "devices", "name": "a", "text": "hunter2: #[x is wrong", "isTransient": false});
    let mut report: Report = serde_json::from_value(json!({"changes": changes, "failure": failure})).unwrap();
    file.hide_references(&mut report);
    assert!(!json!(report).to_string().contains("hunter"));
    let expected = "~ devices.a\n    tags.token: (secret)\n    tags.floor: 1 -> 2\n    tags.old: (removed)";
    assert_eq!(describe_change(&report.changes[0]), expected);
    assert_eq!(summary(&report, true), "1 to create, 1 to update, 0 to delete, 0 unchanged");
}

/// The reference in the manual shows these examples as YAML. Only their abbreviated certificates are invalid.
#[test]
fn the_example_of_every_section_is_a_valid_file() {
    for section in hub_file::sections() {
        let example = Map::from_iter([(
            section.documented_name().to_owned(),
            section.example.parse::<Value>().unwrap(),
        )]);
        let text = to_yaml(example.clone());
        let file = parse(&text);
        assert_eq!(file.sections, example);
        for error in file.errors(&[]) {
            assert!(text.lines().nth(error.line - 1).unwrap().contains('…'), "{error:?}");
        }
    }
}

fn any_json() -> impl Strategy<Value = Value> {
    let special =
        vec!["$env", "$file", "$literal", "${A}", "<<", "No", "null", "~", "007", "1e3", "---\n...\n"];
    let text = prop_oneof![
        8 => prop::sample::select(special).prop_map(str::to_owned),
        8 => "[a1 \n#:|'\"-]{0,6}",
        8 => prop::collection::vec(any::<char>(), 0..6).prop_map(String::from_iter),
        1 => Just("k".repeat(1100)),
    ]
    .boxed();
    let leaf = prop_oneof![
        text.clone().prop_map(Value::from),
        any::<Option<bool>>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 32, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((text.clone(), inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn written_files_read_back(value in any_json()) {
        let written = Map::from_iter([("a".to_owned(), value.clone()), ("b".to_owned(), value)]);
        for text in [to_yaml(written.clone()), to_json(written.clone())] {
            let file = HubFile::unchecked(&text, &Environment { directory: Path::new("/nonexistent"), variable: &variable });
            prop_assert_eq!(file.errors(&[]), [], "{}", text);
            prop_assert_eq!(&file.sections, &written, "{}", text);
        }
    }
}
