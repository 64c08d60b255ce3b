//! The endpoint on the in-memory hub with a temporary directory, and the formats.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_routes::Output;
use fleetline_routes::setting::{DateOrder, Encoding, ROUTING};
use fleetline_runtime::Services;
use fleetline_types::PartitionId;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::RowAccessor;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::encoding::encoder;
use super::name::file_name;
use super::*;
use crate::testkit::{World, memory_hub, output, send, until};
use crate::{Delivery, DeliveryOptions};

const PARTITION: PartitionId = PartitionId(0);
const FORMAT: &str = "{iothub}-{partition}-{YYYY}{MM}{DD}{HH}{mm}.json";

/// Two nodes with one partition, which share a directory.
struct Lake {
    world: World,
    root: TempDir,
    /// The minute in which the test has started.
    minute: u64,
}

impl Lake {
    fn new() -> Lake {
        Lake::served_by(2)
    }

    /// Only the first `nodes` nodes run the service.
    fn served_by(nodes: u64) -> Lake {
        let root = TempDir::new().unwrap();
        std::fs::create_dir(root.path().join("lake")).unwrap();
        let world = World::on(memory_hub(2, 1), nodes, options_for(&root));
        let minute = world.hub.now_ms() / 60_000;
        Lake { world, root, minute }
    }

    fn send(&self, numbers: &[u64]) {
        for number in numbers {
            send(&self.world.hub, "pump", &json!({"n": number}).to_string());
        }
    }

    /// The name of a file whose first message was sent at the start.
    fn name(&self, number: u32) -> String {
        file_name(FORMAT, "hub", PARTITION, self.minute, number)
    }

    fn path(&self, number: u32) -> PathBuf {
        self.root.path().join("lake").join(self.name(number))
    }

    /// The messages of each complete file, in the order of the names.
    fn files(&self) -> Vec<Vec<u64>> {
        let entries = std::fs::read_dir(self.root.path().join("lake")).unwrap();
        let is_complete =
            |path: &PathBuf| path.is_file() && path.extension().is_some_and(|end| end == "json");
        let mut paths: Vec<PathBuf> =
            entries.map(|entry| entry.unwrap().path()).filter(is_complete).collect();
        paths.sort();
        paths.iter().map(|path| numbers_in(path)).collect()
    }

    /// Routes messages into a planned file that can't be completed, because a directory has its name.
    async fn block_first_file(&self, numbers: &[u64]) {
        std::fs::create_dir(self.path(0)).unwrap();
        self.send(numbers);
        self.world.configure(routing());
        until(async || self.world.status("lake").await["lastError"].is_string()).await;
    }

    async fn wait_for_files(&self, count: usize) -> Vec<Vec<u64>> {
        until(async || self.files().len() >= count).await;
        self.files()
    }
}

fn options_for(root: &TempDir) -> DeliveryOptions {
    DeliveryOptions { files_folder: Some(root.path().to_owned()), ..DeliveryOptions::default() }
}

fn numbers_in(path: &Path) -> Vec<u64> {
    let number = |line: &str| serde_json::from_str::<Value>(line).unwrap()["Body"]["n"].as_u64().unwrap();
    std::fs::read_to_string(path).unwrap().lines().map(number).collect()
}

/// Routes all stored messages whose number isn't 0.
fn routing() -> Value {
    json!({
        "routes": [{"name": "r", "source": "DeviceMessages", "condition": "$body.n > 0", "endpointNames": ["lake"]}],
        "endpoints": {"lake": {
            "kind": "files", "folder": "lake", "encoding": "json", "fileNameFormat": FORMAT,
            "batchFrequencyInSeconds": 10, "startTime": "2020-01-01T00:00:00Z",
        }},
    })
}

