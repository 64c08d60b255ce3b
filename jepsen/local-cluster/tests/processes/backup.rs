//! All nodes are lost: the hub goes on from its backup.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, SharedJournal, http_get};
use fleetline_types::utc::format_time;
use serde_json::Value;
use tokio::sync::watch;

use crate::account::{SharedAccount, check, connect, produce, restored};
use crate::after_restore::held;

/// Records and devices are there as of the second backup, which took only what was new; offsets that somebody has seen
/// don't come again; what came after it is gone; and new records follow. Then once more, as of a moment between the two.
#[test]
fn a_hub_comes_back() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    let produce = |cluster: &LocalCluster, count: &str| {
        let summary = cluster.fleetline(&["stream", "produce", "--count", count]).unwrap();
        assert!(summary.starts_with(&format!("ok {count}  failed 0  unknown 0")), "{summary}");
    };
    let read = |cluster: &LocalCluster, count: usize| -> Vec<Value> {
        let read = cluster.fleetline(&["stream", "consume", "--json", "--max", &count.to_string()]).unwrap();
        let records: Vec<Value> = read.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(records.len(), count);
        records
    };
    let device = Device::create(&cluster, "thermostat").unwrap();
    produce(&cluster, "100");
    let place = cluster.root().join("backups").to_str().unwrap().to_owned();
    let key = cluster.root().join("key").to_str().unwrap().to_owned();
    std::fs::write(&key, "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\r\n").unwrap();
    let first = cluster.fleetline(&["backup", "create", &place, "--key", &key]).unwrap();
    assert!(first.contains("3 groups"), "{first}");
    produce(&cluster, "50");
    let moment = held(&cluster);
    std::thread::sleep(Duration::from_millis(20));
    let moment =
        (moment, format_time(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64));
    std::thread::sleep(Duration::from_millis(20));
    produce(&cluster, "30");
    cluster.fleetline(&["backup", "create", &place, "--key", &key]).unwrap();
    produce(&cluster, "10");
    let listed = cluster.fleetline(&["backup", "list", &place]).unwrap();
    assert_eq!(listed.lines().count(), 2, "{listed}");
    assert!(cluster.fleetline(&["backup", "verify", &place]).unwrap().starts_with("whole"));
    let before = read(&cluster, held(&cluster) as usize);
    assert!(before.len() >= 190);
    (0..3).for_each(|place| cluster.node(place).kill().unwrap());

    let folder = cluster.node(0).folder().to_owned();
    let data = folder.to_str().unwrap();
    let refused = cluster.fleetline(&["restore", &place, "--data", data]).unwrap_err().to_string();
    assert!(refused.contains("isn't empty"), "{refused}");
    std::fs::rename(&folder, folder.with_extension("lost")).unwrap();
    let refused = cluster.fleetline(&["restore", &place, "--data", data]).unwrap_err().to_string();
    assert!(refused.contains("pass the key"), "{refused}");
    let output = cluster.fleetline(&["restore", &place, "--data", data, "--key", &key]).unwrap();
    assert!(output.contains("2 partitions"), "{output}");
    let newest = listed.lines().last().unwrap().split_whitespace().next().unwrap();
    assert!(output.contains(newest), "{output} doesn't name the backup of {newest}");
    cluster.forget(2);
    cluster.forget(1);
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    cluster.write_endpoints().unwrap();

    let mut link = device.connect(cluster.node(0).addresses(), Duration::from_secs(60)).unwrap();
    link.publish("it has its key").unwrap();
    let after = read(&cluster, held(&cluster) as usize);
    let (kept, new): (Vec<Value>, Vec<Value>) = after.into_iter().partition(|record| before.contains(record));
    assert!(kept.len() >= 180 && !new.is_empty(), "{} records have kept their offsets", kept.len());
    let offset = |record: &Value| record["offset"].as_u64().unwrap();
    let last_before = before.iter().map(offset).max().unwrap();
    assert!(new.iter().all(|record| offset(record) > last_before), "an offset was given twice");

    cluster.node(0).kill().unwrap();
    std::fs::remove_dir_all(&folder).unwrap();
    let arguments: [&str; 8] = ["restore", &place, "--data", data, "--key", &key, "--at", &moment.1];
    let output = cluster.fleetline(&arguments).unwrap();
    assert!(output.contains(&moment.1[..19]) && !output.contains("no backup has"), "{output}");
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    assert_eq!(held(&cluster), moment.0);
    produce(&cluster, "5");
    // Others fill up from it.
    for _ in 0..2 {
        cluster.add_node().unwrap();
    }
    cluster.write_endpoints().unwrap();
    cluster.wait_replicated(3).unwrap();
}

