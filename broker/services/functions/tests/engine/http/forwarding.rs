//! Calls that reach a node without workers.

use super::*;

/// A node without workers for an app forwards its calls, so each call behind a load balancer is answered. Callers are
/// authorized as usual. If no node can run the app, the response says so.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_workers() {
    let answer = handler(|_, invocation| {
        let Value::Http(message) = &invocation.inputs[0].1 else { panic!("{invocation:?}") };
        let body = message.body.clone();
        responds(HttpMessage {
            status: Some(201),
            headers: vec![("X-Out".into(), "1".into())],
            body,
            ..HttpMessage::default()
        })
    });
    let mut rig = Rig::with(2, 2, ALL_BUT_LAST, answer, |options| options);
    rig.deploy("app", functions()).await;
    let web = Web { service: rig.services[1].clone() };
    rig.world.until(|| rig.services.iter().all(|service| service.list()["apps"][0]["functions"] == 5)).await;
    for _ in 0..2 {
        let reply = web.call("POST", "/apps/app/api/hello/anna?a=1", &[("x-in", "2")], "body").await;
        assert_eq!((reply.status, reply.text(), reply.headers["x-out"].as_str()), (201, "body", "1"));
    }
    let seen = rig.workers.seen.lock().clone();
    let Value::Http(message) = &seen[0].2.inputs[0].1 else { panic!("{seen:?}") };
    assert_eq!(
        (seen[0].0, message.url.as_str()),
        (1, format!("https://{HOST}/apps/app/api/hello/anna?a=1").as_str())
    );
    assert_eq!(web.call("GET", "/apps/app/api/secret", &[], "").await.status, 401);
    rig.kill(1);
    let reply = web.call("GET", "/apps/app/api/hello/anna", &[], "").await;
    assert_eq!(reply.status, 503);
    assert!(reply.text().contains("workers are missing on all reachable nodes"), "{}", reply.text());
    let status = web.service.status("app").await.unwrap();
    let node = status["nodes"].as_array().unwrap().iter().find(|node| node["node"] == 2).unwrap();
    let worker = node["worker"].as_str().unwrap();
    assert!(
        worker.contains("workers are missing on this node") && worker.contains("--workers DIR"),
        "{worker}"
    );
}
