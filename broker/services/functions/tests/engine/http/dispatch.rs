//! The limits of functions, forwarded events, and requests during deployments and shutdowns.

use tokio::sync::watch;

use super::*;

const HELLO: &str = "/apps/app/api/hello/anna";
const OTHER: &str = "/apps/app/api/hello/new";

/// The function `hello` takes until the sender is dropped.
fn slow() -> (watch::Sender<()>, Handler) {
    let (release, released) = watch::channel(());
    let handler: Handler = Arc::new(move |_, function, _| {
        let mut released = released.clone();
        Box::pin(async move {
            if function == "hello" {
                released.changed().await.unwrap_err();
            }
            outputs(&[])
        })
    });
    (release, handler)
}

fn get(rig: &Rig, target: &'static str) -> JoinHandle<u16> {
    let web = Web { service: rig.services[0].clone() };
    tokio::spawn(async move { web.call("GET", target, &[], "").await.status })
}

async fn until_hosted(rig: &Rig, functions: usize) {
    let is_hosted = |node: &Arc<Functions>| node.list()["apps"][0]["functions"] == functions;
    rig.world.until(|| rig.services.iter().all(is_hosted)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_at_its_limits_leaves_room_for_another() {
    let setting = |name: &str| BTreeMap::from([(name.to_owned(), "2".to_owned())]);
    for (concurrency, settings) in [
        (2, BTreeMap::new()),
        (64, setting("FLEETLINE_MAX_CONCURRENCY")),
        (64, setting("FLEETLINE_MAX_CONCURRENCY__hello")),
    ] {
        let (release, handler) = slow();
        let limited = |options| FunctionsOptions { concurrency, http_outstanding: 3, ..options };
        let rig = Rig::with(1, 1, "fake", handler, limited);
        rig.services[0].deploy("app", rig.archive(&functions(), &json!({})), settings).await.unwrap();
        until_hosted(&rig, 5).await;
        let (refused, _, waiting) = futures::future::select_all((0..4).map(|_| get(&rig, HELLO))).await;
        assert_eq!(refused.unwrap(), 429);
        rig.world.until(|| rig.workers.calls() >= 2).await;
        assert_eq!((get(&rig, OTHER).await.unwrap(), rig.workers.calls()), (204, 3));
        drop(release);
        for request in waiting {
            assert_eq!(request.await.unwrap(), 204);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_with_a_high_limit_can_not_fill_the_worker() {
    let (_release, handler) = slow();
    let rig = Rig::with(1, 1, "fake", handler, |options| FunctionsOptions {
        concurrency: 1000,
        http_outstanding: 1000,
        ..options
    });
    rig.deploy("app", functions()).await;
    until_hosted(&rig, 5).await;
    let _waiting: Vec<_> = (0..300).map(|_| get(&rig, HELLO)).collect();
    // Each of the other four functions keeps 25 of the 256 places.
    rig.world.until(|| rig.workers.calls() >= 156).await;
    assert_eq!((get(&rig, OTHER).await.unwrap(), rig.workers.calls()), (204, 157));
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_outlast_deployments_and_the_ninth_replacement_waits() {
    let (release, handler) = slow();
    let rig = Rig::new(1, 1, handler);
    let deploy = async |version: usize| {
        let mut functions = functions();
        let extra =
            |n| json!({ "name": format!("f{n}"), "bindings": [{ "type": "httpTrigger", "name": "r" }] });
        functions.as_array_mut().unwrap().extend((0..version).map(extra));
        rig.deploy("app", functions).await;
    };
    let mut requests = Vec::new();
    for version in 1..=9 {
        deploy(version).await;
        until_hosted(&rig, 5 + version).await;
        requests.push(get(&rig, HELLO));
        rig.world.until(|| rig.workers.calls() == version).await;
    }
    deploy(10).await;
    let node = &rig.services[0];
    while !node.logs("app", None, 100).await.unwrap().iter().any(|line| line.message.contains("change waits"))
    {
        tokio::task::yield_now().await;
    }
    assert!(!node.has_http_function("app", "f9"));
    drop(release);
    for request in requests {
        assert_eq!(request.await.unwrap(), 204);
    }
    rig.world.until(|| node.has_http_function("app", "f9")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_shuts_down_answers_503() {
    let (rig, web) = deployed(handler(|_, _| outputs(&[]))).await;
    rig.services[0].stop().await;
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 503);
    assert!(web.service.http.owns("app.hub.example", "/api/hello/anna"));
    assert!(!web.service.http.owns(HOST, "/api/hello/anna"));
    assert_eq!(web.call("GET", "/api/hello/anna", &[("host", "app.hub.example")], "").await.status, 503);
    assert_eq!(web.call("GET", "/apps/none/api/hello/anna", &[], "").await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_workers_forwards_events_from_level_5_on() {
    let answer = handler(|_, invocation| match &invocation.metadata[0].1 {
        value if *value == Value::json(&json!("bad")) => throws("no such button"),
        value => Ok(InvocationResult {
            outcome: Outcome::Success,
            outputs: Vec::new(),
            returned: Some(value.clone()),
        }),
    });
    let rig = Rig::with(2, 1, ALL_BUT_LAST, answer, |options| options);
    let press = json!({ "type": "signalRTrigger", "name": "c", "hubName": "chat", "category": "messages",
        "event": "press", "parameterNames": ["button"] });
    rig.deploy("app", json!([{ "name": "press", "bindings": [press] }, functions()[4]])).await;
    until_hosted(&rig, 2).await;
    let web = Web { service: rig.services[1].clone() };
    let keys = web.manage("GET", "/functions/apps/app/keys", "").await.json();
    let hook = format!(
        "/apps/app/runtime/webhooks/eventgrid?functionName=grid&code={}",
        keys["master"].as_str().unwrap()
    );
    let press = async |button: &str| {
        let (hub, category, event) = ("chat".into(), "messages".into(), "press".into());
        let arguments = json!([button]).to_string().into();
        web.service
            .on_client_event(ClientEvent { hub, category, event, arguments, ..ClientEvent::default() })
            .await
    };
    assert_eq!(press("on").await, Some(ClientReply::Result(r#""on""#.into())));
    assert_eq!(press("bad").await, Some(ClientReply::Error("no such button".into())));
    assert_eq!(web.call("POST", &hook, &[], r#"{"data":1}"#).await.status, 202);
    assert_eq!(rig.workers.seen.lock().iter().map(|(node, ..)| *node).collect::<Vec<_>>(), [1; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_event_with_a_rejected_output_gets_the_answer_of_a_local_event() {
    let answer = handler(|_, _| outputs(&[("commands", json!({ "deviceId": "unknown", "body": "on" }))]));
    let rig = Rig::with(2, 1, ALL_BUT_LAST, answer, |options| options);
    let bindings = json!([
        { "type": "eventGridTrigger", "name": "event" },
        { "type": "command", "direction": "out", "name": "commands" },
    ]);
    rig.deploy("app", json!([{ "name": "grid", "bindings": bindings }])).await;
    until_hosted(&rig, 1).await;
    for service in &rig.services {
        let web = Web { service: service.clone() };
        let keys = web.manage("GET", "/functions/apps/app/keys", "").await.json();
        let key = keys["master"].as_str().unwrap();
        let hook = format!("/apps/app/runtime/webhooks/eventgrid?functionName=grid&code={key}");
        let reply = web.call("POST", &hook, &[], r#"{"data":1}"#).await;
        assert_eq!((reply.status, reply.text().contains("the command for unknown")), (400, true));
    }
}
