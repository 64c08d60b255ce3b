//! The development loop: who needs a key, the URLs of `negotiate`, and test events.

use fleetline_functions::LocalOptions;

use super::*;

/// Runs the app `dev` from a directory, and waits until it is hosted.
async fn run_local(rig: &Rig, functions: &Json, options: LocalOptions) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("functions.json"), functions.to_string()).unwrap();
    let service = &rig.services[0];
    tokio::spawn(service.clone().run_local("dev", folder.path().to_owned(), options, Arc::new(|_| {})));
    rig.world.until(|| service.http.owns("localhost", "/admin/host/status")).await;
    folder
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_developer_calls_the_local_app_without_a_key() {
    let (rig, web) = deployed(handler(|_, _| outputs(&[]))).await;
    let settings = [("CORS_ALLOWED_ORIGINS".to_owned(), "https://page.example,*".to_owned())].into();
    let options = LocalOptions { is_key_optional: true, settings, ..LocalOptions::default() };
    let _folder = run_local(&rig, &functions(), options).await;
    for (name, value, status) in [
        ("accept", "*/*", 204),
        ("origin", "http://127.0.0.1:8080", 204),
        ("origin", "https://page.example", 204),
        ("referer", "http://localhost:8080/index.html", 204),
        ("sec-fetch-site", "none", 204),
        ("origin", "https://other.example", 401),
        ("origin", "null", 401),
        ("referer", "https://other.example/localhost", 401),
        ("sec-fetch-site", "cross-site", 401),
        ("x-forwarded-for", "127.0.0.1", 401),
        ("x-forwarded-proto", "http", 401),
        ("forwarded", "for=192.0.2.1", 401),
    ] {
        let reply = web.call("GET", "/api/secret", &[("host", PLAIN_HOST), (name, value)], "").await;
        assert_eq!(reply.status, status, "{name}: {value}");
    }
    for (host, target, status) in [
        (PLAIN_HOST, "/admin/host/status", 200),
        (PLAIN_HOST, "/apps/app/api/secret", 401),
        (PLAIN_HOST, "/functions/apps/dev/keys", 401),
        ("localhost", "/api/secret", 401),
    ] {
        assert_eq!(web.call("GET", target, &[("host", host)], "").await.status, status, "{host}{target}");
    }
    let logs = web.manage("GET", "/functions/apps/dev/logs", "").await;
    assert!(logs.text().contains("a request needs a key, because"), "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_local_app_is_managed_like_a_deployed_app_and_keeps_callers_on_their_port() {
    let (rig, web) = rig(handler(|_, invocation| {
        let returned = Some(invocation.inputs[1].1.clone());
        Ok(InvocationResult { outcome: Outcome::Success, outputs: Vec::new(), returned })
    }))
    .await;
    let functions = json!([{ "name": "negotiate", "bindings": [
        { "type": "httpTrigger", "name": "req" },
        { "type": "signalRConnectionInfo", "direction": "in", "name": "info", "hubName": "live" },
        { "type": "http", "direction": "out", "name": "$return" },
    ] }]);
    let _folder = run_local(&rig, &functions, LocalOptions::default()).await;
    // One worker has listed the functions, and another waits for a debugger or the first call.
    rig.world.until(|| rig.workers.starts() == 2).await;
    assert_eq!(web.call("POST", "/api/negotiate", &[("host", PLAIN_HOST)], "").await.status, 401);

    let keys = web.manage("GET", "/functions/apps/dev/keys", "").await.json();
    let target = format!("/api/negotiate?code={}", keys["master"].as_str().unwrap());
    for (host, origin) in [(PLAIN_HOST, "http://localhost:8088"), (HOST, "https://live")] {
        let reply = web.call("POST", &target, &[("host", host)], "").await;
        assert_eq!(reply.json()["url"], format!("{origin}/client/?user=nobody"));
    }
    let status = web.manage("GET", "/functions/apps/dev", "").await.json();
    assert_eq!(status["functions"][0]["invocations"], 2);
    assert_eq!(web.manage("PUT", "/functions/apps/dev/settings", "{}").await.status, 409);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_test_event_reaches_any_trigger() {
    let (rig, web) = rig(handler(|function, invocation| {
        if function == "fails" {
            return throws("no temperature");
        }
        let returned = Some(invocation.inputs[0].1.clone());
        Ok(InvocationResult { outcome: Outcome::Success, outputs: Vec::new(), returned })
    }))
    .await;
    let of = |name: &str, trigger: Json| json!({ "name": name, "bindings": [trigger] });
    let functions = json!([
        of("one", json!({ "type": "eventHubTrigger", "name": "e", "cardinality": "one" })),
        of("many", json!({ "type": "eventHubTrigger", "name": "e", "cardinality": "many" })),
        of("twins", json!({ "type": "twinTrigger", "name": "e", "cardinality": "one" })),
        of("grid", json!({ "type": "eventGridTrigger", "name": "e" })),
        of("fails", json!({ "type": "timerTrigger", "name": "t", "schedule": "0 0 0 29 2 *" })),
        of(
            "client",
            json!({ "type": "signalRTrigger", "name": "c", "hubName": "live", "category": "messages", "event": "Add" })
        ),
    ]);
    rig.deploy("app", functions).await;
    rig.world.until(|| web.service.list()["apps"][0]["functions"] == 6).await;
    let keys = web.manage("GET", "/functions/apps/app/keys", "").await.json();
    let headers = [("x-functions-key", keys["master"].as_str().unwrap()), ("x-fleetline-wait", "true")];
    let ends = || [0, 1].map(|partition| rig.world.end(partition));
    let before = ends();
    for (function, input, pointer, expected) in [
        ("one", json!(r#"{"t":1}"#), "/returned", json!({ "t": 1 })),
        ("many", json!({ "t": 1 }), "/returned", json!([{ "t": 1 }])),
        ("twins", json!({ "tags": {} }), "/returned/deviceId", json!("d7")),
        ("grid", Json::Null, "/returned/data/deviceId", json!("d7")),
        ("fails", Json::Null, "/error", json!("no temperature")),
        ("client", json!([1, 2]), "/returned/Arguments", json!([1, 2])),
    ] {
        let body = json!({ "input": input, "deviceId": "d7", "properties": { "site": "north" } });
        let target = format!("/apps/app/admin/functions/{function}");
        let reply = web.call("POST", &target, &headers, body.to_string()).await;
        assert_eq!(reply.json().pointer(pointer), Some(&expected), "{function}: {}", reply.text());
    }
    let metadata = format!("{:?}", rig.workers.seen.lock()[0].2.metadata);
    assert!(metadata.contains("d7") && metadata.contains("north"), "{metadata}");
    assert_eq!(web.call("POST", "/apps/app/admin/functions/twins", &headers, "{}").await.status, 400);
    assert_eq!(web.call("POST", "/apps/app/admin/functions/one", &headers[1..], "{}").await.status, 401);
    assert_eq!((rig.workers.calls(), ends()), (6, before));
}
