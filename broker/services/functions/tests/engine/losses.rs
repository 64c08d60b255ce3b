//! The stored loss of a function counts only the deleted records that it hasn't processed.

use std::sync::Arc;
use std::time::Duration;

use fleetline_functions::FunctionsOptions;
use fleetline_runtime::{Codec, Table, losses};
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::sleep;

use super::fakes::{Handler, Rig, bodies, outputs, throws};

/// A function that refuses the records with `bad`, and takes a minute for the records with `slow`.
struct Site {
    rig: Rig,
    seen: Arc<Mutex<Vec<String>>>,
}

impl Site {
    /// The first letter of each record names its sender.
    async fn start(read_bytes: u64, records: &[&str]) -> Site {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let noted = seen.clone();
        let handler: Handler = Arc::new(move |_, _, invocation| {
            let body = bodies(&invocation.inputs[0].1).remove(0);
            noted.lock().push(body.clone());
            Box::pin(async move {
                if body.contains("slow") {
                    sleep(Duration::from_secs(60)).await;
                }
                if body.contains("bad") { throws("a bad value") } else { outputs(&[]) }
            })
        });
        let rig = Rig::with(1, 1, "fake", handler, |options| FunctionsOptions { read_bytes, ..options });
        for body in records {
            rig.world.send(&body[..1], body);
        }
        let trigger =
            json!({ "type": "eventHubTrigger", "name": "e", "cardinality": "one", "dataType": "string" });
        rig.deploy("app", json!([{ "name": "f", "bindings": [trigger] }])).await;
        Site { rig, seen }
    }

    async fn until_seen(&self, body: &str) {
        self.rig.world.until(|| self.seen.lock().iter().any(|seen| seen == body)).await;
    }

    /// The loss after the function has caught up.
    async fn final_loss(&self) -> u64 {
        let end = self.rig.world.end(0);
        self.rig.world.until(|| self.rig.world.checkpoint(0, "$fn-app-f") == Some(end)).await;
        self.rig.world.send("z", "z1");
        self.until_seen("z1").await;
        losses::unacknowledged(&*self.rig.world.node(1)).await.unwrap().values().sum()
    }
}

#[tokio::test(start_paused = true)]
async fn a_witness_is_no_loss_when_it_is_deleted_before_its_turn() {
    let site = Site::start(1, &["a bad", "a2", "b1", "c1", "d slow", "a3"]).await;
    site.until_seen("d slow").await;
    site.rig.world.hub.trim(0, 5);
    assert_eq!(site.final_loss().await, 1);
    assert!(!site.seen.lock().contains(&"a2".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_batch_in_memory_takes_back_the_loss_that_the_leader_has_assumed() {
    let site = Site::start(1 << 20, &["a slow", "a2", "a3"]).await;
    site.until_seen("a slow").await;
    site.rig.world.hub.trim(0, 2);
    let assumed =
        json!({ "reader": "function:app/f", "records": 2, "until": 2, "assumedFrom": 0 }).to_string();
    let table = Table::new("losses/", Codec::TEXT);
    table.upsert(&*site.rig.world.node(1), PartitionId(0), "0/function:app/f", &assumed).await.unwrap();
    assert_eq!(losses::unacknowledged(&*site.rig.world.node(1)).await.unwrap().len(), 1);
    assert_eq!(site.final_loss().await, 0);
}
