//! Compares the results of windows with a plain model, from every position of the log and with little memory.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::Purpose;
use fleetline_routes::{Origin, Rules};
use fleetline_runtime::page::Page;
use fleetline_types::Offset;
use fleetline_types::utc::format_time;

use super::*;
use crate::route_matching::{Selection, Selector};
use crate::window_cache::{Turns, Windows};

const MESSAGES: usize = 28;
const LENGTH_MS: u64 = 10_000;
const VALUES: &str = "$windowStart AS time, $windowEnd AS until, $connectionDeviceId AS device, COUNT(*) AS n, \
    COUNT($body.v) AS given, SUM($body.v) AS sum, MIN($body.v) AS low, MAX($body.v) AS high, AVG($body.v) AS mean";

/// A stored message. Its body is null if it isn't JSON.
struct Sent {
    time_ms: u64,
    device: String,
    body: Value,
}

/// Two routes into the stream `rows`, whose groups begin at different messages.
fn setting() -> Value {
    let route = |name: &str, condition: &str| {
        let select = format!("'{name}' AS route, {VALUES}");
        json!({ "name": name, "window": "10s", "condition": condition, "select": select, "endpointNames": ["out"] })
    };
    json!({
        "routes": [route("most", "NOT IS_DEFINED($body.skip)"), route("positive", "$body.v > 0")],
        "endpoints": { "out": { "kind": "stream", "stream": "rows" } },
    })
}

/// Sends one message of a script that has odd bodies, messages of the same millisecond, and empty windows.
async fn send_number(hub: &MemoryHub, number: usize) -> Sent {
    let pause_ms = if number == 17 { 25_000 } else { number as u64 % 4 * 700 };
    sleep(Duration::from_millis(pause_ms)).await;
    let body = match number % 9 {
        3 => Value::Null,
        5 => json!({ "skip": true }),
        7 => json!({ "v": "much" }),
        _ => json!({ "v": (number * 37 % 23) as f64 / 2.0 - 4.0 }),
    };
    let device = format!("d{}", (number * number + number / 3) % 4);
    send(hub, &device, &if body.is_null() { "not JSON".to_owned() } else { body.to_string() });
    Sent { time_ms: hub.now_ms(), device, body }
}

/// Whether the message counts in its window. A value that isn't a number makes a dead letter instead.
fn is_selected(route: &str, body: &Value) -> bool {
    is_matched(route, body) && !body["v"].is_string()
}

fn is_matched(route: &str, body: &Value) -> bool {
    if route == "most" { body.get("skip").is_none() } else { body["v"].as_f64().is_some_and(|v| v > 0.0) }
}

/// Each expected row, with the offset of its first message.
fn model(sent: &[Sent]) -> Vec<(u64, Value)> {
    let mut rows = Vec::new();
    for (offset, first) in sent.iter().enumerate() {
        let number = first.time_ms / LENGTH_MS;
        for route in ["most", "positive"] {
            let is_member = |other: &Sent| {
                other.time_ms / LENGTH_MS == number
                    && other.device == first.device
                    && is_selected(route, &other.body)
            };
            if sent.iter().position(is_member) != Some(offset) {
                continue;
            }
            let group: Vec<&Sent> = sent.iter().filter(|other| is_member(other)).collect();
            let values: Vec<f64> = group.iter().filter_map(|other| other.body["v"].as_f64()).collect();
            let mut row = json!({
                "route": route,
                "time": format_time(number * LENGTH_MS),
                "until": format_time((number + 1) * LENGTH_MS),
                "device": first.device,
                "n": group.len(),
                "given": group.iter().filter(|other| !other.body["v"].is_null()).count(),
            });
            if !values.is_empty() {
                let sum: f64 = values.iter().sum();
                row["sum"] = json!(sum);
                row["mean"] = json!(sum / values.len() as f64);
                row["low"] = json!(values.iter().copied().reduce(f64::min));
                row["high"] = json!(values.iter().copied().reduce(f64::max));
            }
            rows.push((offset as u64, rounded(row)));
        }
    }
    rows
}

/// Gives equal numbers the same form.
fn rounded(mut row: Value) -> Value {
    for value in row.as_object_mut().unwrap().values_mut() {
        if let Some(number) = value.as_f64() {
            *value = json!((number * 1e6).round() as i64);
        }
    }
    row
}

