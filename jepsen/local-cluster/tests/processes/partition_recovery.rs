//! `fleetline cluster recover`: two of five nodes are lost, and the hub keeps running.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, fleetline_binary};
use fleetline_types::{PartitionId, partition_of_key};
use rumqttc::{Client, Connection, Event, MqttOptions, Packet, QoS};
use rustix::process::Signal;
use serde_json::Value;

use crate::remedies::{status, wait_settled};
use crate::verify::command::{Verify, all_nodes};

const PARTITIONS: u32 = 5;
const MAY_REPEAT: &str = "just before the loss";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Node N is at place N - 1.
fn start() -> LocalCluster {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 5, partitions: PARTITIONS }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster.wait_control_voters(5).unwrap();
    cluster
}

/// Each partition with the places of its voters, once no replica moves.
fn placements(cluster: &mut LocalCluster) -> Vec<(PartitionId, BTreeSet<usize>)> {
    wait_settled(cluster, 3);
    let placement = |partition: &Value| {
        let voters = partition["voters"].as_array().unwrap().iter();
        let id = PartitionId(partition["partition"].as_u64().unwrap() as u32);
        (id, voters.map(|id| id.as_u64().unwrap() as usize - 1).collect())
    };
    status(cluster)["partitions"].as_array().unwrap().iter().map(placement).collect()
}

fn device_in(partition: PartitionId) -> String {
    let mut names = (0..).map(|number| format!("pump-{number}"));
    names.find(|name| partition_of_key(name.as_bytes(), PARTITIONS) == partition).unwrap()
}

/// Repeats an attempt that an election can make fail.
fn eventually<T>(
    cluster: &mut LocalCluster,
    mut attempt: impl FnMut(&mut LocalCluster) -> std::io::Result<T>,
) -> T {
    loop {
        match attempt(cluster) {
            Ok(result) => return result,
            Err(error) => eprintln!("{error}"),
        }
        (0..cluster.len()).for_each(|place| cluster.node(place).check_alive().unwrap());
        sleep(POLL_INTERVAL);
    }
}

fn publish(cluster: &mut LocalCluster, device: &Device, place: usize, body: &str) {
    eventually(cluster, |cluster| {
        device.connect(cluster.node(place).addresses(), LOGIN_TIMEOUT)?.publish(body)
    });
}

/// Runs a command through the HTTPS port of one node.
fn through(cluster: &mut LocalCluster, place: usize, arguments: &[&str]) -> String {
    let https = cluster.node(place).addresses().https.to_string();
    eventually(cluster, |cluster| cluster.fleetline(&[arguments, &["--https", &https]].concat()))
}

