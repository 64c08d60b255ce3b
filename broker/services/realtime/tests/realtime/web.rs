//! Negotiation, who gets in, pages of other origins, and requests that can't be.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_access::ip_filter::Access;
use fleetline_access::policy::default_policies;
use fleetline_hub::settings::HubSettings;
use fleetline_realtime::SETTING;
use fleetline_realtime_protocol::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::integration::client::{
    Client, Wants, client_token, connect, negotiate, open, raw_token, request, rest, rest_request, send,
};
use crate::integration::events::{call, functions};
use crate::integration::world::{ENDPOINT, World};

#[tokio::test]
async fn negotiation_in_both_versions() {
    let (world, nodes) = World::cluster(1).await;
    let service = &nodes[0].service;
    let token = client_token(&world, service, "chat", None);
    let path = "/client/negotiate?hub=chat&negotiateVersion=7&useStatefulReconnect=true";
    let reply = send(service, request("POST", path, Some(&token), "")).await;
    assert_eq!((reply.status, reply.header("content-type")), (200, "application/json"));
    let body = reply.json();
    assert_eq!(body["negotiateVersion"], 1);
    assert_eq!(body["useStatefulReconnect"], true);
    assert_eq!(body["availableTransports"].as_array().map(Vec::len), Some(3));
    assert_ne!(body["connectionId"], body["connectionToken"]);

    let reply = send(service, request("POST", "/client/negotiate?hub=chat", Some(&token), "")).await;
    let body = reply.json();
    assert_eq!(body["negotiateVersion"], 0);
    assert!(body.get("connectionToken").is_none() && body.get("useStatefulReconnect").is_none());
    // The id of a client of version 0 opens the connection.
    let id = body["connectionId"].as_str().expect("id");
    let client = Client::with(&world, &nodes[0], &Wants { id: Some(id), ..Wants::of("chat") }).await;
    assert_eq!(open(&world, &nodes[0], &Wants { id: Some(id), ..Wants::of("chat") }).await.err(), Some(409));
    drop(client);
}

#[tokio::test]
async fn only_good_tokens_open() {
    let (world, nodes) = World::cluster(1).await;
    let service = &nodes[0].service;
    let now = world.now_secs();
    let aud = format!("{ENDPOINT}/client/?hub=chat");
    let hs256 = json!({ "alg": "HS256" });
    let good = json!({ "aud": aud, "exp": now + 60 });
    let signed = raw_token(service, &hs256, &good);
    let mut forged = signed.clone();
    forged.replace_range(forged.len() - 4.., "AAAA");
    let unsigned = format!(
        "{}.",
        raw_token(service, &json!({ "alg": "none" }), &good).rsplit_once('.').expect("parts").0
    );
    let bad = [
        forged,
        unsigned,
        raw_token(service, &json!({ "alg": "RS256" }), &good),
        raw_token(service, &hs256, &json!({ "aud": aud, "exp": now })),
        raw_token(service, &hs256, &json!({ "aud": aud })),
        raw_token(
            service,
            &hs256,
            &json!({ "aud": format!("{ENDPOINT}/client/?hub=other"), "exp": now + 60 }),
        ),
        raw_token(service, &hs256, &json!({ "aud": "https://other/client/?hub=chat", "exp": now + 60 })),
        raw_token(service, &hs256, &json!({ "aud": aud, "exp": now + 60, "nbf": now + 3_600 })),
        "x".repeat(20_000),
        "a.b.c".to_owned(),
        String::new(),
    ];
    let path = "/client/negotiate?hub=chat&negotiateVersion=1";
    assert_eq!(send(service, request("POST", path, Some(&signed), "")).await.status, 200);
    for token in &bad {
        let reply = send(service, request("POST", path, Some(token), "")).await;
        assert_eq!((reply.status, reply.header("www-authenticate")), (401, "Bearer"), "{token}");
        let wants = Wants { token: Some(token.clone()), ..Wants::of("chat") };
        assert_eq!(open(&world, &nodes[0], &wants).await.err(), Some(401), "{token}");
        let reply =
            send(service, request("POST", "/api/v1/hubs/chat", Some(token), "{\"target\":\"t\"}")).await;
        assert_eq!(reply.status, 401, "{token}");
    }
    assert_eq!(send(service, request("POST", path, None, "")).await.status, 401);
    let by_query = format!("{path}&access_token={signed}");
    assert_eq!(send(service, request("POST", &by_query, None, "")).await.status, 200);
    // A client's token is none of a backend.
    let reply =
        send(service, request("POST", "/api/v1/hubs/chat", Some(&signed), "{\"target\":\"t\"}")).await;
    assert_eq!(reply.status, 401);
}