fn row_of(body: &[u8]) -> Value {
    rounded(serde_json::from_slice(body).unwrap())
}

/// A node without the service whose log has the whole script, in closed windows.
async fn stored_script() -> (Arc<dyn Cluster>, Vec<Sent>) {
    let hub = memory_hub(1, 1);
    let mut sent = Vec::new();
    for number in 0..MESSAGES {
        sent.push(send_number(&hub, number).await);
    }
    hub.advance(2 * LENGTH_MS);
    let node: Arc<dyn Cluster> = hub.node(1);
    (node, sent)
}

/// The selections of a follower that starts at `from` without a cache, and has counted the records before `counted`.
async fn follow(node: &Arc<dyn Cluster>, from: Offset, counted: Offset) -> (Vec<Selection>, Windows) {
    follow_with(setting(), node, from, counted).await
}

async fn follow_with(
    setting: Value,
    node: &Arc<dyn Cluster>,
    mut from: Offset,
    mut counted: Offset,
) -> (Vec<Selection>, Windows) {
    let rules = Rules::new(&serde_json::from_value(setting).unwrap(), "out", "hub").unwrap();
    let windows = Windows::new(node.clone(), "out", 0, Turns::shared());
    let (hub, devices) = (node.hub(), node.devices());
    let mut selections = Vec::new();
    while from.0 < MESSAGES as u64 {
        let page = Page::read(&*hub, PartitionId(0), from, 300, Duration::ZERO).await.unwrap();
        let selector = Selector {
            windows: Some(&windows),
            count_from: counted,
            ..Selector::new(&*devices, &rules, &Origin::Devices)
        };
        let selection = selector.select(&page, from).await.unwrap();
        assert!(selection.next > from);
        (from, counted) = (selection.next, counted.max(selection.counted_until()));
        selections.push(selection);
    }
    (selections, windows)
}

fn outputs_of(selections: &[Selection]) -> impl Iterator<Item = &Output> {
    selections.iter().flat_map(|selection| &selection.outputs).filter(|output| output.defect.is_none())
}

fn dead_letter_offsets(selections: &[Selection]) -> Vec<u64> {
    let outputs = selections.iter().flat_map(|selection| &selection.outputs);
    outputs.filter(|output| output.defect.is_some()).map(|output| output.message.offset.0).collect()
}

#[tokio::test(start_paused = true)]
async fn window_results_and_their_ids_depend_neither_on_the_position_nor_on_the_memory() {
    let (node, sent) = stored_script().await;
    let (whole, _) = follow(&node, Offset(0), Offset(0)).await;
    let ids: Vec<String> = outputs_of(&whole).map(Output::id).collect();
    let expected = model(&sent);
    assert!(ids.len() == expected.len() && outputs_of(&whole).any(|output| output.index == 1));
    for limit in [1 << 20, 4_000, 2_000, 1] {
        node.devices().memory_pool().set_limit(Purpose::RouteWindows, limit);
        for from in 0..MESSAGES as u64 {
            let (selections, _) = follow(&node, Offset(from), Offset(0)).await;
            let rows: Vec<(u64, Value)> = outputs_of(&selections)
                .map(|output| (output.message.offset.0, row_of(output.body())))
                .collect();
            let skipped = expected.partition_point(|(first, _)| *first < from);
            assert_eq!(rows, expected[skipped..], "from {from} with {limit} bytes");
            assert_eq!(outputs_of(&selections).map(Output::id).collect::<Vec<_>>(), ids[skipped..]);

            let unconverted = (from..MESSAGES as u64).filter(|at| sent[*at as usize].body["v"].is_string());
            assert_eq!(dead_letter_offsets(&selections), unconverted.collect::<Vec<_>>());

            let is_match = |sent: &&Sent| is_matched("most", &sent.body);
            let matched = sent[from as usize..].iter().filter(is_match).count() as u64;
            assert_eq!(selections.iter().map(|selection| selection.matched).sum::<u64>(), matched);
            assert!(selections.iter().all(|selection| selection.late == 0));
        }
    }
    // The last limit has really divided windows.
    let (_, windows) = follow(&node, Offset(0), Offset(0)).await;
    let mut cached = (0..MESSAGES as u64).filter_map(|offset| windows.find(Offset(offset)));
    assert!(cached.any(|pass| pass.covered.start > pass.records.start));
}

