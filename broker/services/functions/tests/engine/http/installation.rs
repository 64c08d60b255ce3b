//! Runtimes that are installed or updated while the node runs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::*;

const HELLO: &str = "/apps/app/api/hello/anna";

/// A node on which a failed start would keep the app from running for the rest of the test.
fn node() -> (Rig, Web) {
    let answer = handler(|_, _| responds(HttpMessage { status: Some(200), ..HttpMessage::default() }));
    let day = Duration::from_secs(24 * 60 * 60);
    let rig = Rig::with(1, 2, "fake", answer, |options| FunctionsOptions { backoff: (day, day), ..options });
    let web = Web { service: rig.services[0].clone() };
    (rig, web)
}

async fn deploy(rig: &Rig) {
    rig.deploy("app", functions()).await;
    rig.world.until(|| rig.services[0].list()["apps"][0]["functions"] == 5).await;
}

fn install(rig: &Rig, installation: Option<u64>) {
    *rig.workers.installation.lock() = installation;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_can_be_deployed_once_its_runtime_is_installed() {
    let (rig, web) = node();
    install(&rig, None);
    rig.services[0]
        .deploy("app", rig.archive(&functions(), &json!({})), Default::default())
        .await
        .unwrap_err();
    install(&rig, Some(1));
    deploy(&rig).await;
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployed_app_runs_once_its_runtime_works() {
    let (rig, web) = node();
    deploy(&rig).await;
    install(&rig, None);
    let reply = web.call("GET", HELLO, &[], "").await;
    assert!(reply.text().contains("workers are missing"), "{}", reply.text());

    *rig.workers.broken.lock() = Some("No module named 'grpc'".to_owned());
    install(&rig, Some(1));
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 503);

    *rig.workers.broken.lock() = None;
    install(&rig, Some(2));
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_answers_during_an_update_and_is_then_replaced() {
    let (rig, web) = node();
    deploy(&rig).await;
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 200);
    let counts = || (rig.workers.starts(), rig.workers.stops.load(Ordering::SeqCst));
    let (starts, stops) = counts();

    install(&rig, None);
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 200);
    assert_eq!(counts(), (starts, stops));

    install(&rig, Some(1));
    rig.world.until(|| counts() == (starts, stops + 1)).await;
    assert_eq!(web.call("GET", HELLO, &[], "").await.status, 200);
    assert_eq!(counts(), (starts + 1, stops + 1));
}