#[tokio::test]
async fn keys_are_made_once_and_may_change() {
    let (world, nodes) = World::cluster(3).await;
    let strings: Vec<_> = nodes.iter().map(|node| node.service.connection_string()).collect();
    assert!(strings.iter().all(|string| *string == strings[0]), "{strings:?}");
    let string = strings[0].clone().expect("keys");
    assert!(string.starts_with("Endpoint=https://hub.test;AccessKey="), "{string}");
    let (url, token) =
        nodes[1].service.negotiate("Chat", Some("u"), &[], std::time::Duration::from_secs(60)).expect("keys");
    assert_eq!(url, "https://hub.test/client/?hub=chat");
    let path = "/client/negotiate?hub=chat";
    assert_eq!(send(&nodes[2].service, request("POST", path, Some(&token), "")).await.status, 200);

    world.set(SETTING, r#"{"accessKeys":{"primary":"new key"}}"#);
    while nodes[2].service.connection_string().is_none_or(|string| !string.contains("new key")) {
        tokio::task::yield_now().await;
    }
    assert_eq!(send(&nodes[2].service, request("POST", path, Some(&token), "")).await.status, 401);
}

/// The console's hub: open to tokens that the console gives out, and as long as those say.
#[tokio::test(start_paused = true)]
async fn the_console_is_not_for_everybody() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let hour = std::time::Duration::from_secs(3_600);
    let wants = |token: &str| Wants { token: Some(token.to_owned()), ..Wants::of("console") };
    for (_, token) in [
        (String::new(), client_token(&world, &node.service, "console", Some("service"))),
        node.service.negotiate("Console", Some("service"), &[], hour).expect("keys"),
    ] {
        assert_eq!(open(&world, node, &wants(&token)).await.err(), Some(403));
        let negotiate = request("POST", "/client/negotiate?hub=Console", Some(&token), "");
        assert_eq!(send(&node.service, negotiate).await.status, 403);
    }
    let until = world.now_secs() + 60;
    let (_, good) = node.service.negotiate_console("service", hour, until).expect("keys");
    // The proof is good for nobody else, and for no longer.
    let payload: serde_json::Value = {
        let part = good.split('.').nth(1).expect("payload");
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).expect("base64")).expect("json")
    };
    for (name, value) in [("asrs.s.uid", json!("other")), ("asrs.s.aeo", json!(until + 1))] {
        let mut changed = payload.clone();
        changed[name] = value;
        let forged = raw_token(&node.service, &json!({ "alg": "HS256" }), &changed);
        assert_eq!(open(&world, node, &wants(&forged)).await.err(), Some(403), "{name}");
    }
    let mut client = Client::with(&world, node, &wants(&good)).await;

    for (method, path, target, status) in [
        ("POST", "/api/v1/hubs/console", "tick", 403),
        ("POST", "/api/hubs/Console/:send?api-version=2022-06-01", "records", 403),
        ("PUT", "/api/v1/hubs/console/groups/g/users/service", "", 403),
        ("POST", "/api/hubs/console/:closeConnections?api-version=2022-06-01", "", 403),
        ("POST", "/api/v1/hubs/console", "alarm", 202),
    ] {
        let body = format!("{{\"target\":\"{target}\",\"arguments\":[1]}}");
        assert_eq!(rest(&world, node, method, path, &body).await.status, status, "{method} {path}");
    }
    assert_eq!(client.call().await.0, "alarm");
    let start = tokio::time::Instant::now();
    let end = loop {
        match client.message().await {
            Ok(Message::Ping) => client.say(&Message::Ping).await,
            other => break other,
        }
    };
    assert!(matches!(end, Ok(Message::Close { .. })), "{end:?}");
    assert_eq!(start.elapsed().as_secs(), 60);
}

