//! The routing commands against a scripted hub.

use clap::Parser;

use super::*;
use crate::fake_hub::{FakeHub, FakeResponse, fake_response};

#[derive(Parser)]
struct Tool {
    #[command(subcommand)]
    command: RoutingCommand,
}

/// Runs a command line whose words are separated by `|`.
async fn run(hub: &FakeHub, line: &str) -> Result<String, CliError> {
    let tool = Tool::try_parse_from(std::iter::once("fleetline").chain(line.split('|'))).unwrap();
    tool.command.execute(&mut hub.rest()).await
}

fn setting() -> Value {
    json!({
        "routes": [{ "name": "meters", "source": "Topics", "filter": "site/#", "condition": "$qos = 1", "endpointNames": ["db"] }],
        "endpoints": { "db": { "kind": "postgres", "url": "postgres://hub@db.example/plant", "table": "power", "password": "secret" } },
    })
}

fn at_version(value: &Value, version: u64) -> FakeResponse {
    fake_response(200, &value.to_string()).with("etag", &format!("\"{version}\""))
}

/// Runs a command that changes the setting, and returns the value that it writes.
async fn written(stored: &Value, line: &str) -> Value {
    let mut hub =
        FakeHub::start(vec![at_version(stored, 4), fake_response(204, ""), at_version(stored, 5)]).await;
    run(&hub, line).await.unwrap();
    hub.asked().await;
    let put = hub.asked().await;
    assert_eq!(
        (put.line.as_str(), put.header("if-match")),
        ("PUT /hub/settings/routing?api-version=2021-04-12", "\"4\"")
    );
    put.json()
}

/// Runs a command that must fail before it writes, and returns its error.
async fn refused(line: &str) -> String {
    let hub = FakeHub::start(vec![at_version(&setting(), 4)]).await;
    run(&hub, line).await.unwrap_err().to_string()
}

#[tokio::test]
async fn setting_a_route_changes_only_the_given_parts() {
    let changed = written(&setting(), "route|set|meters|--disabled").await;
    let mut expected = setting();
    expected["routes"][0]["isEnabled"] = json!(false);
    assert_eq!(changed, expected);

    let changed = written(&setting(), "route|set|meters|--stream|alarms|--condition|").await;
    assert_eq!(
        changed["routes"],
        json!([{ "name": "meters", "source": "Stream", "stream": "alarms", "endpointNames": ["db"] }])
    );

    let added = written(&setting(), "route|set|all|--endpoint|db").await;
    assert_eq!(
        added["routes"][1],
        json!({ "name": "all", "source": "DeviceMessages", "endpointNames": ["db"] })
    );
    assert_eq!(written(&setting(), "route|delete|meters").await["routes"], json!([]));
}