/// The hub knows the age of its last backup. A failed restore starts no empty hub, and a hub that was founded again with the
/// same key doesn't get into the backups of the former one.
#[test]
fn an_old_backup_is_reported_and_an_empty_hub_cannot_replace_it() {
    let (mut cluster, arguments) =
        LocalCluster::start_together(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let place = cluster.root().join("backups");
    let create = ["backup", "create", place.to_str().unwrap()];
    let ops = cluster.node(0).addresses().ops;
    let has_age = || http_get(ops, "/metrics").unwrap().1.contains("\nfleetline_backup_age_seconds ");
    assert!(!has_age());
    cluster.fleetline(&[&create[..], &["--warn-after", "1ms"]].concat()).unwrap();
    assert!(has_age());
    let health = cluster.fleetline(&["cluster", "health", "--json"]).unwrap_err().to_string();
    assert!(health.contains("backup-old"), "{health}");
    cluster.fleetline(&[&create[..], &["--warn-after", "1d", "--full"]].concat()).unwrap();
    let health =
        cluster.fleetline(&["cluster", "health", "--json"]).unwrap_or_else(|error| error.to_string());
    assert!(!health.contains("backup-old"), "{health}");

    cluster.node(0).kill().unwrap();
    let data = cluster.node(0).folder().to_owned();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::remove_dir_all(place.join("groups/1")).unwrap();
    let failed =
        cluster.fleetline(&["restore", create[2], "--data", data.to_str().unwrap()]).unwrap_err().to_string();
    assert!(failed.contains("is missing") && !failed.contains("node stops"), "{failed}");
    cluster.node(0).start(&arguments).unwrap();
    let refused = cluster.node(0).wait_ready().unwrap_err().to_string();
    assert!(refused.contains("has not finished"), "{refused}");

    std::fs::remove_dir_all(&data).unwrap();
    cluster.node(0).start(&arguments).unwrap();
    cluster.node(0).wait_ready().unwrap();
    let refused = cluster.fleetline(&create).unwrap_err().to_string();
    assert!(refused.contains("founded again"), "{refused}");
}

/// Producers go on while the backup is made, then all nodes are lost. Records acknowledged before it began are there
/// and in order, whichever later records were included.
#[tokio::test(flavor = "multi_thread")]
async fn made_under_load() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 4 }).unwrap();
    let client = connect(&cluster.context()).await;
    let account = SharedAccount::default();
    let journal = SharedJournal::default();
    let (stop, stopped) = watch::channel(false);
    let producers: Vec<_> = (0..8)
        .map(|number| {
            let accounts = (account.clone(), journal.clone());
            tokio::spawn(produce(client.clone(), format!("device{number}"), 50, accounts, stopped.clone()))
        })
        .collect();
    let reached = async |count: usize| {
        while account.lock().unwrap().acknowledged_count() < count {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    reached(5_000).await;
    let before = account.lock().unwrap().acknowledged_bodies();
    let place = cluster.root().join("backups").to_str().unwrap().to_owned();
    tokio::task::block_in_place(|| cluster.fleetline(&["backup", "create", &place])).unwrap();
    let during = account.lock().unwrap().acknowledged_count();
    assert!(during > before.len(), "nothing was sent meanwhile");
    reached(during + 1_000).await;
    stop.send_replace(true);
    for producer in producers {
        producer.await.unwrap();
    }

    (0..3).for_each(|place| cluster.node(place).kill().unwrap());
    let folder = cluster.node(0).folder().to_owned();
    std::fs::rename(&folder, folder.with_extension("lost")).unwrap();
    tokio::task::block_in_place(|| {
        cluster.fleetline(&["restore", &place, "--data", folder.to_str().unwrap()])
    })
    .unwrap();
    cluster.forget(2);
    cluster.forget(1);
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    let client = connect(&cluster.context()).await;
    let account = std::mem::take(&mut *account.lock().unwrap());
    let (account, journal) = restored(&client, account, &before).await;
    let kept = check(&client, &account, &journal, "restored").await.0;
    assert!(
        (before.len()..during + 1_000).contains(&kept),
        "{kept} of {during} records, {} before",
        before.len()
    );
}