/// The page must then ask the console for a new token, which authorizes its user again.
#[tokio::test(start_paused = true)]
async fn a_change_of_access_ends_the_feed_of_the_console() {
    type Change = fn(&mut HubSettings);
    let changes: [Change; 3] = [
        |settings| settings.policies = default_policies(|| "bmV3IGtleQ==".to_owned()),
        |settings| settings.access = Access::nobody(),
        |settings| settings.sign_in.issuer = "https://login.test".to_owned(),
    ];
    for change in changes {
        let (world, nodes) = World::cluster(1).await;
        let node = &nodes[0];
        let new_token = || {
            let (hour, until) = (std::time::Duration::from_secs(3_600), world.now_secs() + 600);
            let (_, token) = node.service.negotiate_console("service", hour, until).expect("keys");
            Wants { token: Some(token), ..Wants::of("console") }
        };
        let before = new_token();
        let mut client = Client::with(&world, node, &before).await;
        world.hub.set(change);
        let start = tokio::time::Instant::now();
        let end = client.message().await;
        assert!(matches!(end, Ok(Message::Close { .. })), "{end:?}");
        assert!(start.elapsed().as_secs() <= 1, "on the paused clock");
        assert_eq!(open(&world, node, &before).await.err(), Some(403));
        assert!(open(&world, node, &new_token()).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_message_is_refused_if_its_key_was_revoked() {
    for (is_revoked, expected) in [(false, b"HTTP/1.1 202"), (true, b"HTTP/1.1 401")] {
        let (world, nodes) = World::cluster(1).await;
        let (path, body) = ("/api/v1/hubs/chat", r#"{"target":"t","arguments":[1]}"#);
        let signed = rest_request(&world, &nodes[0], "POST", path, body);
        let login = signed.headers()["authorization"].to_str().expect("text");
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: hub.test\r\nauthorization: {login}\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let mut io = connect(&nodes[0].service);
        io.write_all(head.as_bytes()).await.expect("head");
        let mut status = [0; 12];
        // The clock is paused, so this limit passes as soon as nothing else can happen.
        let early = tokio::time::timeout(std::time::Duration::from_secs(1), io.read_exact(&mut status)).await;
        assert!(early.is_err());
        if is_revoked {
            world.set(SETTING, r#"{"accessKeys":{"primary":"new key"}}"#);
        }
        io.write_all(body.as_bytes()).await.expect("body");
        io.read_exact(&mut status).await.expect("status");
        assert_eq!(&status, expected);
    }
}

#[tokio::test]
async fn pages_of_other_origins() {
    let (world, nodes) = World::cluster(1).await;
    let service = &nodes[0].service;
    let ask = |method: &str, path: &str, origin: &str, token: Option<&str>| {
        let mut request = request(method, path, token, "");
        request.headers_mut().insert("origin", origin.parse().expect("origin"));
        request
    };
    let mut preflight = ask("OPTIONS", "/client/negotiate?hub=chat", "https://app.example", None);
    let headers = "authorization,x-signalr-user-agent".parse().expect("headers");
    preflight.headers_mut().insert("access-control-request-headers", headers);
    let reply = send(service, preflight).await;
    assert_eq!(reply.status, 204);
    assert_eq!(reply.header("access-control-allow-origin"), "https://app.example");
    assert_eq!(reply.header("access-control-allow-credentials"), "true");
    assert_eq!(reply.header("access-control-allow-headers"), "authorization,x-signalr-user-agent");
    assert!(reply.header("access-control-allow-methods").contains("DELETE"));
    for path in ["/api/v1/hubs/chat", "/client/?hub=chat"] {
        let reply = send(service, ask("OPTIONS", path, "https://app.example", None)).await;
        assert_eq!((reply.status, reply.header("access-control-allow-origin")), (204, "https://app.example"));
    }
    // A page has to be able to read refusals too.
    let reply = send(service, ask("POST", "/client/negotiate?hub=chat", "https://app.example", None)).await;
    assert_eq!((reply.status, reply.header("access-control-allow-origin")), (401, "https://app.example"));
    assert_eq!(reply.header("vary"), "Origin");

    world.set(SETTING, r#"{"accessKeys":{"primary":"p"},"allowedOrigins":["https://mine"]}"#);
    while service.connection_string().is_none_or(|string| !string.contains("AccessKey=p;")) {
        tokio::task::yield_now().await;
    }
    let allowed = |origin: &'static str| {
        let request = ask("OPTIONS", "/client/?hub=chat", origin, None);
        async move { send(service, request).await.header("access-control-allow-origin").to_owned() }
    };
    assert_eq!(allowed("https://mine").await, "https://mine");
    assert_eq!(allowed("https://other").await, "");
}

#[tokio::test]
async fn statuses_of_the_dispatcher() {
    let (world, nodes) = World::cluster(1).await;
    let service = &nodes[0].service;
    let token = client_token(&world, service, "chat", None);
    let (_, id) = negotiate(&world, &nodes[0], "chat", None).await;
    let _client = Client::with(&world, &nodes[0], &Wants { id: Some(&id), ..Wants::of("chat") }).await;
    let (_, fresh) = negotiate(&world, &nodes[0], "chat", None).await;
    let ask = |method: &'static str, query: String| {
        let request =
            request(method, &format!("/client/?hub=chat{query}"), Some(&token), "{\"type\":6}\u{1e}");
        async move { send(service, request).await }
    };
    for (method, query, status) in [
        ("GET", String::new(), 400),
        ("POST", String::new(), 400),
        ("DELETE", String::new(), 400),
        ("PUT", format!("&id={id}"), 405),
        ("GET", "&id=unknown".to_owned(), 404),
        ("POST", format!("&id={}x", &id[..id.len() - 1]), 404),
        ("GET", format!("&id={id}"), 400),
        ("POST", format!("&id={id}"), 405),
        ("DELETE", format!("&id={id}"), 400),
        ("POST", format!("&id={fresh}"), 404),
        ("DELETE", format!("&id={fresh}"), 400),
    ] {
        assert_eq!(ask(method, query.clone()).await.status, status, "{method} {query}");
    }
    assert_eq!(&ask("GET", String::new()).await.body[..], b"Connection ID required");
    assert_eq!(&ask("GET", "&id=unknown".to_owned()).await.body[..], b"No Connection with that ID");
    let wrong = request("GET", "/client/negotiate?hub=chat", Some(&token), "");
    assert_eq!(send(service, wrong).await.status, 405);
    let wrong = request("POST", "/client/negotiate?hub=1", Some(&token), "");
    assert_eq!(send(service, wrong).await.status, 400);
}

#[tokio::test]
async fn a_hub_may_have_fewer_transports() {
    let (world, nodes) = World::cluster(1).await;
    let service = &nodes[0].service;
    world.set(SETTING, r#"{"accessKeys":{"primary":"p"},"hubs":{"chat":{"transports":["LongPolling"]}}}"#);
    while service.connection_string().is_none_or(|string| !string.contains("AccessKey=p;")) {
        tokio::task::yield_now().await;
    }
    let token = client_token(&world, service, "chat", None);
    let reply = send(service, request("POST", "/client/negotiate?hub=chat", Some(&token), "")).await;
    assert_eq!(reply.json()["availableTransports"].as_array().map(Vec::len), Some(1));
    assert_eq!(open(&world, &nodes[0], &Wants::of("chat")).await.err(), Some(404));
    assert!(open(&world, &nodes[0], &Wants::of("other")).await.is_ok());
}

#[tokio::test]
async fn oversized_requests_are_refused() {
    let (world, nodes) = World::cluster(1).await;
    let body = format!("{{\"target\":\"t\",\"arguments\":[\"{}\"]}}", "x".repeat(1 << 20));
    assert_eq!(rest(&world, &nodes[0], "POST", "/api/v1/hubs/chat", &body).await.status, 413);
    let (_, id) = negotiate(&world, &nodes[0], "chat", None).await;
    let token = client_token(&world, &nodes[0].service, "chat", None);
    let path = format!("/client/?hub=chat&id={id}");
    assert_eq!(send(&nodes[0].service, request("GET", &path, Some(&token), "")).await.status, 200);
    let big = "x".repeat(1_100 << 10);
    assert_eq!(send(&nodes[0].service, request("POST", &path, Some(&token), &big)).await.status, 413);
}

#[tokio::test]
async fn the_size_of_a_message_is_a_setting() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let (functions, _events) = functions();
    node.service.on_client_event(functions);
    let takes = async |bytes: usize| {
        let mut client = Client::join(&world, node, "chat", None).await;
        let arguments = format!("[\"{}\"]", "x".repeat(bytes));
        client.say(&Message::Invocation(call(Some("1"), "void", &arguments))).await;
        matches!(client.message().await, Ok(Message::Completion(_)))
    };
    assert!(takes(1_000_000).await);
    assert!(!takes(1 << 20).await);
    world.set(SETTING, r#"{"accessKeys":{"primary":"p"},"maxMessageBytes":2000000}"#);
    while node.service.connection_string().is_none_or(|string| !string.contains("AccessKey=p;")) {
        tokio::task::yield_now().await;
    }
    assert!(takes(1_900_000).await);
    assert!(!takes(2_000_000).await);
}
