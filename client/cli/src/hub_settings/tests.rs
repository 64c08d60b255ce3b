//! Commands on settings against a hub that says what it was told to say.

use clap::Parser;

use super::*;
use crate::fake_hub::{FakeHub, FakeResponse, fake_response};

#[derive(Parser, Debug)]
struct Tool {
    #[command(flatten)]
    hub: HubNounArgs,
}

fn parse(words: &[&str]) -> Result<HubNounCommand, String> {
    let noun = if ["rotate-key", "top"].contains(&words[0]) { &["hub"][..] } else { &["hub", "settings"] };
    let tool = Tool::try_parse_from(noun.iter().chain(words)).map_err(|error| error.to_string())?;
    Ok(tool.hub.command)
}

async fn done(rest: &mut Rest, words: &[&str]) -> Result<String, CliError> {
    let mut lines = Vec::new();
    execute(rest, parse(words).unwrap(), &mut |line| lines.push(line), Format::Text).await?;
    Ok(lines.join("\n"))
}

const POLICIES: &str =
    r#"{"owner":{"rights":["registryWrite","manage"],"primaryKey":"a2V5","secondaryKey":"b2xk"}}"#;
const ACCESS: &str = r#"{"ipRules":[],"tls13Only":false,"hostNames":["old"]}"#;

fn stored(text: &str) -> FakeResponse {
    fake_response(200, text).with("etag", "\"4\"")
}

/// The responses during a change: accepted, not visible yet, visible.
fn changes() -> [FakeResponse; 3] {
    [fake_response(204, ""), stored("{}"), fake_response(200, "{}").with("etag", "\"5\"")]
}

/// `set` accepts the output of `show`, which has no keys; the stored keys are kept.
#[tokio::test]
async fn there_and_back() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("policies.json");
    let name = file.to_str().unwrap();
    let mut answers = vec![stored(POLICIES), stored(POLICIES), stored(POLICIES)];
    answers.extend(changes());
    let mut hub = FakeHub::start(answers).await;
    let mut rest = hub.rest();
    let shown = done(&mut rest, &["show", "policies"]).await.unwrap();
    assert!(shown.contains("\"$version\": 4") && !shown.contains("a2V5"), "{shown}");
    std::fs::write(&file, &shown).unwrap();
    assert_eq!(
        done(&mut rest, &["set", "policies", name]).await.unwrap(),
        "policies already has this value, at version 4"
    );

    let changed = shown.replace("\"registryWrite\"", "\"registryWrite\", \"deviceConnect\"");
    let windows: Vec<u8> = changed.replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&file, [&[0xff, 0xfe], &windows[..]].concat()).unwrap();
    assert_eq!(
        done(&mut rest, &["set", "policies", name]).await.unwrap(),
        "policies is changed, to version 5"
    );
    for _ in 0..3 {
        assert_eq!(hub.asked().await.line, "GET /hub/settings/policies?api-version=2021-04-12");
    }
    let put = hub.asked().await;
    assert_eq!(put.line, "PUT /hub/settings/policies?api-version=2021-04-12&report=true");
    assert_eq!(put.header("if-match"), "\"4\"");
    let mut expected: Value = serde_json::from_str(POLICIES).unwrap();
    expected["owner"]["rights"] = json!(["registryWrite", "deviceConnect", "manage"]);
    assert_eq!(put.json(), expected);
}

/// A file that is older than the setting changes nothing, and says so.
#[tokio::test]
async fn old_files() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), r#"{"$version": 3, "tls13Only": true}"#).unwrap();
    let hub = FakeHub::start(vec![stored(ACCESS)]).await;
    let error = done(&mut hub.rest(), &["set", "access", file.path().to_str().unwrap()]).await.unwrap_err();
    assert!(
        error.to_string().starts_with("access is at version 4, but this file is based on version 3"),
        "{error}"
    );
}

