//! Tests of the connections' JSON form and of the table of operations.

use super::*;

/// The stored form of each kind, with every field set. All secrets contain `s3cret`.
const STORED: [&str; 7] = [
    r#"{"kind":"smtp","host":"h","port":25,"security":"starttls","username":"u","password":"s3cret","oauth":"o","from":"a@b","authority":"pem"}"#,
    r#"{"kind":"chat","url":"s3cret","channels":{"ops":"s3cret"},"format":"teams"}"#,
    r#"{"kind":"stream","stream":"alarms","receiveFrom":"orders"}"#,
    r#"{"kind":"oauth","tokenUrl":"t","clientId":"c","clientSecret":"s3cret","refreshToken":"s3cret","scope":"s"}"#,
    r#"{"kind":"function","app":"a","function":"f"}"#,
    r#"{"kind":"url","url":"s3cret","headers":{"x-key":"s3cret"}}"#,
    r#"{"kind":"request"}"#,
];

#[test]
fn the_stored_form_is_pinned_and_secrets_are_not_shown() {
    for (text, kind) in STORED.into_iter().zip(ConnectionKind::ALL) {
        let json: Json = serde_json::from_str(text).unwrap();
        let connection = Connection::from_json(&json).unwrap();
        assert_eq!((connection.kind(), serde_json::to_string(&connection).unwrap().as_str()), (kind, text));
        assert_eq!(json.as_object().unwrap().len(), kind.fields().len() + 1);
        assert!(!format!("{connection:?}").contains("s3cret"), "{text}");
    }
}

#[test]
fn a_connection_without_the_fields_of_level_6_keeps_its_stored_form() {
    for text in [
        r#"{"kind":"smtp","host":"h","port":25,"security":"tls","username":"u","password":"p","from":"a@b","authority":""}"#,
        r#"{"kind":"oauth","tokenUrl":"t","clientId":"c","clientSecret":"s","scope":""}"#,
    ] {
        let connection: Connection = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&connection).unwrap(), text);
    }
}

#[test]
fn an_error_names_all_wrong_fields_and_no_value() {
    let wrong = json!({ "kind": "smtp", "hots": "h", "from": "", "port": 70000, "password": 1234, "security": "ssl" });
    let error = Connection::from_json(&wrong).unwrap_err();
    for part in
        ["\"hots\"", "host is required", "from is required", "port must", "password must", "starttls, tls"]
    {
        assert!(error.contains(part), "{error}");
    }
    assert!(!error.contains("1234"), "{error}");
    assert!(Connection::from_json(&json!([])).unwrap_err().starts_with("kind must be one of smtp"));
}

#[test]
fn command_line_values_get_the_types_of_their_fields() {
    let read = |kind: &str, pairs: &[(&str, &str)]| {
        let pairs: Vec<_> =
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        serde_json::to_value(Connection::from_pairs(kind, &pairs).unwrap()).unwrap()
    };
    let smtp = read("smtp", &[("host", "h"), ("from", "a@b"), ("port", "25"), ("password", "1234")]);
    assert_eq!((&smtp["port"], &smtp["password"]), (&json!(25), &json!("1234")));
    let chat = read("chat", &[("channels.a.b", "1"), ("channels.c", "2")]);
    assert_eq!(chat["channels"], json!({ "a.b": "1", "c": "2" }));
}

#[test]
fn operations_are_matched_with_and_without_expressions() {
    use ConnectionKind as Kind;
    let receive = |shape| Some(Served::Receive(shape));
    for (kind, text, usage, expected) in [
        (Kind::Smtp, "POST /v2/mail", Usage::Action, Some(Served::Mail)),
        (Kind::Smtp, "get /v2/Mail", Usage::Action, None),
        (Kind::Chat, "post /v2/Mail", Usage::Action, None),
        (Kind::Smtp, " /approvalmail/$subscriptions", Usage::WebhookAction, Some(Served::Approval)),
        (Kind::Chat, "post /v3/beta/teams/t/channels/c/messages", Usage::Action, Some(Served::Chat)),
        (Kind::Stream, "post /@{encodeURIComponent('a/b')}/messages", Usage::Action, Some(Served::Send)),
        (Kind::Stream, "post /a%2Fb/messages", Usage::Action, Some(Served::Send)),
        (Kind::Stream, "get /q/messages/head", Usage::Trigger, receive(ReceiveShape::ServiceBus)),
        (Kind::Stream, "get /q/messages/head", Usage::Action, None),
        (Kind::Stream, "peekLockQueueMessagesV2", Usage::Trigger, receive(ReceiveShape::ServiceBusBuiltIn)),
        (Kind::Stream, "abandonQueueMessageV2", Usage::Action, None),
        (Kind::Url, "executeQuery", Usage::Action, Some(Served::Forward)),
        (Kind::Function, "get /files", Usage::Trigger, Some(Served::Request)),
        (Kind::Request, "get /files", Usage::Action, None),
    ] {
        let managed = text.split_once(' ').map(|(method, path)| Operation::Managed { method, path });
        assert_eq!(
            kind.serves(managed.unwrap_or(Operation::BuiltIn(text)), usage),
            expected,
            "{kind} {text}"
        );
    }
}

#[test]
fn each_form_of_the_editor_is_served_by_its_kind() {
    for form in operation::FORMS {
        let usage = if form.action_type == "ApiConnection" { Usage::Action } else { Usage::WebhookAction };
        let operation = Operation::Managed { method: form.method, path: form.path };
        assert_eq!(ConnectionKind::suggest(&[(operation, usage)]), form.connection_kind);
    }
}
