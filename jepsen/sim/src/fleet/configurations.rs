//! Configurations are created, retargeted and deleted, while devices move between their targets.
//!
//! Checked: in the end, the desired properties of each twin are exactly those of the configurations that match it.

use std::time::Duration;

use fleetline_devices::{Condition, DeviceKey, Op, PatchTwin};
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use super::cluster::Cluster;
use crate::rng::Rng;

const DEVICES: u64 = 9;
const SITES: u64 = 3;
/// The number of configurations above which the oldest is deleted.
const CONFIGURATIONS_MAX: usize = 3;

fn device(number: u64) -> String {
    format!("config{number}")
}

fn target(site: &Value) -> String {
    format!("tags.kind = 'config' AND tags.site = {site}")
}

/// Each configuration has a property of its own, and competes for `shared`. No two have the same priority.
fn configuration(rng: &mut Rng, number: u64) -> Value {
    let id = format!("c{number}");
    let content = json!({ "properties.desired.shared": id, format!("properties.desired.{id}"): true });
    json!({
        "id": id,
        "content": { "deviceContent": content },
        "targetCondition": target(&rng.below(SITES).into()),
        "priority": rng.below(5) * 10_000 + number,
    })
}

pub(super) async fn run(cluster: &Cluster) -> Result<(), String> {
    for number in 0..DEVICES {
        cluster.create_device(&device(number), &json!({ "kind": "config", "site": number % SITES }));
    }
    tokio::try_join!(operate(cluster), move_devices(cluster))?;
    check(cluster).await
}

async fn operate(cluster: &Cluster) -> Result<(), String> {
    let mut rng = cluster.rng(82);
    let mut existing = Vec::new();
    let mut created = 0;
    while !cluster.is_calm.get() {
        if existing.len() > CONFIGURATIONS_MAX {
            let request = format!("DELETE /configurations/c{}", existing.remove(0));
            cluster.request_until(&request, &Value::Null, &[204, 404]).await?;
        } else if let Some(number) = existing.get(rng.below(8) as usize) {
            // Whether this takes effect shows in the list that `check` reads.
            let changed = configuration(&mut rng, *number);
            cluster.as_owner(&format!("PUT /configurations/c{number}"), "if-match: *\r\n", &changed).await;
        } else {
            created += 1;
            let new = configuration(&mut rng, created);
            cluster.request_until(&format!("PUT /configurations/c{created}"), &new, &[200, 409]).await?;
            existing.push(created);
        }
        sleep(Duration::from_millis(rng.below(1500))).await;
    }
    Ok(())
}

async fn move_devices(cluster: &Cluster) -> Result<(), String> {
    let mut rng = cluster.rng(83);
    while !cluster.is_calm.get() {
        let key = DeviceKey::device(device(rng.below(DEVICES)));
        let tags = json!({ "site": rng.below(SITES) }).to_string().into();
        let patch = PatchTwin { key: key.clone(), tags, condition: Condition::any(), ..PatchTwin::default() };
        cluster.hub.apply_to(&key, Op::PatchTwin(patch));
        sleep(Duration::from_millis(rng.below(800))).await;
    }
    Ok(())
}

/// Waits until each twin agrees with the configurations that the hub lists.
pub(super) async fn check(cluster: &Cluster) -> Result<(), String> {
    let listed = cluster.request_until("GET /configurations", &Value::Null, &[200]).await?;
    let mut listed: Vec<&Value> =
        listed.as_array().ok_or("the list of configurations is no array")?.iter().collect();
    listed.sort_by_key(|configuration| configuration["priority"].as_u64());
    cluster
        .eventually(async || {
            (0..DEVICES).try_for_each(|number| check_twin(cluster, &device(number), &listed))
        })
        .await
}

fn check_twin(cluster: &Cluster, device: &str, by_priority: &[&Value]) -> Result<(), String> {
    let tags = cluster.hub.view(&DeviceKey::device(device)).twin.tags;
    let tags: Value = serde_json::from_slice(&tags).map_err(|error| error.to_string())?;
    let mut wanted = Map::new();
    for configuration in by_priority.iter().filter(|one| one["targetCondition"] == target(&tags["site"])) {
        wanted.insert("shared".to_owned(), configuration["id"].clone());
        wanted.insert(configuration["id"].as_str().unwrap_or_default().to_owned(), true.into());
    }
    let desired = cluster.desired(device).document;
    if desired != wanted {
        return Err(format!(
            "{device} has {}, and its configurations give {}",
            json!(desired),
            json!(wanted)
        ));
    }
    Ok(())
}