/// Parts are set by name, whatever their form; the others stay.
#[tokio::test]
async fn parts() {
    let pem = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(pem.path(), include_str!("../../../../protocol/settings/tests/authority.pem")).unwrap();
    let at_pem = format!("plant.pem=@{}", pem.path().display());
    for (now, words, expected) in [
        (
            ACCESS,
            &["access", "tls13Only=true", "hostNames=a, b"][..],
            json!({"ipRules": [], "tls13Only": true, "hostNames": ["a", "b"]}),
        ),
        (
            ACCESS,
            &["access", "hostNames=", "tls13Only=true"],
            json!({"ipRules": [], "tls13Only": true, "hostNames": []}),
        ),
        (ACCESS, &["access", "--remove", "hostNames"], json!({"ipRules": [], "tls13Only": false})),
        (
            ACCESS,
            &["access", r#"ipRules=[{"mask": "::/0", "allow": true}]"#],
            json!({"ipRules": [{"mask": "::/0", "allow": true}], "tls13Only": false, "hostNames": ["old"]}),
        ),
        (
            "{}",
            &["authorities", &at_pem],
            json!({"plant": {"pem": std::fs::read_to_string(pem.path()).unwrap()}}),
        ),
    ] {
        let mut hub = FakeHub::start([stored(now)].into_iter().chain(changes()).collect()).await;
        done(&mut hub.rest(), &[&["set"][..], words].concat()).await.unwrap();
        hub.asked().await;
        assert_eq!(hub.asked().await.json(), expected, "{words:?}");
    }
}

/// A new policy gets keys; a removed one is gone.
#[tokio::test]
async fn policies() {
    let mut hub = FakeHub::start([stored(POLICIES)].into_iter().chain(changes()).collect()).await;
    done(&mut hub.rest(), &["set", "policies", "board.rights=serviceConnect"]).await.unwrap();
    hub.asked().await;
    let new = hub.asked().await.json();
    assert_eq!(new["owner"]["primaryKey"], "a2V5");
    let keys = [&new["board"]["primaryKey"], &new["board"]["secondaryKey"]];
    let bytes = keys.map(|key| STANDARD.decode(key.as_str().unwrap()).unwrap());
    assert!(bytes[0].len() == KEY_BYTES && bytes[0] != bytes[1]);

    let hub = FakeHub::start(vec![stored(POLICIES), stored(POLICIES), stored(POLICIES)]).await;
    let mut rest = hub.rest();
    let error = done(&mut rest, &["set", "policies", "--remove", "owner"]).await.unwrap_err();
    assert!(error.to_string().contains("no policy would be left"), "{error}");
    let error = done(&mut rest, &["set", "policies", "--remove", "board"]).await.unwrap_err();
    assert_eq!(error.to_string(), "policies has no board");
    assert_eq!(done(&mut rest, &["show", "policies", "owner.primaryKey", "--keys"]).await.unwrap(), "a2V5");
}

/// Invalid values aren't sent; each error names its location and the correction.
#[tokio::test]
async fn mistakes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let name = file.path().to_str().unwrap();
    for (written, words, expected) in [
        (
            "{\"ipRules\": [],\n}",
            &["access", name][..],
            "line 2, column 1: there is a trailing comma after the last item",
        ),
        (
            r#"{"iprules": []}"#,
            &["access", name],
            "\n  iprules: there is no such field: do you mean ipRules?",
        ),
        (
            r#"{"ipRules": [{"mask": "10.0.0.0/8"}]}"#,
            &["access", name],
            "\n  ipRules[0].allow: is missing. Whether to allow",
        ),
        ("[]", &["access", name], "\n  expected an object, found a list"),
        ("", &["access", "tls13Only=maybe"], "\n  tls13Only: expected true or false"),
        (
            "",
            &["access", "tls13=true"],
            "access can't have \"tls13\"\nhint: `fleetline hub settings show access --form`",
        ),
        ("", &["access", "--remove", "ipRules"], "ipRules can't be removed"),
        ("", &["access", "ipRules={"], "ipRules: line 1, column 1: it ends too early"),
        ("", &["alarm-rules", "quiet.silentfor=1m"], "quiet.silentfor: expected a JSON object; if you meant"),
        ("", &["access", "/gone.json"], "/gone.json can't be read"),
        ("", &["authorities", "plant.pem=@/gone.pem"], "plant.pem: /gone.pem can't be read"),
    ] {
        std::fs::write(file.path(), written).unwrap();
        let now = if words[0] == "access" { ACCESS } else { "{}" };
        let hub = FakeHub::start(vec![stored(now)]).await;
        let error = done(&mut hub.rest(), &[&["set"][..], words].concat()).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{words:?} {written}: {error}");
    }
    let error = parse(&["show", "polices"]).unwrap_err();
    assert!(error.contains("policies") && error.contains("authorities"), "{error}");
    assert!(parse(&["set", "access"]).is_err());
}

