//! The host's features around an app's functions: CORS, the admin routes, shared paths and uploads.

use super::*;

const PAGE: &str = "https://page.example";

/// Deploys the first app of a rig, and waits until every node hosts it.
async fn host(rig: &Rig, app: &str, archive: Bytes, settings: &[(&str, &str)]) {
    let settings = settings.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    rig.services[0].deploy(app, archive, settings).await.unwrap();
    rig.world
        .until(|| {
            rig.services.iter().all(|service| service.list()["apps"][0]["functions"].as_u64() > Some(0))
        })
        .await;
}

fn cors_of(reply: &Reply) -> (u16, Option<&str>, Option<&str>) {
    let header = |name: &str| reply.headers.get(name).map(String::as_str);
    (reply.status, header("access-control-allow-origin"), header("access-control-allow-credentials"))
}

#[tokio::test(flavor = "multi_thread")]
async fn cors_follows_the_settings() {
    for (origins, credentials, expected) in [
        (r#"["https://page.example"]"#, "True", (204, Some(PAGE), Some("true"))),
        (PAGE, "false", (204, Some(PAGE), None)),
        ("*", "true", (204, Some("*"), None)),
        ("https://page.example:8443", "true", (403, None, None)),
        ("", "true", (401, None, None)),
    ] {
        let (rig, web) = rig(handler(|_, _| outputs(&[]))).await;
        let settings = [("CORS_ALLOWED_ORIGINS", origins), ("CORS_SUPPORT_CREDENTIALS", credentials)];
        host(&rig, "app", rig.archive(&functions(), &json!({})), &settings).await;
        let asked = [("origin", PAGE), ("access-control-request-method", "PUT")];
        let preflight = web.call("OPTIONS", "/apps/app/api/secret", &asked, "").await;
        assert_eq!((cors_of(&preflight), rig.workers.calls()), (expected, 0), "{origins}");
        for (target, status) in [("/apps/app/api/hello/anna", 204), ("/apps/app/api/secret", 401)] {
            let reply = web.call("GET", target, &asked[..1], "").await;
            assert_eq!(cors_of(&reply), (status, expected.1, expected.2), "{origins}");
            assert_eq!(reply.headers.contains_key("vary"), !origins.is_empty());
        }
    }
}

/// The requests go to a node without workers.
#[tokio::test(flavor = "multi_thread")]
async fn the_master_key_runs_a_timer_now() {
    let rig = Rig::with(2, 2, ALL_BUT_LAST, handler(|_, _| outputs(&[])), |options| options);
    let functions = json!([
        { "name": "rare", "bindings": [{ "type": "timerTrigger", "name": "t", "schedule": "0 0 0 29 2 *" }] },
        { "name": "web", "bindings": [{ "type": "httpTrigger", "name": "r" }] },
    ]);
    host(&rig, "app", rig.archive(&functions, &json!({})), &[]).await;
    let web = Web { service: rig.services[1].clone() };
    let keys = web.manage("GET", "/functions/apps/app/keys", "").await.json();
    let (master, ordinary) = (keys["master"].as_str().unwrap(), keys["host"]["default"].as_str().unwrap());
    for (method, path, key, status) in [
        ("GET", "host/status", ordinary, 401),
        ("POST", "functions/rare", ordinary, 401),
        ("GET", "functions/rare", master, 405),
        ("POST", "functions/missing", master, 404),
        ("POST", "functions/web", master, 400),
        ("POST", "functions/rare", master, 202),
    ] {
        assert_eq!(rig.workers.calls(), 0);
        let reply = web.call(method, &format!("/apps/app/admin/{path}?code={key}"), &[], "{}").await;
        assert_eq!(reply.status, status, "{method} {path}");
    }
    rig.world.until(|| rig.workers.seen.lock().iter().any(|seen| seen.0 == 1 && seen.1 == "rare")).await;
    assert!(
        web.service.http.owns("app.hub.example", "/admin/host/status")
            && !web.service.http.owns(HOST, "/admin/host/status")
    );
    let headers = [("host", "app.hub.example"), ("x-functions-key", master)];
    assert_eq!(web.call("GET", "/admin/host/status", &headers, "").await.json()["state"], "Running");
}

/// Release 0.2.0 allowed these routes. The app is named like the hub, so it answers under the hub's host name too.
#[tokio::test(flavor = "multi_thread")]
async fn apps_keep_paths_that_the_hub_uses_too() {
    let prefixes = "streams routing routingEndpointsHealth subscriptions enrollments enrollmentGroups registrations \
                    updates workflows DEFAULT/controller/v1 admin/functions";
    let functions = json!([{ "name": "own", "bindings": [{ "type": "httpTrigger", "name": "r", "authLevel": "anonymous" }] }]);
    for prefix in prefixes.split(' ') {
        let (rig, web) = rig(handler(|_, _| outputs(&[]))).await;
        let host_json = json!({ "extensions": { "http": { "routePrefix": prefix } } });
        host(&rig, "hub", rig.archive(&functions, &host_json), &[]).await;
        let path = format!("/{prefix}/own");
        for name in [HOST, "hub.other.example"] {
            assert!(web.service.http.owns(name, &path), "{name}{path}");
            assert_eq!(web.call("GET", &path, &[("host", name)], "").await.status, 204, "{name}{path}");
        }
        assert!(
            !web.service.http.owns("localhost", &path)
                && !web.service.http.owns(HOST, &format!("/{prefix}/other/path"))
        );
        assert!(!web.service.http.claims(&Method::POST, "/streams/alarms/api/events"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_app_answers_under_every_host_name() {
    let (rig, web) = rig(handler(|_, _| outputs(&[]))).await;
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("functions.json"), functions().to_string()).unwrap();
    let task = tokio::spawn(web.service.clone().run_local(
        "dev",
        folder.path().to_owned(),
        Default::default(),
        Arc::new(|_| {}),
    ));
    rig.world.until(|| web.service.http.owns("localhost:7071", "/api/hello/anna")).await;
    let reply = web.call("GET", "/api/hello/anna", &[("host", "localhost:7071")], "").await;
    assert_eq!((reply.status, reply.headers.get("content-security-policy")), (204, None));
    task.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_are_limited_in_size_and_idle_time() {
    let rig = Rig::with(1, 1, "fake", handler(|_, _| outputs(&[])), |options| FunctionsOptions {
        archive_bytes_max: 4,
        http_body_timeout: std::time::Duration::from_secs(1),
        ..options
    });
    let web = Web { service: rig.services[0].clone() };
    assert!(
        web.service
            .deploy("app", "abcde".into(), Default::default())
            .await
            .unwrap_err()
            .to_string()
            .contains("limit of 4 bytes")
    );
    for (length, status) in [(5, b"HTTP/1.1 413"), (4, b"HTTP/1.1 408")] {
        let (mut client, _server) = web.serve();
        let token = token("iothubowner");
        let request = format!(
            "POST /functions/apps/app HTTP/1.1\r\nauthorization: {token}\r\ncontent-length: {length}\r\n\r\nab"
        );
        client.write_all(request.as_bytes()).await.unwrap();
        let mut line = [0; 12];
        client.read_exact(&mut line).await.unwrap();
        assert_eq!(&line, status);
    }
    assert_eq!(rig.world.documents("fn/a/"), []);
}

/// The fake worker echoes the request at once, and returns its outputs afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_response_waits_for_outputs() {
    for (kind, fails, status) in [("fake", false, 200), ("fake", true, 500), ("node", true, 500)] {
        let answer = handler(
            move |_, _| if fails { throws("late") } else { outputs(&[("stream", json!({ "x": 1 }))]) },
        );
        let rig = Rig::with(1, 1, kind, answer, |options| options);
        rig.workers.stream.store(true, std::sync::atomic::Ordering::SeqCst);
        let bindings = json!([
            { "type": "httpTrigger", "direction": "in", "name": "req", "authLevel": "anonymous" },
            { "type": "eventHub", "direction": "out", "name": "stream" },
        ]);
        host(&rig, "app", rig.archive(&json!([{ "name": "f", "bindings": bindings }]), &json!({})), &[])
            .await;
        let reply =
            Web { service: rig.services[0].clone() }.call("POST", "/apps/app/api/f", &[], "echo").await;
        assert_eq!((reply.status, reply.text() == "echo"), (status, status == 200), "{kind}");
        assert_eq!(rig.world.records_from("functionOutput").len(), usize::from(!fails));
    }
}
