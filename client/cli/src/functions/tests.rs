//! Commands on function apps against a hub that says what it was told to say.

use clap::Parser;

use super::*;
use crate::fake_hub::{FakeHub, fake_response};

#[derive(Parser, Debug)]
struct Tool {
    #[command(flatten)]
    functions: FunctionsArgs,
}

fn parse(line: &str) -> Result<FunctionsCommand, String> {
    let words = std::iter::once("functions").chain(line.split_whitespace());
    Tool::try_parse_from(words).map(|tool| tool.functions.command).map_err(|error| error.to_string())
}

async fn done(rest: &mut Rest, line: &str) -> Result<String, CliError> {
    let mut lines = Vec::new();
    execute(rest, parse(line).unwrap(), Format::Text, &mut |line| lines.push(line)).await?;
    Ok(lines.join("\n"))
}

const RUNS: &str = r#"{"hostedVersion":7,"name":"a","activeVersion":7,"functions":[{"name":"f","state":"enabled"}],
    "versions":[{"version":7,"sha256":"SUM"}]}"#;

/// An app that isn't there yet is packed, sent, and waited for.
#[tokio::test]
async fn deploys() {
    let app = pack::tests::folder(&[("host.json", "{}"), ("f.py", "x")]);
    let gone = fake_response(404, "{}");
    let made = fake_response(201, r#"{"name":"a","version":7}"#);
    let old = fake_response(200, &RUNS.replace("\"activeVersion\":7", "\"activeVersion\":6"));
    let starting = fake_response(200, r#"{"activeVersion":7,"functions":[]}"#);
    let mut hub =
        FakeHub::start(vec![gone, made, old, starting, fake_response(200, RUNS), fake_response(200, RUNS)])
            .await;
    let line = format!("deploy {} --app a --setting LIMIT=7", app.path().display());
    let shown = done(&mut hub.rest(), &line).await.unwrap();
    assert!(shown.starts_with("a is deployed as version 7\na, version 7\n"), "{shown}");
    assert_eq!(hub.asked().await.line, "GET /functions/apps/a?api-version=2021-04-12");
    let sent = hub.asked().await;
    assert_eq!(sent.line, "POST /functions/apps/a?api-version=2021-04-12");
    assert_eq!(sent.header("x-fleetline-settings"), "eyJMSU1JVCI6IjcifQ==");
    let names: Vec<String> = pack::tests::unpacked(&sent.body).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["f.py", "host.json"]);
}

#[test]
fn urls_have_the_host_name_of_the_app() {
    let app = json!({ "name": "a", "functions": [
        { "name": "page", "state": "enabled", "url": "/apps/a/api/page" },
        { "name": "off", "state": "disabled", "url": "/apps/a/api/off" },
        { "name": "hourly", "state": "enabled", "url": null },
    ] });
    let urls = |host, port| show::urls(&app, host, port).unwrap();
    assert_eq!(urls("localhost", 8443), "\npage: https://a.localhost:8443/api/page");
    assert_eq!(urls("10.0.0.7", 443), "\npage: https://10.0.0.7/apps/a/api/page");
    assert!(
        urls("hub.example", 443)
            .starts_with("\npage: https://a.hub.example/api/page\na.hub.example needs a DNS")
    );
    assert_eq!(show::urls(&json!({ "name": "a", "functions": [] }), "localhost", 443), None);
}

#[tokio::test]
async fn a_deployment_waits_while_the_node_runs_the_previous_version() {
    let hosting = |version: u64| {
        let status = json!({ "activeVersion": 7, "hostedVersion": version, "functions": [{}] });
        fake_response(200, &status.to_string())
    };
    let hub = FakeHub::start(vec![hosting(6), hosting(7), fake_response(200, r#"{"name":"next"}"#)]).await;
    let mut rest = hub.rest();
    wait_until_active(&mut rest, "a", 7).await.unwrap();
    assert_eq!(get(&mut rest, &["a"]).await.unwrap()["name"], "next");
}

/// An app that is already deployed isn't sent again, unless that is requested.
#[tokio::test]
async fn deploys_once() {
    let app = pack::tests::folder(&[("host.json", "{}")]);
    let same = RUNS.replace("SUM", &pack::pack(app.path()).unwrap().sha256);
    let mut hub = FakeHub::start(vec![
        fake_response(200, &same),
        fake_response(200, &same),
        fake_response(201, r#"{"version":8}"#),
        fake_response(200, &same.replace('7', "8")),
        fake_response(200, &same.replace('7', "8")),
    ])
    .await;
    let mut rest = hub.rest();
    let line = format!("deploy {} --app a", app.path().display());
    assert!(done(&mut rest, &line).await.unwrap().starts_with("a is unchanged: version 7"));
    hub.asked().await;
    hub.asked().await;
    let forced = done(&mut rest, &format!("{line} --force")).await.unwrap();
    assert!(forced.starts_with("a is deployed as version 8"), "{forced}");
    assert_eq!(hub.asked().await.line, "POST /functions/apps/a?api-version=2021-04-12&force=true");
}

/// When the answer to a deployment is lost, the command finds out that it has taken effect. It sends the archive once.
#[tokio::test]
async fn a_lost_answer_is_looked_up() {
    let app = pack::tests::folder(&[("host.json", "{}")]);
    let same = RUNS.replace("SUM", &pack::pack(app.path()).unwrap().sha256);
    let line = format!("deploy {} --app a", app.path().display());
    for lost in [fake_response(0, ""), fake_response(504, "{}")] {
        let mut answers = vec![fake_response(404, "{}"), lost, fake_response(200, RUNS)];
        answers.extend((0..3).map(|_| fake_response(200, &same)));
        let mut hub = FakeHub::start(answers).await;
        let shown = done(&mut hub.rest(), &line).await.unwrap();
        assert!(shown.starts_with("a is deployed as version 7"), "{shown}");
        for method in ["GET", "POST", "GET", "GET", "GET", "GET"] {
            assert!(hub.asked().await.line.starts_with(method));
        }
    }
    let hub = FakeHub::start(vec![fake_response(0, ""), fake_response(200, &same)]).await;
    let forced = done(&mut hub.rest(), &format!("{line} --force")).await;
    assert!(matches!(forced, Err(CliError::Unknown(_))), "{forced:?}");
}

/// An older version with the same archive isn't the active one: it is deployed again.
#[tokio::test]
async fn an_older_version_is_not_active() {
    let text = r#"{"activeVersion":2,"versions":[{"version":1,"sha256":"s"},{"version":2,"sha256":"t"}]}"#;
    let hub =
        FakeHub::start(vec![fake_response(200, text), fake_response(200, text), fake_response(404, "{}")])
            .await;
    let mut rest = hub.rest();
    assert_eq!(active(&mut rest, "a", "s").await.unwrap(), None);
    assert_eq!(active(&mut rest, "a", "t").await.unwrap(), Some(2));
    assert_eq!(active(&mut rest, "a", "t").await.unwrap(), None);
}

/// The hub's reason comes through, and a function that can't run is a failure.
#[tokio::test]
async fn refused_and_broken_apps() {
    let app = pack::tests::folder(&[("host.json", "{}")]);
    let line = format!("deploy {} --app a", app.path().display());
    let broken = RUNS.replace("\"enabled\"", "\"broken\",\"reason\":\"no such binding\"");
    let refusal = r#"{"error":"no worker takes this app"}"#;
    let hub = FakeHub::start(vec![
        fake_response(404, "{}"),
        fake_response(400, refusal),
        fake_response(404, "{}"),
        fake_response(201, r#"{"version":7}"#),
        fake_response(200, &broken),
        fake_response(200, &broken),
        fake_response(200, RUNS),
        fake_response(201, r#"{"version":7}"#),
        fake_response(200, &broken),
        fake_response(200, &broken.replace(r#""versions":["#, r#""versions":[{"version":6},"#)),
    ])
    .await;
    let mut rest = hub.rest();
    let refused = done(&mut rest, &line).await.unwrap_err().to_string();
    assert!(refused.starts_with("no worker takes this app (status 400)"), "{refused}");
    let first = done(&mut rest, &line).await.unwrap_err().to_string();
    assert!(first.contains("f: no such binding") && !first.contains("rollback"), "{first}");
    let failed = done(&mut rest, &line).await.unwrap_err().to_string();
    assert!(failed.contains("f: no such binding") && failed.contains("rollback a"), "{failed}");
}

/// An answer to a deployment that is lost says so: the version may be there.
#[tokio::test]
async fn a_lost_deployment_is_unknown() {
    let app = pack::tests::folder(&[("host.json", "{}")]);
    let hub = FakeHub::start(vec![fake_response(404, "{}"), fake_response(0, "")]).await;
    let line = format!("deploy {} --app a", app.path().display());
    assert_eq!(done(&mut hub.rest(), &line).await.unwrap_err().exit_code(), 3);
}

/// Looks and changes: the requests that they make.
#[tokio::test]
async fn requests() {
    for (line, answer, asked, shown) in [
        ("list", r#"{"apps":[{"name":"a","activeVersion":7}]}"#, "GET /functions/apps", "a "),
        ("status a", RUNS, "GET /functions/apps/a", "a, version 7"),
        ("rollback a", r#"{"version":6}"#, "POST /functions/apps/a/rollback", "a is at version 6"),
        ("rollback a 5", r#"{"version":5}"#, "POST /functions/apps/a/rollback", "a is at version 5"),
        ("restart a", r#"{"version":5}"#, "POST /hub/functions/a/restart", "a restarts with version 5"),
        ("settings a", r#"{"PASSWORD":"v"}"#, "GET /functions/apps/a/settings", "PASSWORD=REDACTED"),
        ("settings a --secrets", r#"{"PASSWORD":"v"}"#, "GET /functions/apps/a/settings", "PASSWORD=v"),
        ("delete a", "", "DELETE /functions/apps/a", "a is removed"),
        ("settings a", r#"{"K":"v"}"#, "GET /functions/apps/a/settings", "K=v"),
        ("keys a", r#"{"master":"m"}"#, "GET /functions/apps/a/keys", "_master  m"),
        ("keys a --new n", r#"{"value":"secret"}"#, "POST /functions/apps/a/keys", "secret"),
        ("disable a f", "", "POST /functions/apps/a/functions/f/disable", "f of a is disabled"),
        ("enable a f", "", "POST /functions/apps/a/functions/f/enable", "f of a is enabled"),
    ] {
        let mut hub = FakeHub::start(vec![fake_response(200, answer)]).await;
        let found = done(&mut hub.rest(), line).await.unwrap();
        assert!(found.contains(shown), "{line}: {found}");
        let request = hub.asked().await;
        assert_eq!(request.line, format!("{asked}?api-version=2021-04-12"), "{line}");
        match line {
            "rollback a" => assert_eq!(request.json(), json!({})),
            "rollback a 5" => assert_eq!(request.json(), json!({"version": 5})),
            "keys a --new n" => assert_eq!(request.json(), json!({"name": "n", "function": null})),
            _ => {}
        }
    }
}

/// Settings are changed one by one: what isn't named stays.
#[tokio::test]
async fn settings_are_merged() {
    let there = r#"{"A":"1","B":"2"}"#;
    let mut hub = FakeHub::start(vec![
        fake_response(200, there),
        fake_response(200, r#"{"warnings":[]}"#),
        fake_response(200, there),
    ])
    .await;
    let mut rest = hub.rest();
    let shown = done(&mut rest, "settings a B=3 C=x=y --remove A").await.unwrap();
    assert_eq!(shown, "A is removed\nB is set\nC is set");
    hub.asked().await;
    let put = hub.asked().await;
    assert_eq!(put.line, "PUT /functions/apps/a/settings?api-version=2021-04-12&warnings=true");
    assert_eq!(put.json(), json!({"B": "3", "C": "x=y"}));
    let error = done(&mut rest, "settings a --remove X").await.unwrap_err();
    assert!(error.to_string().contains("no setting X"), "{error}");
}

/// Lines are shown whole, and with nothing that a terminal would obey.
#[tokio::test]
async fn lines_of_logs() {
    let lines = r#"{"lines":[{"atMs":0,"node":1,"level":"error","function":"f","message":"x"}]}"#;
    let mut hub =
        FakeHub::start(vec![fake_response(200, lines), fake_response(200, "one\ntw\u{1b}o\nrest")]).await;
    let mut rest = hub.rest();
    let shown = done(&mut rest, "logs a --function f --tail 5").await.unwrap();
    assert_eq!(shown, "1970-01-01T00:00:00Z n1 error       f: x");
    let asked = hub.asked().await.line;
    assert_eq!(asked, "GET /functions/apps/a/logs?api-version=2021-04-12&tail=5&function=f");
    assert_eq!(done(&mut rest, "logs a --follow").await.unwrap(), "one\ntw\\u001bo");
    assert!(hub.asked().await.line.ends_with("tail=100&follow=true"));
}

/// Invalid arguments are refused with a reason.
#[test]
fn bad_lines() {
    for (line, part) in [
        ("deploy . --app A", "lower-case letters"),
        ("deploy . --app a-", "lower-case letters"),
        ("deploy . --setting x", "NAME=VALUE"),
        ("logs a --tail 0", "1..=1000"),
        ("keys a --function f", "--new"),
        ("settings a =x", "NAME=VALUE"),
        ("rollback", "<APP>"),
    ] {
        let error = parse(line).map(|command| format!("{command:?}")).unwrap_err();
        assert!(error.contains(part), "{line}: {error}");
    }
    assert_eq!(name_of(Path::new("/x/My_App")).unwrap(), "my-app");
    assert!(name_of(Path::new("/x/1")).unwrap_err().to_string().contains("--app"));
    assert!(matches!(parse("start"), Ok(FunctionsCommand::Start(_))));
}

#[tokio::test]
async fn invokes_a_function_as_its_trigger_needs() {
    let status = r#"{"functions":[{"name":"Note","trigger":"eventHubTrigger"},
        {"name":"lamp","trigger":"httpTrigger","url":"/apps/a/api/lamps/{id:int}/{part?}"}]}"#;
    let failed = r#"{"succeeded":false,"error":"KeyError","stack":"line 3"}"#;
    for (line, answer, request, shown) in [
        (
            "note --data 1",
            r#"{"succeeded":true}"#,
            "POST /apps/a/admin/functions/note?",
            Ok("note succeeded"),
        ),
        ("note", failed, "POST /apps/a/admin/functions/note?", Err("note failed: KeyError\nline 3")),
        ("lamp --property id=7", "on", "GET /apps/a/api/lamps/7?", Ok("on")),
    ] {
        let answers = [status, r#"{"master":"M"}"#, answer].map(|body| fake_response(200, body));
        let mut hub = FakeHub::start(answers.into()).await;
        let Ok(FunctionsCommand::Invoke(args)) = parse(&format!("invoke a {line}")) else { panic!("{line}") };
        let outcome =
            invoke::invoke(&mut hub.rest(), args, Format::Text).await.map_err(|error| error.to_string());
        assert_eq!(outcome.as_deref().map_err(String::as_str), shown);
        hub.asked().await;
        hub.asked().await;
        let sent = hub.asked().await;
        assert!(sent.line.starts_with(request), "{}", sent.line);
        assert_eq!(sent.header("x-functions-key"), "M");
    }
}
