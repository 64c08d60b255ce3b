//! Queries across three partitions.

use fleetline_devices::{
    Condition, DeviceKey, JobResultRow, NoteResult, Op, PutDevice, PutDocument, job_state,
};
use fleetline_iothub::errors::ErrorCode;
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::world::{DEVICE_KEY, World};

/// A hub with the devices `d00` to `d29`.
fn world() -> World {
    let world = World::new();
    for number in 0..30 {
        let key = DeviceKey::device(format!("d{number:02}"));
        let put = PutDevice {
            key: key.clone(),
            condition: Condition::absent(),
            new_primary_key: DEVICE_KEY.into(),
            new_secondary_key: DEVICE_KEY.into(),
            tags: json!({"n": number, "site": number % 4}).to_string().into(),
            ..PutDevice::default()
        };
        world.hub.apply_to(&key, Op::PutDevice(put));
    }
    world
}

async fn ask(world: &World, policy: &str, text: &str, headers: &[&str]) -> Reply {
    let body = json!({"query": text}).to_string();
    world.request(&world.policy(policy), "POST", "/devices/query", headers, body.as_bytes()).await
}

/// The rows of all pages. Every page but the last is full, and no continuation leads to an empty page.
async fn all(world: &World, policy: &str, text: &str, size: usize) -> Vec<Value> {
    let mut rows = Vec::new();
    let mut token = String::new();
    loop {
        let headers = [format!("x-ms-max-item-count: {size}"), format!("x-ms-continuation: {token}")];
        let reply = ask(world, policy, text, &[&headers[0], &headers[1]]).await;
        assert_eq!(reply.status, 200, "{text}: {reply:?}");
        let page = reply.json().as_array().unwrap().clone();
        assert!(page.len() <= size && (token.is_empty() || !page.is_empty()), "{text}");
        let is_full = page.len() == size;
        rows.extend(page);
        let Some(next) = reply.header("x-ms-continuation") else { return rows };
        assert!(is_full && rows.len() < 100, "{text}");
        token = next.to_owned();
    }
}

fn sorted_ids(rows: &[Value]) -> Vec<&str> {
    let mut ids: Vec<_> = rows.iter().map(|row| row["deviceId"].as_str().unwrap()).collect();
    ids.sort_unstable();
    ids
}

#[tokio::test]
async fn every_page_size_gives_the_same_rows() {
    let world = world();
    for (text, count) in [
        ("SELECT * FROM devices", 30),
        ("SELECT deviceId FROM devices WHERE tags.site = 1", 8),
        ("SELECT deviceId FROM devices WHERE tags.n % 2 = 0", 15),
        ("SELECT deviceId FROM devices WHERE deviceId IN ['d07', 'd08', 'd09', 'none']", 3),
        ("SELECT TOP 8 deviceId FROM devices", 8),
        ("SELECT TOP 0 * FROM devices", 0),
        ("SELECT tags.n FROM devices GROUP BY tags.n", 30),
        ("SELECT TOP 5 tags.n FROM devices GROUP BY tags.n", 5),
        ("SELECT * FROM devices.modules", 0),
    ] {
        let whole = all(&world, "service", text, 100).await;
        let distinct: std::collections::BTreeSet<_> = whole.iter().map(Value::to_string).collect();
        assert_eq!((whole.len(), distinct.len()), (count, count), "{text}");
        for size in [1, 4, 15] {
            assert_eq!(all(&world, "service", text, size).await, whole, "{text} in pages of {size}");
        }
    }
}

#[tokio::test]
async fn rows_have_their_type_and_plan() {
    let world = world();
    let twin = world.owner("GET", "/twins/d07", &[], "").await.json();
    let sums = json!([{"site": 2, "n": 7, "sum": 98}, {"site": 3, "n": 7, "sum": 105}]);
    for (text, rows, item_type, plan, examined) in [
        ("SELECT * FROM devices WHERE tags.n = 7", json!([twin]), "Twin", "index on tags.n", "1"),
        (
            "SELECT tags.n * 2 AS twice FROM devices WHERE id = 'd07'",
            json!([{"twice": 14}]),
            "Raw",
            "key deviceId",
            "1",
        ),
        (
            "SELECT COUNT() AS n FROM devices WHERE tags.größe = 1",
            json!([{"n": 0}]),
            "Raw",
            r"index on tags.gr\u{f6}\u{df}e",
            "0",
        ),
        (
            "SELECT tags.site, COUNT() AS n, SUM(tags.n) AS sum FROM devices WHERE tags.site > 1 GROUP BY tags.site",
            sums,
            "Raw",
            "scan",
            "30",
        ),
    ] {
        let reply = ask(&world, "service", text, &[]).await;
        assert_eq!(reply.json(), rows, "{text}");
        let headers =
            ["x-ms-item-type", "x-fleetline-plan", "x-fleetline-examined"].map(|name| reply.header(name));
        assert_eq!(headers, [item_type, plan, examined].map(Some), "{text}");
    }
}