fn next_version(cluster: &mut LocalCluster, place: usize, device: &str) -> u64 {
    let twin = through(cluster, place, &["device", "twin", device, "--desired", r#"{"on": true}"#]);
    serde_json::from_str::<Value>(&twin).unwrap()["properties"]["desired"]["$version"].as_u64().unwrap()
}

fn end_of(cluster: &mut LocalCluster, partition: PartitionId) -> u64 {
    let of = |status: &Value| {
        let mut partitions = status["partitions"].as_array().unwrap().iter();
        partitions.find(|info| info["partition"] == partition.0 && info["leader"].is_u64())?["end"].as_u64()
    };
    eventually(cluster, |cluster| of(&status(cluster)).ok_or_else(|| std::io::Error::other("no leader")))
}

/// Starts the lost nodes together. Each must stop, and refuse its next start without reaching anybody.
fn assert_rejected(cluster: &mut LocalCluster, lost: &[usize]) {
    for expected in ["after it had lost a majority", "as this node learned"] {
        lost.iter().for_each(|place| cluster.node(*place).start(&[]).unwrap());
        for place in lost {
            let log = cluster.node(*place).wait_end().unwrap();
            assert!(log.contains("was recovered without node") && log.contains(expected), "{log}");
        }
    }
}

/// Waits until the three survivors have all replicas, and compares them.
fn assert_refilled(cluster: &mut LocalCluster, lost: &[usize]) {
    lost.iter().rev().for_each(|place| cluster.forget(*place));
    cluster.write_endpoints().unwrap();
    cluster.wait_status(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3)).unwrap();
    cluster.wait_replicated(3).unwrap();
    cluster.fleetline(&["cluster", "compare"]).unwrap();
}

fn subscribe(cluster: &mut LocalCluster, place: usize) -> (Client, Connection) {
    let address = cluster.node(place).addresses().mqtt;
    let mut options = MqttOptions::new("valve", address.ip().to_string(), address.port());
    options.set_credentials("valve", "a secret").set_keep_alive(Duration::from_secs(3600));
    let (client, mut connection) = Client::new(options, 10);
    client.subscribe("plant/#", QoS::AtLeastOnce).unwrap();
    connection.iter().find(|event| matches!(event.as_ref().unwrap(), Event::Incoming(Packet::SubAck(_))));
    (client, connection)
}

/// Publishes `text` in every topic partition. The subscriber must get it there, and no older message again.
fn assert_delivered(cluster: &mut LocalCluster, place: usize, subscriber: &mut Connection, text: &str) {
    let mut topics: BTreeSet<String> = (0..40).map(|number| format!("plant/{number}")).collect();
    for topic in &topics {
        through(cluster, place, &["mqtt", "publish", topic, text]);
    }
    for event in subscriber.iter() {
        let Event::Incoming(Packet::Publish(message)) = event.unwrap() else { continue };
        if message.payload != text {
            assert_eq!(message.payload, MAY_REPEAT, "{}", message.topic);
            continue;
        }
        topics.remove(&message.topic);
        if topics.is_empty() {
            return;
        }
    }
}

#[test]
fn the_other_partitions_keep_serving() {
    let mut cluster = start();
    let client = ["mqtt", "client", "create", "valve", "--subscribe", "plant/#", "--password", "a secret"];
    cluster.fleetline(&client).unwrap();
    cluster.fleetline(&["mqtt", "publish", "plant/0", "before the subscription"]).unwrap();
    let create = |id| Device::create(&cluster, &device_in(PartitionId(id))).unwrap();
    let devices: Vec<Device> = (0..PARTITIONS).map(create).collect();
    let options = all_nodes(&mut cluster);
    let mut run = Verify::start(&cluster, "a", &options);
    let refusal = cluster.fleetline(&["cluster", "recover", "--yes"]).unwrap_err().to_string();
    assert!(refusal.contains("nothing to recover"), "{refusal}");

    let placed = placements(&mut cluster);
    let without = |lost: &[usize; 2]| -> Vec<PartitionId> {
        let hit = placed.iter().filter(|(_, voters)| lost.iter().all(|place| voters.contains(place)));
        hit.map(|(id, _)| *id).collect()
    };
    let kinds = |lost: &[usize; 2]| {
        let kind = |id: PartitionId| (id.is_of_devices(), id.stream_number().is_some());
        without(lost).into_iter().map(kind).collect::<BTreeSet<_>>().len()
    };
    let lost = (0..5).flat_map(|high| (0..high).map(move |low| [low, high])).max_by_key(kinds).unwrap();
    let survivor = (0..5).find(|place| !lost.contains(place)).unwrap();
    let (_client, mut subscriber) = subscribe(&mut cluster, survivor);
    assert_delivered(&mut cluster, survivor, &mut subscriber, "before");
    // The newest messages come again if a survivor doesn't know that they are committed.
    assert_delivered(&mut cluster, survivor, &mut subscriber, MAY_REPEAT);
    // Each write between the kills needs the last survivor of its partition, which then has all earlier writes too.
    cluster.node(lost[0]).kill().unwrap();
    devices.iter().for_each(|device| publish(&mut cluster, device, survivor, "without one node"));
    wait_for_new_writes(&mut run);
    cluster.node(lost[1]).kill().unwrap();

    let is_healthy = |id: &u32| !without(&lost).contains(&PartitionId(*id));
    let healthy = (0..PARTITIONS).find(is_healthy).unwrap() as usize;
    publish(&mut cluster, &devices[healthy], survivor, "without two nodes");
    let mut link =
        devices[healthy].connect(cluster.node(survivor).addresses(), Duration::from_secs(3600)).unwrap();
    let refusal = cluster.fleetline(&["cluster", "recover"]).unwrap_err().to_string();
    assert!(refusal.contains("nothing was changed"), "{refusal}");
    // The loss alone has broken no guarantee, or the run would have ended.
    run.wait_for("history.jsonl", &["\n".to_owned()]);
    let report = std::thread::scope(|scope| {
        let recovery = scope.spawn(|| cluster.fleetline(&["cluster", "recover", "--yes"]).unwrap());
        while !recovery.is_finished() {
            link.publish("during the recovery").unwrap();
            sleep(POLL_INTERVAL);
        }
        recovery.join().unwrap()
    });
    for (id, _) in &placed {
        let is_listed = report.lines().any(|line| line.starts_with(&format!("partition {} (", id.0)));
        assert_eq!(is_listed, without(&lost).contains(id), "{id}: {report}");
    }
    link.publish("on the same connection").unwrap();
    devices.iter().for_each(|device| publish(&mut cluster, device, survivor, "after"));
    assert_delivered(&mut cluster, survivor, &mut subscriber, "after");
    run.wait_for_progress();

    assert_rejected(&mut cluster, &lost);
    assert_refilled(&mut cluster, &lost);
    let audit = through(&mut cluster, 0, &["audit", "--json"]);
    assert!(audit.contains("recover partitions"), "{audit}");
    run.signal(Signal::TERM);
    run.expect("valid", 0);
    let has_hit_stream = without(&lost).iter().any(|id| id.stream_number().is_some());
    assert!(!has_hit_stream || run.read("history.jsonl").contains(r#"{"recovered":"#));
    // A new run starts above the gaps.
    let options = all_nodes(&mut cluster);
    let mut run = Verify::start(&cluster, "b", &options);
    run.signal(Signal::TERM);
    run.expect("valid", 0);
}

/// Waits for successes that follow this call. The first wait can be ended by earlier events that were still buffered.
fn wait_for_new_writes(run: &mut Verify) {
    run.wait_for_progress();
    run.wait_for_progress();
}

#[test]
fn verify_names_the_records_that_a_recovery_has_lost() {
    let mut cluster = start();
    let options = all_nodes(&mut cluster);
    let mut run = Verify::start(&cluster, "a", &options);
    let mut placed = placements(&mut cluster).into_iter();
    let (_, voters) = placed.find(|(id, _)| id.stream_number().is_some()).unwrap();
    let [survivor, lost @ ..] = <[usize; 3]>::try_from(Vec::from_iter(voters)).unwrap();
    cluster.node(survivor).stop().unwrap();
    wait_for_new_writes(&mut run);
    lost.iter().for_each(|place| cluster.node(*place).kill().unwrap());
    cluster.node(survivor).start(&[]).unwrap();
    // The control group needs all three nodes for this.
    eventually(&mut cluster, |cluster| cluster.join_token());
    cluster.fleetline(&["cluster", "recover", "--yes"]).unwrap();
    run.expect_invalid("a recovery has lost the");
}

/// The survivor lacks acknowledged writes. It is killed once it has stopped its replica, and all nodes are killed during its
/// take-over.
#[test]
fn kills_during_a_recovery_repeat_no_number() {
    let mut cluster = start();
    let (partition, voters) = placements(&mut cluster).remove(0);
    let [survivor, lost @ ..] = <[usize; 3]>::try_from(Vec::from_iter(voters)).unwrap();
    let others: Vec<usize> = (0..5).filter(|place| !lost.contains(place)).collect();
    let gateway = *others.iter().find(|place| **place != survivor).unwrap();
    let name = device_in(partition);
    let device = Device::create(&cluster, &name).unwrap();
    publish(&mut cluster, &device, gateway, "kept");
    cluster.wait_status(|status| status["partitions"][0]["lag"] == 0).unwrap();
    cluster.node(survivor).stop().unwrap();
    publish(&mut cluster, &device, gateway, "lost");
    let (version, end) = (next_version(&mut cluster, gateway, &name), end_of(&mut cluster, partition));
    lost.iter().for_each(|place| cluster.node(*place).kill().unwrap());
    cluster.node(survivor).start(&[]).unwrap();
    // The control group needs all three nodes for this.
    eventually(&mut cluster, |cluster| cluster.join_token());

    let mut command = Command::new(fleetline_binary().unwrap());
    command.args(["cluster", "recover", "--yes"]).env("FLEETLINE_CONTEXT", cluster.context());
    let mut first = command.stdout(Stdio::null()).spawn().unwrap();
    let folder = cluster.node(survivor).folder().to_owned();
    for (file, killed) in [("stopped-replicas.json", &[survivor][..]), ("recovering.json", &others[..])] {
        // A busy machine can miss a step.
        while !folder.join(file).exists() && first.try_wait().unwrap().is_none() {
            sleep(Duration::from_micros(200));
        }
        cluster.node(survivor).kill().unwrap();
        killed
            .iter()
            .filter(|place| **place != survivor)
            .for_each(|place| cluster.node(*place).kill().unwrap());
        killed.iter().for_each(|place| cluster.node(*place).start(&[]).unwrap());
    }
    if !first.wait().unwrap().success() {
        eventually(&mut cluster, |cluster| match cluster.fleetline(&["cluster", "recover", "--yes"]) {
            Err(error) if !error.to_string().contains("nothing to recover") => Err(error),
            _ => Ok(()),
        });
    }

    assert!(next_version(&mut cluster, gateway, &name) > version);
    publish(&mut cluster, &device, gateway, "new");
    assert_rejected(&mut cluster, &lost);
    assert_refilled(&mut cluster, &lost);
    let all = read_until_new(&cluster, partition, "earliest");
    let has = |body: &str| all.iter().any(|record| record["body"] == body);
    assert!(has("kept") && !has("lost"), "{all:?}");
    // A reader that had seen the lost record misses nothing.
    let later = read_until_new(&cluster, partition, &format!("offset:{end}"));
    assert!(later.last().unwrap()["offset"].as_u64().unwrap() > end, "{later:?}");
}

/// The records up to the one whose body is `new`.
fn read_until_new(cluster: &LocalCluster, partition: PartitionId, from: &str) -> Vec<Value> {
    let mut reader = Command::new(fleetline_binary().unwrap())
        .args(["stream", "consume", "--json", "--partition", &partition.0.to_string(), "--from", from])
        .env("FLEETLINE_CONTEXT", cluster.context())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines();
    let mut records: Vec<Value> = Vec::new();
    while records.last().is_none_or(|record| record["body"] != "new") {
        records.push(serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap());
    }
    reader.kill().unwrap();
    reader.wait().unwrap();
    records
}