#[tokio::test(start_paused = true)]
async fn the_groups_of_items_depend_neither_on_the_position_nor_on_the_memory() {
    let hub = memory_hub(1, 1);
    hub.advance(LENGTH_MS - hub.now_ms() % LENGTH_MS);
    // The device, the ID, the first offset and the sum of each group, in the order of their first items.
    let mut groups: Vec<(String, usize, u64, usize)> = Vec::new();
    for number in 0..MESSAGES {
        let (device, ids) = (format!("d{}", number % 2), [number % 5, number / 3, number % 5]);
        send(&hub, &device, &json!(ids.map(|id| json!({ "id": id, "v": number }))).to_string());
        for id in ids {
            match groups.iter_mut().find(|group| (&group.0, group.1) == (&device, id)) {
                Some(group) => group.3 += number,
                None => groups.push((device.clone(), id, number as u64, number)),
            }
        }
    }
    hub.advance(2 * LENGTH_MS);
    let node: Arc<dyn Cluster> = hub.node(1);
    let route = json!({ "window": "10s", "each": "$body", "groupBy": "$item.id", "select": "$item.id, SUM($item.v) AS v" });
    for limit in [1 << 20, 4_000, 1] {
        node.devices().memory_pool().set_limit(Purpose::RouteWindows, limit);
        for from in 0..MESSAGES as u64 {
            let (selections, _) = follow_with(routing(route.clone()), &node, Offset(from), Offset(0)).await;
            let rows = outputs_of(&selections).map(|output| (output.message.offset.0, row_of(output.body())));
            let expected = groups.iter().filter(|group| group.2 >= from);
            let expected = expected.map(|(_, id, first, v)| (*first, rounded(json!({ "id": id, "v": v }))));
            assert_eq!(
                rows.collect::<Vec<_>>(),
                expected.collect::<Vec<_>>(),
                "from {from} with {limit} bytes"
            );
        }
    }
}

/// The follower has closed a window at each offset in turn, and the rest of that window has arrived afterwards.
#[tokio::test(start_paused = true)]
async fn late_messages_are_counted_unless_they_begin_a_group() {
    let (node, sent) = stored_script().await;
    let mut all_late = 0;
    for closed_at in 1..MESSAGES {
        let (before, after) = sent.split_at(closed_at);
        let is_missed = |route: &str, late: &Sent| {
            let has_same_group = |early: &Sent| {
                (early.time_ms / LENGTH_MS, &early.device) == (late.time_ms / LENGTH_MS, &late.device)
                    && is_selected(route, &early.body)
            };
            is_selected(route, &late.body) && before.iter().any(has_same_group)
        };
        let missed =
            ["most", "positive"].map(|route| after.iter().filter(|late| is_missed(route, late)).count());
        let (selections, _) = follow(&node, Offset(closed_at as u64), Offset(closed_at as u64)).await;
        let late: u64 = selections.iter().map(|selection| selection.late).sum();
        assert_eq!(late as usize, missed[0] + missed[1], "closed at {closed_at}");
        all_late += late;
    }
    assert!(all_late > 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_gets_each_window_once_whenever_the_leader_dies() {
    for failover_at in 0..MESSAGES {
        let world = World::new(2, 1);
        let partition = world.hub.create_stream("rows", 1).partition(0).unwrap();
        world.configure(setting());
        let mut sent = Vec::new();
        for number in 0..MESSAGES {
            sent.push(send_number(&world.hub, number).await);
            if number == failover_at {
                world.fail_over(1, 2);
                world.hub.lead(partition, Some(2));
            }
        }
        let expected: Vec<Value> = model(&sent).into_iter().map(|(_, row)| row).collect();
        until(async || world.hub.records_in(partition).len() >= expected.len()).await;
        let rows: Vec<Value> =
            world.hub.records_in(partition).iter().map(|record| row_of(&record.body)).collect();
        assert_eq!(rows, expected, "failover after the message {failover_at}");
    }
}