#[tokio::test]
async fn a_limited_policy_sees_only_its_devices() {
    let world = world();
    world.hub.set(|settings| {
        settings.policies.get_mut("service").unwrap().devices = vec!["d1*".into(), "d25".into()]
    });
    let rows = all(&world, "service", "SELECT * FROM devices WHERE tags.site = 1 OR id = 'd00'", 2).await;
    assert_eq!(sorted_ids(&rows), ["d13", "d17", "d25"]);
    let count = ask(&world, "service", "SELECT COUNT() AS n FROM devices", &[]).await;
    assert_eq!((count.json(), count.header("x-fleetline-examined")), (json!([{"n": 11}]), None));
}

#[tokio::test]
async fn the_results_of_jobs_need_the_permission_to_see_jobs() {
    let world = world();
    world
        .hub
        .set(|settings| settings.policies.get_mut("service").unwrap().actions = vec!["twins/read".into()]);
    assert_eq!(ask(&world, "service", "SELECT * FROM devices", &[]).await.status, 200);
    assert_eq!(ask(&world, "service", "SELECT * FROM devices.jobs", &[]).await.status, 401);
}

#[tokio::test]
async fn refusals_say_what_to_do() {
    let reply = ask(&world(), "service", "SELECT *\nFROM devices WHERE site = 1", &[]).await;
    assert_eq!((reply.status, reply.error().as_str()), (400, "ArgumentInvalid"));
    assert!(reply.error_text().contains("line 2, column 20: unknown field site"), "{reply:?}");
}

#[tokio::test]
async fn results_of_jobs() {
    let world = world();
    for (id, number) in [("reboot", 9), ("ping", 4)] {
        let job = json!({"number": number, "type": "scheduleDeviceMethod", "createdMs": 1000}).to_string();
        let name = format!("fleet/job/{id}");
        let put = PutDocument { name, value: job.into(), condition: Condition::absent(), delete: false };
        world.hub.apply_to(&DeviceKey::device("fleet"), Op::PutDocument(put));
    }
    let completed = JobResultRow {
        state: job_state::COMPLETED,
        status: Some(200),
        payload: "[1]".into(),
        ..Default::default()
    };
    let error_code = ErrorCode::DeviceNotOnline.number();
    let failed = JobResultRow {
        state: job_state::FAILED,
        error_code,
        error_text: "offline".into(),
        ..Default::default()
    };
    // Job 5 is not in the catalog.
    for (job, device, result) in
        [(9, "d01", &completed), (9, "d02", &failed), (4, "d01", &failed), (5, "d01", &failed)]
    {
        let key = DeviceKey::device(device);
        let note = NoteResult { job, key: key.clone(), expected: None, result: result.clone() };
        world.hub.apply_to(&key, Op::NoteResult(note));
    }
    for (condition, devices) in [
        ("true", &["d01", "d01", "d02"][..]),
        ("devices.jobs.jobId = 'reboot'", &["d01", "d02"]),
        ("deviceId = 'd01'", &["d01", "d01"]),
        ("jobId = 'ping' AND error.code = 'DeviceNotOnline'", &["d01"]),
        ("jobId = 'none'", &[]),
    ] {
        let rows = all(&world, "service", &format!("SELECT * FROM devices.jobs WHERE {condition}"), 1).await;
        assert_eq!(sorted_ids(&rows), devices, "{condition}");
    }
    let reply = ask(&world, "service", "SELECT * FROM devices.jobs WHERE status = 'completed'", &[]).await;
    assert_eq!(reply.header("x-ms-item-type"), Some("DeviceJob"));
    let row = &reply.json()[0];
    assert_eq!((&row["jobId"], &row["jobType"]), (&json!("reboot"), &json!("scheduleDeviceMethod")));
    assert_eq!(row["outcome"], json!({"deviceMethodResponse": {"status": 200, "payload": [1]}}));
}