#[tokio::test(start_paused = true)]
async fn a_file_holds_the_matches_of_one_period_also_in_a_backlog() {
    let lake = Lake::new();
    for numbers in [&[0, 1, 0, 2][..], &[0], &[3]] {
        lake.send(numbers);
        tokio::time::sleep(Duration::from_secs(11)).await;
    }
    lake.world.configure(routing());
    tokio::time::sleep(Duration::from_secs(11)).await;
    lake.send(&[4]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    lake.send(&[5]);
    assert_eq!(lake.wait_for_files(3).await, [vec![1, 2], vec![3], vec![4, 5]]);
    until(async || lake.world.status("lake").await["delivered"] == 5).await;
}

#[tokio::test(start_paused = true)]
async fn a_window_that_is_longer_than_the_period_is_written_once() {
    let lake = Lake::new();
    let mut setting = routing();
    setting["routes"][0]["window"] = json!("1m");
    setting["routes"][0]["select"] = json!("SUM($body.n) AS n");
    lake.world.configure(setting);
    lake.world.hub.advance(60_000 - lake.world.hub.now_ms() % 60_000);
    for number in [1, 2, 4, 8] {
        lake.send(&[0, number]);
        tokio::time::sleep(Duration::from_secs(21)).await;
    }
    assert_eq!(lake.wait_for_files(2).await, [[7], [8]]);
    until(async || lake.world.status("lake").await["matched"] == 4).await;
}

#[tokio::test(start_paused = true)]
async fn an_open_parquet_file_keeps_the_columns_of_a_disabled_route() {
    let lake = Lake::new();
    let mut setting = routing();
    setting["routes"][0]["select"] = json!("$body.n");
    setting["endpoints"]["lake"]["encoding"] = json!("parquet");
    lake.world.configure(setting.clone());
    tokio::time::sleep(Duration::from_secs(1)).await;
    lake.send(&[7]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    setting["routes"][0]["isEnabled"] = json!(false);
    lake.world.configure(setting);
    until(async || lake.world.status("lake").await["delivered"] == 1).await;
    let file = std::fs::read_dir(lake.root.path().join("lake")).unwrap().next().unwrap().unwrap();
    let reader = SerializedFileReader::new(Bytes::from(std::fs::read(file.path()).unwrap())).unwrap();
    let row = reader.get_row_iter(None).unwrap().next().unwrap().unwrap();
    assert_eq!((row.len(), row.get_string(8).unwrap().as_str()), (9, "7"));
}

#[tokio::test(start_paused = true)]
async fn a_route_that_arrives_with_the_lease_misses_nothing() {
    let lake = Lake::served_by(0);
    let node = lake.world.hub.node(1);
    let delivery = Delivery::new(node.clone(), options_for(&lake.root));
    let mut services = Services::default();
    delivery.services().into_iter().for_each(|service| services.add(service));
    let mut tasks = tokio::task::JoinSet::new();
    services.start(&mut tasks);
    lake.world.configure(routing());
    lake.send(&[1]);
    lake.wait_for_files(1).await;

    let mut wider = routing();
    wider["routes"][0]["condition"] = json!("$body.n >= 0");
    node.fall_behind();
    lake.world.configure(wider.clone());
    tokio::time::sleep(Duration::from_secs(1)).await;
    node.set_lease(LeaseState::Expired);
    lake.send(&[0]);
    tokio::time::sleep(Duration::from_secs(30)).await;
    // The service is notified only after the renewal.
    lake.world.configure(wider);
    assert_eq!(lake.wait_for_files(2).await, [vec![1], vec![0]]);
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_writes_the_planned_range() {
    let lake = Lake::new();
    lake.block_first_file(&[1, 2]).await;
    lake.send(&[3]);
    // With a longer period, a new plan would include the third message.
    let mut longer = routing();
    longer["endpoints"]["lake"]["batchFrequencyInSeconds"] = json!(30);
    lake.world.configure(longer);
    lake.world.fail_over(1, 2);
    std::fs::remove_dir(lake.path(0)).unwrap();
    assert_eq!(lake.wait_for_files(2).await, [vec![1, 2], vec![3]]);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_written_without_its_checkpoint_is_not_repeated() {
    let lake = Lake::new();
    lake.send(&[1, 2, 3]);
    // The endpoint waits for its first route.
    lake.world.configure(json!({"endpoints": routing()["endpoints"]}));
    let generation = lake.world.hub.settings().get(&ROUTING).endpoints["lake"].generation;
    let plan = Plan { generation, first: 0, next: 2, name: lake.name(0), minute: lake.minute, number: 0 };
    PLANS.upsert(&*lake.world.hub.node(1), PARTITION, "lake", &plan).await.unwrap();
    std::fs::write(lake.path(0), r#"{"Body":{"n":12}}"#).unwrap();
    lake.world.configure(routing());
    assert_eq!(lake.wait_for_files(2).await, [vec![12], vec![3]]);
}

#[tokio::test(start_paused = true)]
async fn at_a_full_budget_only_the_failing_sender_waits() {
    let lake = Lake::new();
    // The budget has room for one dead letter.
    *lake.world.hub.reported_retention.lock() = Some((u64::MAX, 10 << 10));
    let mut setting = routing();
    setting["routes"][0] = json!({"name": "r", "select": "$body.n AS n", "endpointNames": ["lake"]});
    lake.world.configure(setting);
    for body in ["text", r#"{"n":1}"#, "text", r#"{"n":4}"#, r#"{"n":5}"#] {
        send(&lake.world.hub, "odd", body);
    }
    lake.send(&[2]);
    assert_eq!(lake.wait_for_files(1).await, [vec![1, 2]]);
    lake.world.fail_over(1, 2);
    send(&lake.world.hub, "odd", r#"{"n":6}"#);
    lake.send(&[3]);
    assert_eq!(lake.wait_for_files(2).await, [vec![1, 2], vec![3]]);
    let counts = async || {
        let status = lake.world.status("lake").await;
        ["retrying", "deadLetters", "lost"].map(|name| status[name].as_u64().unwrap())
    };
    until(async || counts().await == [4, 1, 0]).await;

    let all = json!({"all": true});
    assert_eq!(
        lake.world.request(2, "POST", "/routing/endpoints/lake/dead-letters/delete", all).await.0,
        200
    );
    until(async || counts().await == [0, 1, 0]).await;
    let mut written = lake.files().concat();
    written.sort_unstable();
    assert_eq!(written, [1, 2, 3, 4, 5, 6]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_is_resent_with_the_current_column_types_also_after_retention() {
    let lake = Lake::new();
    let mut setting = routing();
    setting["routes"][0] =
        json!({"name": "r", "select": "$body.v AS v, $body.v AS w", "endpointNames": ["lake"]});
    setting["endpoints"]["lake"]["encoding"] = json!("parquet");
    setting["endpoints"]["lake"]["columnTypes"] = json!({"v": "double"});
    lake.world.configure(setting.clone());
    for body in [r#"{"v":"deleted"}"#, r#"{"v":"kept"}"#] {
        send(&lake.world.hub, "odd", body);
    }
    until(async || lake.world.status("lake").await["deadLetters"] == 2).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    lake.world.hub.trim(0, 1);
    setting["endpoints"]["lake"]["columnTypes"] = json!({"v": "string"});
    lake.world.configure(setting);
    tokio::time::sleep(Duration::from_secs(1)).await;
    lake.world.request(2, "POST", "/routing/endpoints/lake/dead-letters/resend", json!({"all": true})).await;
    let progress =
        async || lake.world.request(2, "GET", "/hub/routing/endpoints/lake/resend", Value::Null).await.1;
    until(async || progress().await["resend"]["waiting"] == 0).await;
    assert_eq!(progress().await["resend"]["delivered"], 2);

    let mut values = Vec::new();
    for file in std::fs::read_dir(lake.root.path().join("lake")).unwrap() {
        let reader =
            SerializedFileReader::new(Bytes::from(std::fs::read(file.unwrap().path()).unwrap())).unwrap();
        values.extend(
            reader.get_row_iter(None).unwrap().map(|row| row.unwrap().get_string(9).unwrap().clone()),
        );
    }
    values.sort();
    assert_eq!(values, ["deleted", "kept"]);
}

#[tokio::test(start_paused = true)]
async fn a_replay_overwrites_no_file() {
    let lake = Lake::new();
    lake.send(&[1, 2]);
    lake.world.configure(routing());
    lake.wait_for_files(1).await;
    let since = json!({"sinceMs": 3_600_000});
    assert_eq!(lake.world.request(1, "POST", "/routing/endpoints/lake/replay", since).await.0, 200);
    assert_eq!(lake.wait_for_files(2).await, [vec![1, 2], vec![1, 2]]);
    assert!(lake.path(1).exists());
}

#[tokio::test(start_paused = true)]
async fn a_replay_avoids_the_name_of_an_unfinished_file() {
    let lake = Lake::new();
    lake.block_first_file(&[1, 2]).await;
    let since = json!({"sinceMs": 3_600_000});
    assert_eq!(lake.world.request(1, "POST", "/routing/endpoints/lake/replay", since).await.0, 200);
    assert_eq!(lake.wait_for_files(1).await, [vec![1, 2]]);
    assert!(lake.path(1).exists());
}

#[tokio::test(start_paused = true)]
async fn what_retention_deletes_from_a_planned_range_is_counted_as_lost() {
    let lake = Lake::new();
    lake.block_first_file(&[1, 2, 3]).await;
    lake.world.hub.trim(0, 2);
    until(async || lake.world.status("lake").await["lost"] != 0).await;
    std::fs::remove_dir(lake.path(0)).unwrap();
    assert_eq!(lake.wait_for_files(1).await, [vec![3]]);
    assert_eq!(lake.world.status("lake").await["lost"], 2);
}

#[tokio::test(start_paused = true)]
async fn a_restored_hub_continues_in_a_new_file_after_it_is_resumed() {
    let lake = Lake::new();
    lake.send(&[1]);
    lake.world.configure(routing());
    lake.wait_for_files(1).await;
    // The checkpoint passes the first file meanwhile.
    tokio::time::sleep(Duration::from_secs(3)).await;
    lake.send(&[2]);
    let restored = lake.world.restore();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(lake.files(), [vec![1]]);
    assert_eq!(restored.request(1, "POST", "/routing/endpoints/lake/resume", Value::Null).await.0, 204);
    assert_eq!(lake.wait_for_files(2).await, [vec![1], vec![2]]);
}

#[tokio::test(start_paused = true)]
async fn a_folder_needs_the_node_option() {
    let world = World::new(1, 1);
    send(&world.hub, "pump", r#"{"n":1}"#);
    world.configure(routing());
    until(async || world.status("lake").await["lastError"].to_string().contains("files_folder")).await;
}

#[test]
fn the_number_of_a_name_precedes_its_extension() {
    let minute = fleetline_values::parse_time("2026-03-04T05:06:59Z").unwrap() / 60_000;
    let format = "x/{iothub}/{partition}/{YYYY}/{MM}/{DD}/{HH}.{mm}.avro";
    assert_eq!(file_name(format, "hub", PartitionId(3), minute, 0), "x/hub/3/2026/03/04/05.06.avro");
    assert_eq!(file_name(format, "hub", PartitionId(3), minute, 2), "x/hub/3/2026/03/04/05.06_2.avro");
    for (format, expected) in [
        ("minute={mm}/data.zstd.parquet", "minute=06/data_1.zstd.parquet"),
        ("minute={mm}/v1.0/data", "minute=06/v1.0/data_1"),
    ] {
        assert_eq!(file_name(format, "hub", PartitionId(3), minute, 1), expected);
    }
}

fn setting(encoding: Encoding, column_types: Value) -> Files {
    Files { encoding, column_types: serde_json::from_value(column_types).unwrap(), ..Files::default() }
}

/// Encodes the outputs one by one.
fn encode(encoding: Encoding, outputs: &[Output]) -> Vec<u8> {
    let mut encoder = encoder(&setting(encoding, json!({})), Vec::new()).unwrap();
    let mut bytes: Vec<u8> = outputs.chunks(1).flat_map(|one| encoder.append(one).unwrap()).collect();
    bytes.extend(encoder.finish().unwrap());
    bytes
}

#[test]
fn a_json_body_stays_on_its_line() {
    let bytes =
        encode(Encoding::Json, &[output(0, "pump", "{\r\n\"a\": \"\\n\"\n}"), output(1, "pump", "text")]);
    let text = String::from_utf8(bytes).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((&lines[0]["Body"], &lines[1]["Body"]), (&json!({"a": "\n"}), &json!("dGV4dA==")));
    assert_eq!(lines[0]["SystemProperties"]["connectionDeviceId"], "pump");
    assert_eq!([&lines[0]["BodyEncoding"], &lines[1]["BodyEncoding"]], [&Value::Null, &json!("base64")]);
}

#[test]
fn the_pieces_of_an_avro_file_fit_together() {
    use apache_avro::types::Value::{Bytes as AvroBytes, Record, Union};

    let bodies = ["a".repeat(20_000), "b".repeat(20_000), "c".to_owned()];
    let outputs: Vec<Output> = bodies.iter().map(|body| output(0, "pump", body)).collect();
    for encoding in [Encoding::Avro, Encoding::AvroDeflate] {
        let bytes = encode(encoding, &outputs);
        let records: Vec<_> = apache_avro::Reader::new(&bytes[..]).unwrap().map(Result::unwrap).collect();
        assert_eq!(records.len(), bodies.len());
        for (record, body) in records.iter().zip(&bodies) {
            let Record(fields) = record else { panic!("{record:?}") };
            assert_eq!(
                fields[3],
                ("Body".to_owned(), Union(1, Box::new(AvroBytes(body.clone().into_bytes()))))
            );
        }
    }
}

#[test]
fn the_row_groups_of_a_parquet_file_fit_together() {
    let body = "x".repeat(200_000);
    let outputs: Vec<Output> = (0..50).map(|offset| output(offset, "pump", &body)).collect();
    let reader = SerializedFileReader::new(Bytes::from(encode(Encoding::Parquet, &outputs))).unwrap();
    assert_eq!(reader.num_row_groups(), 2);
    let rows: Vec<_> = reader.get_row_iter(None).unwrap().map(Result::unwrap).collect();
    assert_eq!(rows.len(), 50);
    for (offset, row) in (0_i64..).zip(&rows) {
        assert_eq!((row.get_string(1).unwrap().as_str(), row.get_long(4).unwrap()), ("pump", offset));
        assert_eq!(row.get_bytes(7).unwrap().data(), body.as_bytes());
    }
}

#[test]
fn selected_values_are_parquet_columns() {
    let selected = Some(Bytes::from(r#"{"version":1.10,"Device":"a","none":null}"#));
    let outputs = [Output { selected, ..output(0, "pump", "") }, output(1, "pump", r#"{"version":2}"#)];
    let names = ["version", "Device", "none"].map(str::to_owned);
    let mut encoder = encoder(&setting(Encoding::Parquet, json!({})), names.into()).unwrap();
    let bytes = [encoder.append(&outputs).unwrap(), encoder.finish().unwrap()].concat();
    let reader = SerializedFileReader::new(Bytes::from(bytes)).unwrap();
    let rows: Vec<_> = reader.get_row_iter(None).unwrap().map(Result::unwrap).collect();
    let names: Vec<_> = rows[0].get_column_iter().skip(8).map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["version", "selected_Device", "none"]);
    let texts = |row: usize| [8, 9, 10].map(|column| rows[row].get_string(column).ok().map(String::as_str));
    assert_eq!([texts(0), texts(1)], [[Some("1.10"), Some("a"), None], [None; 3]]);
}

#[test]
fn options_keep_a_required_body_and_only_declared_columns() {
    use apache_avro::types::Value::{Bytes as AvroBytes, Record};

    let encode = |encoding| {
        let selected = vec!["other".to_owned(), "declared".to_owned()];
        let declared = setting(encoding, json!({ "declared": "int64" }));
        let setting = Files { required_body: true, typed_columns_only: true, ..declared };
        let mut encoder = encoder(&setting, selected).unwrap();
        [encoder.append(&[output(0, "pump", "text")]).unwrap(), encoder.finish().unwrap()].concat()
    };
    let avro = encode(Encoding::Avro);
    let record = apache_avro::Reader::new(&avro[..]).unwrap().next().unwrap().unwrap();
    let Record(fields) = record else { panic!("{record:?}") };
    assert_eq!(fields[3].1, AvroBytes(b"text".to_vec()));

    let reader = SerializedFileReader::new(Bytes::from(encode(Encoding::Parquet))).unwrap();
    let row = reader.get_row_iter(None).unwrap().next().unwrap().unwrap();
    assert!(row.get_column_iter().skip(8).map(|(name, _)| name.as_str()).eq(["declared"]));
}

#[test]
fn declared_columns_have_their_types() {
    let types = json!({ "a": "int64", "b": "double", "c": "boolean", "d": "timestamp" });
    let types = setting(Encoding::Parquet, types);
    let with =
        |selected: &'static str| Output { selected: Some(Bytes::from(selected)), ..output(0, "pump", "") };
    let outputs = [with(r#"{"a":9007199254740993.0,"b":"2.5","c":"ON","d":1700000000.123456}"#), with("{}")];
    let mut encoder = encoder(&types, Vec::new()).unwrap();
    let bytes = [encoder.append(&outputs).unwrap(), encoder.finish().unwrap()].concat();
    let reader = SerializedFileReader::new(Bytes::from(bytes)).unwrap();
    let rows: Vec<_> = reader.get_row_iter(None).unwrap().map(Result::unwrap).collect();
    let values = |row: usize| {
        let row = &rows[row];
        (
            row.get_long(8).ok(),
            row.get_double(9).ok(),
            row.get_bool(10).ok(),
            row.get_timestamp_micros(11).ok(),
        )
    };
    assert_eq!(values(0), (Some(9_007_199_254_740_993), Some(2.5), Some(true), Some(1_700_000_000_123_456)));
    assert_eq!(values(1), (None, None, None, None));
    for decoded in [r#"{"b":"NaN"}"#, r#"{"b":"-Infinity"}"#] {
        assert_eq!(typed_value::check_types(&types, &with(decoded)), Ok(()));
    }
    for unfit in [r#"{"a":1.5}"#, r#"{"b":1e999}"#, r#"{"b":[1]}"#, r#"{"c":2}"#, r#"{"d":"noon"}"#] {
        assert!(typed_value::check_types(&types, &with(unfit)).is_err(), "{unfit}");
    }
    let local = Files { time_zone: "Europe/Berlin".into(), date_order: DateOrder::DayFirst, ..types.clone() };
    let date = with(r#"{"d":"01.07.2026 02:00"}"#);
    assert!(typed_value::check_types(&types, &date).is_err());
    assert!(typed_value::check_types(&local, &with(r#"{"d":86400}"#)).is_err());
    let mut encoder = super::encoding::encoder(&local, Vec::new()).unwrap();
    let bytes = [encoder.append(&[date]).unwrap(), encoder.finish().unwrap()].concat();
    let reader = SerializedFileReader::new(Bytes::from(bytes)).unwrap();
    let row = reader.get_row_iter(None).unwrap().next().unwrap().unwrap();
    assert_eq!(row.get_timestamp_micros(11).unwrap(), 1_782_864_000_000_000);
}
