//! hawkBit's device API, with one test for each thing that SWUpdate, RAUC, Zephyr or Hara depends on.

use fleetline_access::peer::ShownCertificate;
use fleetline_devices::{AuthKind, AuthRow, CertificateProof};
use fleetline_updates::token;
use http::Method;
use serde_json::{Value, json};

use super::kit::{Answer, Client, Cluster, HOST, IMAGE, connect, pass_minutes, sha256};
use crate::testkit::{KEY, until};

pub(super) const BASE: &str = "/DEFAULT/controller/v1/d0";

/// The client of the device `d0`. It uses one connection for all requests, as Zephyr does.
pub(super) struct Device {
    client: Client,
    authorization: String,
}

impl Device {
    pub(super) async fn new(cluster: &Cluster) -> Device {
        Device {
            client: cluster.connect().await,
            authorization: format!("TargetToken {}", token::derive(KEY).unwrap()),
        }
    }

    pub(super) async fn send(&mut self, line: &str, body: &str) -> Answer {
        self.client.send(line, &[("authorization", &self.authorization)], body.to_owned()).await
    }

    pub(super) async fn links(&mut self) -> Vec<String> {
        self.send(&format!("GET {BASE}"), "").await.json()["_links"]
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect()
    }

    pub(super) async fn deployment(&mut self, id: u64) -> Answer {
        self.send(&format!("GET {BASE}/deploymentBase/{id}?c=-2129030598"), "").await
    }

    pub(super) async fn feedback(
        &mut self,
        action: &str,
        id: u64,
        execution: &str,
        finished: &str,
    ) -> Answer {
        let status =
            json!({ "execution": execution, "result": { "finished": finished }, "details": ["a", "b\n"] });
        self.send(&format!("POST {BASE}/{action}/{id}/feedback"), &json!({ "status": status }).to_string())
            .await
    }

    pub(super) async fn attributes(&mut self, body: Value) -> Answer {
        self.send(&format!("PUT {BASE}/configData"), &body.to_string()).await
    }
}

/// A hub with the rollout `r`, and a device that has its offer and has sent its attributes.
async fn offered() -> (Cluster, Device, u64) {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let id = cluster.start("r", json!({})).await;
    cluster.until_counts("r", json!({ "offered": 1 })).await;
    let mut device = Device::new(&cluster).await;
    assert_eq!(device.attributes(json!({ "data": {} })).await.status, 200);
    (cluster, device, id)
}

/// The same, after the device has started and the rollout was removed.
async fn cancelled() -> (Cluster, Device, u64) {
    let (cluster, mut device, id) = offered().await;
    device.deployment(id).await;
    cluster.call("POST /hub/rollouts/r/stop").await;
    cluster.call("DELETE /hub/rollouts/r").await;
    until(async || cluster.offer("d0").is_null()).await;
    (cluster, device, id)
}

fn artifact(deployment: &Value) -> &Value {
    &deployment["deployment"]["chunks"][0]["artifacts"][0]
}

