//! Update files: uploads, copies, limits, signatures and downloads.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fleetline_access::policy::default_policies;
use fleetline_devices::{Condition, DeleteDevice, DeviceKey, Op, PatchTwin};
use fleetline_hub::devices::connections::Connections;
use fleetline_updates::manifest::{Manifest, PrivateKey};
use object_store::local::LocalFileSystem;
use serde_json::json;

use super::kit::{BYTES_MAX, Cluster, IMAGE, connect, sha256};
use crate::firmware::context::Context;
use crate::firmware::updates::sweep;
use crate::firmware::{FirmwareOptions, UpdateStorage};
use crate::testkit::{KEY, until};

async fn has(cluster: &Cluster, node: u64, image: &[u8]) -> bool {
    cluster.nodes[&node].context.copies.storage.has(&sha256(image), image.len() as u64).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_file_survives_its_node() {
    let mut cluster = Cluster::new(3);
    // More than one part, and not a whole number of pieces.
    let image: Vec<u8> = (0..251).cycle().take((5 << 20) + 1234).collect();
    cluster.nodes[&3].disk_bytes_left.store(0, Ordering::Relaxed);
    assert_eq!(cluster.upload("1", &image, &[]).await.status, 200);
    cluster.fail_over();
    assert!(has(&cluster, 2, &image).await && !has(&cluster, 3, &image).await);

    let devices = cluster.devices(1);
    let plan = json!({ "update": "t7 1", "target": "*" }).to_string();
    assert_eq!(cluster.send("PUT /hub/rollouts/r", &[], plan).await.status, 200);
    until(async || cluster.offered(&devices) == devices).await;
    cluster.nodes[&3].disk_bytes_left.store(u64::MAX, Ordering::Relaxed);
    let download = format!("GET {}", cluster.offer("d0")["url"].as_str().unwrap());
    let answer = connect(&cluster.nodes[&3], None, true).await.send(&download, &[], "").await;
    assert!(answer.status == 200 && answer.body == image);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_get_a_file_reports_it_although_it_does_not_lead() {
    let cluster = Cluster::new(3);
    let third = &cluster.nodes[&3];
    third.disk_bytes_left.store(0, Ordering::Relaxed);
    assert_eq!(cluster.upload("1", IMAGE, &[]).await.status, 200);
    until(async || cluster.issues() == ["update-file-missing"]).await;
    let issues = third.services.health_issues()();
    assert_eq!(issues[0].node, Some(3));
    assert!(issues[0].what.contains("not enough free disk space"), "{}", issues[0].what);

    third.disk_bytes_left.store(u64::MAX, Ordering::Relaxed);
    until(async || cluster.issues().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_without_a_second_copy_is_refused() {
    let cluster = Cluster::new(2);
    cluster.nodes[&2].disk_bytes_left.store(2, Ordering::Relaxed);
    cluster.upload("1", IMAGE, &[]).await.assert_refused(503, "no second node");
    assert_eq!(cluster.call("GET /hub/updates").await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn bad_uploads_change_nothing() {
    let cluster = Cluster::new(1);
    let wrong_hash = format!("PUT /hub/updates/t7/1?sha256={}", sha256(b"other"));
    cluster.send(&wrong_hash, &[], IMAGE).await.assert_refused(400, "the file's SHA-256 hash is ba7816bf");
    assert!(!cluster.first().context.copies.storage.has(&sha256(b"other"), 3).await.unwrap());
    cluster.send("PUT /hub/updates/t7/1", &[], IMAGE).await.assert_refused(400, "64 hex digits");
    cluster.upload("a%20b", IMAGE, &[]).await.assert_refused(400, "is invalid");
    cluster.upload("1", b"", &[]).await.assert_refused(400, "empty");
    cluster.upload("1", &vec![0; BYTES_MAX as usize + 1], &[]).await.assert_refused(413, "updates_max");
    cluster.first().disk_bytes_left.store(2, Ordering::Relaxed);
    cluster.upload("1", IMAGE, &[]).await.assert_refused(413, "needs 3 more bytes, and 2 are free");
    assert_eq!(cluster.call("GET /hub/updates").await, json!([]));

    cluster.first().disk_bytes_left.store(3, Ordering::Relaxed);
    let added = cluster.upload("1", IMAGE, &[]).await.json();
    assert_eq!(cluster.upload("1", IMAGE, &[]).await.json(), added);
    cluster.upload("1", b"xyz", &[]).await.assert_refused(409, "use a new version");
    assert_eq!(cluster.call("GET /hub/updates").await, json!([added]));
}

#[tokio::test(start_paused = true)]
async fn with_keys_only_signed_updates_are_added_and_rolled_out() {
    let cluster = Cluster::new(1);
    let [trusted, other] =
        [(); 2].map(|()| PrivateKey::from_pem(&PrivateKey::generate_pem().unwrap()).unwrap());
    let upload = async |version: &str, key: &PrivateKey, signed_image: &[u8]| {
        let (size, sha256) = (signed_image.len() as u64, sha256(signed_image));
        let manifest = Manifest { name: "t7".into(), version: "2".into(), size, sha256, next_key: None };
        cluster.upload(version, IMAGE, &[("x-fleetline-manifest", &key.sign(&manifest).unwrap())]).await
    };
    let start = async |version: &str| {
        let plan = json!({ "update": format!("t7 {version}"), "target": "*" });
        cluster.send("PUT /hub/rollouts/r", &[], plan.to_string()).await
    };
    assert_eq!(cluster.upload("1", IMAGE, &[]).await.status, 200);
    cluster.hub.put("fleet", json!({ "updateKeys": [trusted.public_key().to_pem()] }).to_string());
    start("1").await.assert_refused(400, "only signed updates");
    cluster.upload("2", IMAGE, &[]).await.assert_refused(400, "only signed updates");
    upload("2", &other, IMAGE).await.assert_refused(400, "not signed with a trusted key");
    upload("2", &trusted, b"xyz").await.assert_refused(400, "for another file");
    upload("3", &trusted, IMAGE).await.assert_refused(400, "the manifest is for the update");
    let manifest = upload("2", &trusted, IMAGE).await.json()["manifest"].take();
    assert!(manifest.is_string());
    cluster.devices(1);
    assert_eq!(start("2").await.status, 200);
    until(async || cluster.offer("d0")["manifest"] == manifest).await;
}

#[tokio::test(start_paused = true)]
async fn a_download_url_serves_ranges_while_its_device_has_the_offer() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(2);
    cluster.start("r", json!({})).await;
    until(async || cluster.offered(&devices) == devices).await;
    let urls = ["d0", "d1"].map(|device| cluster.offer(device)["url"].as_str().unwrap().to_owned());
    let get = async |url: &str, range: &str| {
        cluster.connect().await.send(&format!("GET {url}"), &[("range", range)], "").await
    };
    let part = get(&urls[0], "bytes=1-").await;
    assert_eq!((part.status, &part.body[..]), (206, &b"bc"[..]));
    assert_eq!(part.headers["content-range"], "bytes 1-2/3");
    let beyond = get(&urls[0], "bytes=3-").await;
    assert_eq!((beyond.status, beyond.headers["content-range"].to_str().unwrap()), (416, "bytes */3"));
    assert_eq!(get(&urls[0], "").await.body, IMAGE);

    assert_eq!(get(&urls[0].replace("/d0?", "/d1?"), "").await.status, 401);
    cluster.change_identity("d0", |spec| spec.disabled = true);
    assert_eq!((get(&urls[0], "").await.status, get(&urls[1], "").await.status), (401, 200));
    cluster.call("POST /hub/rollouts/r/stop").await;
    until(async || get(&urls[1], "").await.status == 401).await;
}

#[tokio::test(start_paused = true)]
async fn the_url_of_a_deleted_device_stays_invalid_when_its_id_is_used_again() {
    let cluster = Cluster::new(1);
    let devices = cluster.devices(1);
    cluster.start("r", json!({})).await;
    until(async || cluster.offered(&devices) == devices).await;
    let old = cluster.offer("d0");
    let download = async |offer: &serde_json::Value| {
        let line = format!("GET {}", offer["url"].as_str().unwrap());
        cluster.connect().await.send(&line, &[], "").await.status
    };
    let key = DeviceKey::device("d0");
    cluster
        .hub
        .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    cluster.devices(1);
    until(async || cluster.offered(&devices) == devices).await;
    let new = cluster.offer("d0");
    assert_eq!((download(&old).await, download(&new).await), (401, 200));

    // An import of an earlier export writes the old offer into the twin.
    let desired = json!({ "update": old }).to_string().into();
    let patch = PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
    cluster.hub.apply_to(&key, Op::PatchTwin(patch));
    assert_eq!(cluster.offer("d0"), old);
    until(async || cluster.offer("d0") == new).await;
}

#[tokio::test(start_paused = true)]
async fn a_file_is_deleted_only_when_nothing_names_it() {
    let cluster = Cluster::new(1);
    let context = &cluster.first().context;
    cluster.start("r", json!({})).await;
    cluster.send("DELETE /hub/updates/t7/r", &[], "").await.assert_refused(409, "the rollout r uses");
    assert_eq!(cluster.upload("2", b"xyz", &[]).await.status, 200);
    cluster.call("DELETE /hub/updates/t7/2").await;
    cluster.send("DELETE /hub/updates/t7/2", &[], "").await.assert_refused(404, "no update t7 2");
    sweep(context, 0).await.unwrap();
    assert!(has(&cluster, 1, b"xyz").await, "a new file may belong to an upload in progress");
    sweep(context, u64::MAX).await.unwrap();
    assert!(!has(&cluster, 1, b"xyz").await && has(&cluster, 1, IMAGE).await);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_cannot_be_deleted_does_not_stop_the_sweep() {
    let root = std::env::temp_dir().join(format!("fleetline-update-sweep-{}", std::process::id()));
    let folder = root.join("updates");
    // The sweep takes each of these directories for a file, because it holds a file of the same name.
    for name in ["0", "z"] {
        std::fs::create_dir_all(folder.join(name)).unwrap();
        std::fs::write(folder.join(name).join(name), "").unwrap();
    }
    (0..30).for_each(|number| std::fs::write(folder.join(sha256(&[number])), "").unwrap());
    let store = Arc::new(LocalFileSystem::new_with_prefix(&root).unwrap());
    let storage = UpdateStorage { store, is_shared: true, bytes_left: None, bytes_max: BYTES_MAX };
    let origin = Box::new(|host: &str| host.to_owned());
    let options = FirmwareOptions { storage, origin, connections: Connections::new(1) };
    let cluster = Cluster::new(1);
    let swept = sweep(&Context::new(&cluster.first().context.fleet, options), u64::MAX).await;
    let left = std::fs::read_dir(&folder).unwrap().count();
    std::fs::remove_dir_all(&root).unwrap();
    assert_eq!((swept.is_err(), left), (true, 2));
}

#[tokio::test(start_paused = true)]
async fn a_late_file_is_refused_if_its_key_was_revoked() {
    for (removed, expected, count) in [("service", 200, 1), ("iothubowner", 401, 0)] {
        let cluster = Cluster::new(1);
        let line = format!("PUT /hub/updates/t7/1?sha256={}&fileName=t7.swu", sha256(IMAGE));
        let remove = || cluster.hub.set(|settings| drop(settings.policies.remove(removed)));
        assert_eq!(cluster.send_late(&line, &cluster.owner_token(), IMAGE, remove).await, expected);
        cluster.hub.set(|settings| settings.policies = default_policies(|| KEY.to_owned()));
        assert_eq!(cluster.call("GET /hub/updates").await.as_array().unwrap().len(), count);
    }
}