#[tokio::test]
async fn invalid_changes_are_explained_and_not_sent() {
    for (line, cause) in [
        ("route|set|meters|--condition|$qos = = 1", "line 1, column 8"),
        ("route|set|new|--endpoint|nowhere", "nowhere"),
        ("route|set|new", "a new route needs --endpoint"),
        ("route|delete|new", "there is no route new"),
        ("endpoint|delete|db|--yes", "db is used by these routes: meters"),
        ("endpoint|delete|other|--yes", "there is no endpoint other"),
        ("endpoint|set|db|{'kind': 1}", "line 1, column 2"),
        (r#"endpoint|set|db|{"tabel":null}"#, "tabel"),
        ("endpoint|set|db|[]", "nothing was changed"),
    ] {
        let error = refused(line).await;
        assert!(error.contains(cause), "{line}: {error}");
    }
}

#[tokio::test]
async fn setting_an_endpoint_changes_only_the_given_fields() {
    let mut expected = json!({ "kind": "webhook", "url": "https://a/old", "headers": { "X-A": "b" }, "token": "t", "rate": 5 });
    let stored = json!({ "endpoints": { "h": expected } });
    expected["url"] = json!("https://a/new");
    let with_headers = |headers: Value| {
        let mut endpoint = stored["endpoints"]["h"].clone();
        endpoint["headers"] = headers;
        endpoint
    };
    for (definition, expected) in [
        (r#"{"kind":"webhook","url":"https://a/new"}"#, expected),
        (
            r#"{"headers":null,"token":null,"rate":null,"body":null,"allowNonJson":null}"#,
            json!({ "kind": "webhook", "url": "https://a/old", "allowNonJson": false }),
        ),
        (r#"{"kind":"stream","stream":"copy"}"#, json!({ "kind": "stream", "stream": "copy", "rate": 5 })),
        (r#"{"headers":{"X-B":"c"}}"#, with_headers(json!({ "X-A": "b", "X-B": "c" }))),
        (r#"{"headers":{"x-a":null,"X-B":"c"}}"#, with_headers(json!({ "X-B": "c" }))),
    ] {
        let changed = written(&stored, &format!("endpoint|set|h|{definition}")).await;
        assert_eq!(changed["endpoints"]["h"], expected, "{definition}");
    }
}

#[tokio::test]
async fn an_endpoint_keeps_its_secrets_only_within_its_kind() {
    let moved =
        r#"endpoint|set|db|{"kind":"postgres","url":"postgres://hub@db.example/plant","table":"other"}"#;
    let endpoint = written(&setting(), moved).await["endpoints"]["db"].take();
    assert_eq!((&endpoint["table"], &endpoint["password"]), (&json!("other"), &json!("secret")));

    let stream = r#"endpoint|set|db|{"kind":"stream","stream":"copy"}"#;
    for stored in [setting(), Value::Null] {
        assert_eq!(
            written(&stored, stream).await["endpoints"],
            json!({ "db": { "kind": "stream", "stream": "copy" } })
        );
    }
}

#[tokio::test]
async fn an_import_keeps_the_existing_routes() {
    let route = json!({ "name": "twins", "source": "TwinChangeEvents", "condition": "true", "endpointNames": ["events"], "isEnabled": true });
    let file = tempfile::NamedTempFile::new().unwrap();
    let export = json!({ "properties": { "routing": { "endpoints": {}, "routes": [route] } } });
    std::fs::write(file.path(), format!("\u{feff}{export:#}").replace('\n', "\r\n")).unwrap();
    let import = format!("route|import|{}", file.path().display());

    let merged = written(&setting(), &format!("{import}|--yes")).await;
    assert_eq!(
        items(&merged["routes"]).map(|route| cell(&route["name"])).collect::<Vec<_>>(),
        ["meters", "twins"]
    );
    assert_eq!(
        (&merged["builtIn"], &merged["endpoints"]["db"]),
        (&json!("routed"), &setting()["endpoints"]["db"])
    );

    let hub = FakeHub::start(vec![at_version(&setting(), 4)]).await;
    let preview = run(&hub, &format!("{import}|--dry-run")).await.unwrap();
    assert!(preview.contains("TwinChangeEvents") && !preview.contains("secret"), "{preview}");
}

#[tokio::test]
async fn an_import_reads_a_template_with_comments_in_utf_16() {
    let template = "\u{feff}// The hub\r\n{ \"routes\": [ /* one */ { \"name\": \"[concat('a',\r\n 'b')]\",\r\n\
        \"source\": \"DeviceMessages\", \"condition\": \"url = 'http://a/*'\", \"endpointNames\": [\"events\"], }, ] }";
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), template.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>())
        .unwrap();
    let merged = written(&setting(), &format!("route|import|{}|--yes", file.path().display())).await;
    let route = &merged["routes"][1];
    assert_eq!([&route["name"], &route["condition"]], ["ab", "url = 'http://a/*'"]);
}

#[tokio::test]
async fn a_test_sends_an_exported_setting_without_its_version() {
    let result = json!({
        "records": 9, "isComplete": false,
        "routes": [{ "name": "meters", "matched": 2, "errors": 1 }],
        "endpoints": [{ "name": "db", "outputs": 2, "defects": 0, "samples": [{ "route": "meters", "defect": null, "message": { "body": 1 } }] }],
    });
    let mut hub = FakeHub::start(vec![fake_response(200, &result.to_string())]).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), r#"{"$version": 4, "routes": []}"#).unwrap();
    let report = run(&hub, &format!("route|test|{}|--since|2m", file.path().display())).await.unwrap();
    assert_eq!(
        hub.asked().await.json(),
        json!({ "routing": { "routes": [] }, "sinceMs": 120_000, "samples": 3, "maxRecords": 100_000 })
    );
    let expected = [
        "tested 9 records, and stopped at the limit of records or time",
        "ROUTE   MATCHED  ERRORS\nmeters  2        1",
        "ENDPOINT  OUTPUTS  DEAD LETTERS\ndb        2        0",
        "meters -> db\n{\"body\":1}",
    ];
    assert_eq!(report, expected.join("\n\n"));
}

#[tokio::test]
async fn dead_letters_are_read_page_by_page_and_stay_on_their_lines() {
    let page = |id: &str, next: Option<&str>| {
        fake_response(
            200,
            &json!({ "items": [{ "id": id, "key": "pump", "reason": "400:\nno" }], "next": next })
                .to_string(),
        )
    };
    let mut hub = FakeHub::start(vec![page("0-1-0", Some("a&b")), page("3-7-0", None)]).await;
    let listed = run(&hub, "dead-letter|list|db|--max|5").await.unwrap();
    assert_eq!(listed.lines().map(|line| &line[..5]).collect::<Vec<_>>(), ["ID   ", "0-1-0", "3-7-0"]);
    for query in ["top=5", "from=a%26b&top=4"] {
        assert_eq!(
            hub.asked().await.line,
            format!("GET /routing/endpoints/db/dead-letters?api-version=2021-04-12&{query}")
        );
    }
}

#[tokio::test]
async fn doing_less_than_was_asked_is_an_error() {
    let answers = vec![
        fake_response(200, r#"{"count":1,"notFound":["9-9-9"]}"#),
        fake_response(200, r#"{"partitions":[]}"#),
    ];
    let mut hub = FakeHub::start(answers).await;
    let error = run(&hub, "dead-letter|resend|db|0-1-0|9-9-9").await.unwrap_err();
    assert_eq!(error.to_string(), "dead letters queued for delivery: 1; not found: 9-9-9");
    assert_eq!(hub.asked().await.json(), json!({ "ids": ["0-1-0", "9-9-9"] }));
    let error = run(&hub, "endpoint|skip|db").await.unwrap_err();
    assert_eq!(error.to_string(), "db is not failing, so nothing was skipped");
}

#[tokio::test]
async fn a_resend_can_be_joined_and_followed_to_its_result() {
    let joined = || fake_response(200, r#"{"count":2,"notFound":[],"joined":2}"#);
    let progress = |delivered: u64, refused: u64| {
        let waiting = 3 - delivered - refused;
        let resend = json!({ "total": 3, "delivered": delivered, "refused": refused, "waiting": waiting });
        fake_response(200, &json!({ "resend": resend }).to_string())
    };
    let hub = FakeHub::start(vec![joined(), joined(), progress(1, 0), progress(2, 1)]).await;
    let queued = run(&hub, "dead-letter|resend|db|--all").await.unwrap();
    assert_eq!(queued, "dead letters queued for delivery: 2, of which 2 were in the running resend already");
    let error = run(&hub, "dead-letter|resend|db|--all|--wait").await.unwrap_err();
    assert!(error.to_string().starts_with("delivered 2 of 3, refused again 1"), "{error}");
}

#[tokio::test]
async fn the_outcome_of_a_skip_is_unknown_if_a_node_does_not_answer() {
    let hub = FakeHub::start(vec![fake_response(200, r#"{"partitions":[],"missingNodes":[2]}"#)]).await;
    let error = run(&hub, "endpoint|skip|db").await.unwrap_err();
    assert!(matches!(&error, CliError::Unknown(text) if text.ends_with("skip a message: 2")), "{error}");
}