#[tokio::test(start_paused = true)]
async fn a_whole_update_uses_one_connection_and_every_answer_is_200_with_a_length() {
    let (cluster, mut device, id) = offered().await;
    let poll = device.send(&format!("GET {BASE}"), "").await;
    assert_eq!(poll.json()["config"]["polling"]["sleep"], "00:00:05");
    let link = poll.json()["_links"]["deploymentBase"]["href"].take();
    let deployment = device.send(&format!("GET {}", link.as_str().unwrap()), "").await;
    cluster.until_counts("r", json!({ "started": 1 })).await;
    let url = artifact(&deployment.json())["_links"]["download-http"]["href"].as_str().unwrap().to_owned();
    let head = device.send(&format!("HEAD {url}"), "").await;
    assert_eq!((head.status, head.headers["content-length"].to_str().unwrap()), (200, "3"));
    let file = device.send(&format!("GET {url}"), "").await;
    assert_eq!(file.body, IMAGE);
    let progress = device.feedback("deploymentBase", id, "proceeding", "none").await;
    let closed = device.feedback("deploymentBase", id, "closed", "success").await;
    let attributes = device.attributes(json!({ "data": { "version": "2" } })).await;
    for answer in [poll, deployment, file, progress, closed, attributes] {
        assert_eq!(answer.status, 200);
        assert_eq!(answer.headers["content-length"], answer.body.len().to_string());
        assert!(
            !answer.headers.contains_key("transfer-encoding") && !answer.headers.contains_key("connection")
        );
    }
    cluster.until_counts("r", json!({ "succeeded": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_deployment_is_small_and_has_a_string_id_all_hashes_and_a_download_link() {
    let (_cluster, mut device, id) = offered().await;
    let answer = device.deployment(id).await;
    let link = format!("https://{HOST}{BASE}/softwaremodules/{id}/artifacts/t7.swu");
    let hashes = json!({
        "sha1": "a9993e364706816aba3e25717850c26c9cd0d89d", "md5": "900150983cd24fb0d6963f7d28e17f72", "sha256": sha256(IMAGE),
    });
    let file = json!({ "filename": "t7.swu", "size": 3, "hashes": hashes, "_links": { "download-http": { "href": link } } });
    let chunk = json!({ "part": "bApp", "name": "t7", "version": "r", "artifacts": [file] });
    let deployment = json!({ "download": "forced", "update": "forced", "chunks": [chunk] });
    assert_eq!(answer.json(), json!({ "id": id.to_string(), "deployment": deployment }));
    assert!(answer.body.len() < 600, "Zephyr's buffer of 1,100 bytes needs room for long names");
    assert_eq!(device.deployment(id + 1).await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn links_start_with_the_scheme_host_and_tenant_that_the_device_used() {
    let (cluster, mut device, id) = offered().await;
    for (is_tls, proxy, scheme) in
        [(true, None, "https"), (false, None, "http"), (false, Some("https"), "https")]
    {
        let mut headers = vec![("authorization", device.authorization.as_str())];
        headers.extend(proxy.map(|scheme| ("x-forwarded-proto", scheme)));
        let mut client = connect(cluster.first(), None, is_tls).await;
        let poll = client.send("GET /default/controller/v1/d0", &headers, "").await.json();
        let expected = format!("{scheme}://{HOST}/DEFAULT/controller/v1/d0/deploymentBase/{id}");
        assert_eq!(poll["_links"], json!({ "deploymentBase": { "href": expected } }));
    }
    // Zephyr's older client polls in lower case, and looks for the upper case in the download link.
    for (tenant, expected) in [("default", "DEFAULT"), ("Plant", "Plant")] {
        let deployment =
            device.send(&format!("GET /{tenant}/controller/v1/d0/deploymentBase/{id}"), "").await.json();
        let link = artifact(&deployment)["_links"]["download-http"]["href"].as_str().unwrap();
        assert!(link.contains(&format!("/{expected}/controller/v1/")), "{link}");
    }
    let mounts = cluster.first().services.http_routes();
    for path in ["/api/controller/v1/d0", "/devices/controller/v1/d0"] {
        assert!(!mounts.iter().any(|mount| mount.claims(&Method::GET, path)), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn attributes_are_requested_until_they_arrive_and_again_after_an_update() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    let mut device = Device::new(&cluster).await;
    let attributes = || cluster.reported("d0").document["attributes"].clone();
    assert_eq!(device.links().await, ["configData"]);
    device.attributes(json!({ "data": { "hw.rev": "1", "VIN": "x" } })).await;
    assert!(device.links().await.is_empty());
    assert_eq!(attributes(), json!({ "hw_rev": "1", "VIN": "x" }));
    let version = cluster.reported("d0").version;
    device.attributes(json!({ "mode": "replace", "data": { "hw.rev": "1", "VIN": "x" } })).await;
    device.links().await;
    assert_eq!(cluster.reported("d0").version, version, "neither a poll nor equal attributes write anything");
    device.attributes(json!({ "mode": "replace", "data": { "a": "1", "b": "2" } })).await;
    device.attributes(json!({ "mode": "remove", "data": { "a": "" } })).await;
    assert_eq!(attributes(), json!({ "b": "2" }));
    device.attributes(json!({ "mode": "append", "data": {} })).await.assert_refused(400, "unknown variant");

    let id = cluster.start("r", json!({})).await;
    until(async || device.links().await == ["deploymentBase"]).await;
    device.feedback("deploymentBase", id, "closed", "none").await;
    assert_eq!(device.links().await, ["configData"]);
    device.attributes(json!({ "data": { "b": "2" } })).await;
    assert!(device.links().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_deployment_stays_until_it_is_closed_and_later_feedback_is_ignored() {
    let (cluster, mut device, id) = offered().await;
    device.deployment(id).await;
    device.feedback("deploymentBase", id, "rejected", "none").await;
    cluster.call("POST /hub/rollouts/r/stop").await;
    pass_minutes(1).await;
    assert_eq!(device.links().await, ["deploymentBase"]);
    assert_eq!(device.deployment(id).await.status, 200);
    device.feedback("deploymentBase", id, "closed", "failure").await;
    for action in [id, id + 1] {
        assert_eq!(device.feedback("deploymentBase", action, "closed", "success").await.status, 200);
    }
    cluster.until_counts("r", json!({ "failed": 1 })).await;
    assert_eq!(cluster.rollout("r").await["failures"][0]["error"], "a; b ");
    assert_eq!(device.links().await, ["configData"]);
}

/// SWUpdate closes a deployment with `update: skip` as a success.
#[tokio::test(start_paused = true)]
async fn a_device_that_may_not_install_sees_no_deployment() {
    let (cluster, mut device, id) = offered().await;
    cluster.call("POST /hub/rollouts/r/pause").await;
    assert!(device.links().await.is_empty());
    assert_eq!(device.deployment(id).await.status, 404);
    cluster.until_counts("r", json!({ "waiting": 1 })).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_comes_alone_and_ends_with_its_feedback() {
    for (execution, finished) in [("closed", "success"), ("closed", "failure"), ("rejected", "success")] {
        let (_cluster, mut device, id) = cancelled().await;
        let links = device.send(&format!("GET {BASE}"), "").await.json()["_links"].take();
        assert_eq!(
            links,
            json!({ "cancelAction": { "href": format!("https://{HOST}{BASE}/cancelAction/{id}") } })
        );
        let cancellation = device.send(&format!("GET {BASE}/cancelAction/{id}"), "").await.json();
        assert_eq!(
            cancellation,
            json!({ "id": id.to_string(), "cancelAction": { "stopId": id.to_string() } })
        );
        assert_eq!(device.feedback("cancelAction", id, execution, finished).await.status, 200);
        assert!(device.links().await.is_empty(), "{execution} {finished}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_cancellation_ends_by_itself_or_with_the_next_deployment() {
    let (cluster, mut device, _) = cancelled().await;
    cluster.hub.advance(31 * 60_000);
    assert!(device.links().await.is_empty());

    let (cluster, mut device, _) = cancelled().await;
    cluster.start("s", json!({})).await;
    until(async || device.links().await == ["deploymentBase"]).await;
}

#[tokio::test(start_paused = true)]
async fn etags_change_with_the_answer() {
    let (_cluster, mut device, id) = offered().await;
    let get = async |device: &mut Device, path: &str, etag: &str| {
        let headers = [("authorization", device.authorization.as_str()), ("if-none-match", etag)];
        let answer = device.client.send(&format!("GET {BASE}{path}"), &headers, "").await;
        (answer.status, answer.headers["etag"].to_str().unwrap().to_owned())
    };
    let mut poll_etag = String::new();
    for path in [format!("/deploymentBase/{id}"), String::new()] {
        let (status, etag) = get(&mut device, &path, "").await;
        assert_eq!((status, get(&mut device, &path, &etag).await.0), (200, 304));
        poll_etag = etag;
    }
    device.feedback("deploymentBase", id, "closed", "success").await;
    assert_eq!(get(&mut device, "", &poll_etag).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn tokens_have_32_characters_and_follow_keys_policies_and_status() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    let token = token::derive(KEY).unwrap();
    assert_eq!(token.len(), 32);
    let status = async |device: &str, kind: &str| {
        let (line, authorization) = (format!("GET /t/controller/v1/{device}"), format!("{kind} {token}"));
        cluster.connect().await.send(&line, &[("authorization", &authorization)], "").await.status
    };
    assert_eq!([status("d0", "TargetToken").await, status("d0", "GatewayToken").await], [200, 200]);
    assert_eq!([status("d0", "Bearer").await, status("unknown", "GatewayToken").await], [401, 401]);
    assert_eq!(cluster.connect().await.send(&format!("GET {BASE}"), &[], "").await.status, 401);

    cluster.change_identity("d0", |spec| spec.auth.primary_key = "b3RoZXJvdGhlcm90aGVyb3RoZXI=".into());
    assert_eq!(status("d0", "TargetToken").await, 200);
    cluster.change_identity("d0", |spec| spec.auth.secondary_key = spec.auth.primary_key.clone());
    assert_eq!(status("d0", "TargetToken").await, 401);
    cluster.hub.set(|settings| {
        settings.policies.remove("iothubowner");
        settings.policies.get_mut("device").unwrap().devices = vec!["d1".into()];
    });
    assert_eq!([status("d0", "GatewayToken").await, status("d1", "GatewayToken").await], [401, 200]);
    cluster.change_identity("d1", |spec| spec.disabled = true);
    assert_eq!([status("d1", "TargetToken").await, status("d1", "GatewayToken").await], [401, 401]);
    let refusal = cluster.first().context.connections.refusals().last_of("d1").unwrap();
    assert_eq!(refusal.reason, "updates: the device is disabled");
}

#[tokio::test(start_paused = true)]
async fn a_certificate_authenticates_its_own_device() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    let thumbprint = "AB".repeat(32);
    let (kind, primary_thumbprint) = (AuthKind::SelfSigned as i32, thumbprint.clone());
    cluster
        .change_identity("d0", |spec| spec.auth = AuthRow { kind, primary_thumbprint, ..AuthRow::default() });
    let proof = CertificateProof { sha256: thumbprint, ..CertificateProof::default() };
    let mut client =
        connect(cluster.first(), Some(ShownCertificate { proof, chain: Vec::new() }), true).await;
    assert_eq!(client.send("GET /t/controller/v1/d0", &[], "").await.status, 200);
    assert_eq!(client.send("GET /t/controller/v1/d1", &[], "").await.status, 401);
}

#[tokio::test(start_paused = true)]
async fn a_late_body_is_refused_if_its_gateway_token_was_revoked() {
    for (removed, expected) in [("service", 200), ("device", 401)] {
        let cluster = Cluster::new(1);
        cluster.devices(1);
        cluster.hub.set(|settings| drop(settings.policies.remove("iothubowner")));
        let line = format!("PUT {BASE}/configData");
        let authorization = format!("GatewayToken {}", token::derive(KEY).unwrap());
        let remove = || cluster.hub.set(|settings| drop(settings.policies.remove(removed)));
        assert_eq!(
            cluster.send_late(&line, &authorization, br#"{"data":{"a":"1"}}"#, remove).await,
            expected
        );
        assert_eq!(cluster.reported("d0").document.get("attributes").is_some(), expected == 200);
    }
}