/// Forms are taught without a hub, each with its example.
#[test]
fn forms() {
    for setting in SETTINGS {
        let text = form(setting, Format::Text);
        assert!(text.contains(setting.purpose) && text.ends_with(setting.example), "{text}");
        assert!(text.lines().all(|line| !line.ends_with(' ')), "{text}");
    }
}

/// The loudest devices stand in a table.
#[tokio::test]
async fn loudest() {
    let found = r#"[{"deviceId":"d1","node":2,"messagesPerSecond":700,"bytesPerSecond":90000}]"#;
    let mut hub = FakeHub::start(vec![fake_response(200, found)]).await;
    let output = done(&mut hub.rest(), &["top"]).await.unwrap();
    let lines: Vec<Vec<&str>> = output.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(lines[0], ["messages/s", "bytes/s", "node", "device"]);
    assert_eq!(lines[1], ["700", "90000", "2", "d1"]);
    assert_eq!(hub.asked().await.line, "GET /hub/loudest?api-version=2021-04-12");
}

/// A rolled key is new; the one before stays good for the services that have it.
#[tokio::test]
async fn rolled_keys() {
    let answers = [stored(POLICIES)].into_iter().chain(changes()).chain([stored(POLICIES)]);
    let mut hub = FakeHub::start(answers.collect()).await;
    let mut rest = hub.rest();
    let string = done(&mut rest, &["rotate-key", "owner"]).await.unwrap();
    hub.asked().await;
    let put = hub.asked().await;
    assert_eq!(put.header("if-match"), "\"4\"");
    let policy = &put.json()["owner"];
    let key = policy["primaryKey"].as_str().unwrap();
    assert_eq!(
        (policy["secondaryKey"].as_str(), STANDARD.decode(key).unwrap().len()),
        (Some("a2V5"), KEY_BYTES)
    );
    assert_eq!(string, format!("HostName=localhost;SharedAccessKeyName=owner;SharedAccessKey={key}"));
    let unknown = done(&mut rest, &["rotate-key", "nobody"]).await.unwrap_err().to_string();
    assert!(unknown.contains("the policies are owner"), "{unknown}");
}

#[tokio::test]
async fn both_names_of_a_setting_request_the_stored_name() {
    for (name, stored_name) in [("oidc", "sign-in"), ("sign-in", "sign-in"), ("signalr", "realtime")] {
        let mut hub = FakeHub::start(vec![stored("{}")]).await;
        done(&mut hub.rest(), &["show", name]).await.unwrap();
        assert_eq!(hub.asked().await.line, format!("GET /hub/settings/{stored_name}?api-version=2021-04-12"));
    }
}

#[tokio::test]
async fn a_file_keeps_the_compatibility_switches_that_it_omits() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (text, hash) in
        [(r#"{"amqpHeaders": true}"#, "azure"), (r#"{"partitionKeyHash": "deviceId"}"#, "deviceId")]
    {
        std::fs::write(file.path(), text).unwrap();
        let mut answers = vec![stored(r#"{"partitionKeyHash":"azure","amqpHeaders":false}"#)];
        answers.extend(changes());
        let mut hub = FakeHub::start(answers).await;
        done(&mut hub.rest(), &["set", "event-hubs", file.path().to_str().unwrap()]).await.unwrap();
        hub.asked().await;
        assert_eq!(hub.asked().await.json()["partitionKeyHash"], hash);
    }
}

#[tokio::test]
async fn removing_a_key_that_would_stay_is_refused() {
    let hub = FakeHub::start(vec![stored(POLICIES)]).await;
    let error =
        done(&mut hub.rest(), &["set", "policies", "--remove", "owner.secondaryKey"]).await.unwrap_err();
    assert!(error.to_string().contains("owner.secondaryKey can't be removed"), "{error}");
}
