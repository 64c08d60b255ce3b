//! Jobs on the in-memory hub, through their REST API.

use std::time::Duration;

use fleetline_devices::{Condition, DeleteDevice, DeviceKey, JobResultRow, NoteResult, Op, job_state};
use fleetline_hub::devices::hub::MethodAnswer;
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::time::format_time;
use fleetline_types::PartitionId;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::testkit::{World, connect_for_methods, create, until};

/// Two nodes and four partitions, with the devices `d0`, `d1` and so on. Tests send their requests to node 2.
async fn world(devices: usize) -> World {
    let world = World::new(2, 4);
    for number in 0..devices {
        world.put_device(&format!("d{number}"), json!({ "site": "a" })).await;
    }
    world
}

fn merged(mut job: Value, fields: Value) -> Value {
    job.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    job
}

fn twin_job(fields: Value) -> Value {
    let twin = json!({ "etag": "*", "tags": {}, "properties": { "desired": { "interval": 60 } } });
    merged(
        json!({ "type": "scheduleUpdateTwin", "queryCondition": "tags.site = 'a'", "updateTwin": twin }),
        fields,
    )
}

fn method_job(fields: Value) -> Value {
    let method = json!({ "methodName": "reboot", "payload": { "delay": 1 }, "responseTimeoutInSeconds": 5 });
    merged(
        json!({ "type": "scheduleDeviceMethod", "queryCondition": "*", "cloudToDeviceMethod": method }),
        fields,
    )
}

async fn put(world: &World, id: &str, job: Value) -> Value {
    let (status, job) = world.request(2, "PUT", &format!("/jobs/v2/{id}"), job).await;
    assert_eq!(status, 200, "{job}");
    job
}

async fn get(world: &World, id: &str) -> Value {
    world.request(2, "GET", &format!("/jobs/v2/{id}"), Value::Null).await.1
}

async fn cancel(world: &World, id: &str) -> Value {
    world.request(2, "POST", &format!("/jobs/v2/{id}/cancel"), Value::Null).await.1
}

async fn reaches(world: &World, id: &str, status: &str) -> Value {
    until(async || get(world, id).await["status"] == status).await;
    get(world, id).await
}

/// All devices, and those that have succeeded, have failed, and wait.
fn counts(job: &Value) -> [u64; 4] {
    ["deviceCount", "succeededCount", "failedCount", "pendingCount"]
        .map(|name| job["deviceJobStatistics"][name].as_u64().unwrap())
}

/// How often each twin was changed.
async fn changes(world: &World, devices: usize) -> Vec<u64> {
    let mut changes = Vec::new();
    for number in 0..devices {
        changes.push(world.twin(&format!("d{number}")).await.twin.version - 1);
    }
    changes
}

async fn number_of(world: &World, id: &str) -> u64 {
    let partition = world.hub.partition_of("fleet");
    JOBS.get(&*world.hub.node(2), partition, id).await.unwrap().value.unwrap().number
}

async fn result(world: &World, id: &str, device: &str) -> JobResultRow {
    let number = number_of(world, id).await;
    let query = world.hub.devices(world.hub.partition_of(device));
    query.job_result(number, &DeviceKey::device(device)).unwrap().unwrap()
}

fn answer(world: &World, calls: usize, payload: &str) {
    let answer =
        MethodAnswer { outcome: MethodAnswer::DONE, status: 200, payload: payload.to_owned().into() };
    world.hub.method_answers.lock().extend(vec![Ok(answer); calls]);
}

fn called(world: &World) -> Vec<String> {
    let mut devices: Vec<String> = world.hub.method_calls.lock().iter().map(|call| call.key.text()).collect();
    devices.sort();
    devices
}

#[test]
fn stored_jobs_are_pinned() {
    let start = r#"{"number":7,"era":1,"createdMs":2,"type":"#;
    let twin = r#""scheduleUpdateTwin","tags":"{\"a\":1}","desired":"","condition":"*","retryOf":null,"#;
    let method = r#""scheduleDeviceMethod","name":"m","payload":"null","responseSecs":5,"condition":"","retryOf":{"id":"j","number":6},"#;
    let end = r#""startMs":3,"maxExecutionSecs":4,"rate":0.5,"startedMs":5,"outcome":{"status":"cancelled","reason":""},"endedMs":6,"results":9}"#;
    let named = twin.replace(r#""retryOf""#, r#""named":{"newestMs":1,"absent":["d"]},"retryOf""#);
    for text in [twin, method, &named].map(|work| [start, work, end].concat()) {
        let job: Job = Codec::json().decode(text.clone().into()).unwrap();
        assert_eq!(Codec::json().encode(&job), text);
    }
}

#[tokio::test(start_paused = true)]
async fn a_twin_job_changes_each_matching_twin_once_across_a_failover() {
    let world = world(40).await;
    world.put_device("other", json!({ "site": "b" })).await;
    put(&world, "j", twin_job(json!({ "maxDevicesPerSecond": 4 }))).await;
    until(async || counts(&get(&world, "j").await)[1] >= 10).await;
    world.hub.asks.next(Fate::unheard());
    until(async || !world.hub.asks.is_scripted()).await;
    assert!(changes(&world, 40).await.contains(&0));
    world.fail_over(1, 2);
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [40, 40, 0, 0]);
    assert_eq!(changes(&world, 40).await, [1; 40]);
    assert_eq!(world.twin("other").await.twin.version, 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_can_target_modules() {
    let world = world(2).await;
    let module = DeviceKey::module("d0", "m");
    create(&world.hub, &module, "{}");
    put(
        &world,
        "j",
        twin_job(json!({ "queryCondition": "FROM devices.modules WHERE device.tags.site = 'a'" })),
    )
    .await;
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [1, 1, 0, 0]);
    assert_eq!((world.hub.view(&module).twin.version, changes(&world, 2).await), (2, vec![0, 0]));
}

#[tokio::test(start_paused = true)]
async fn a_job_is_cancelled_only_when_every_partition_has_stopped() {
    let world = world(60).await;
    put(&world, "j", twin_job(json!({ "maxDevicesPerSecond": 2 }))).await;
    until(async || counts(&get(&world, "j").await)[1] >= 5).await;
    let leaderless = PartitionId((world.hub.partition_of("fleet").0 + 1) % 4);
    world.hub.lead(leaderless, None);
    let job = cancel(&world, "j").await;
    assert_eq!(job["status"], "running");
    assert!(job["statusMessage"].as_str().unwrap().contains(&format!("partition {}", leaderless.0)), "{job}");

    until(async || world.health_issues(1).iter().any(|issue| issue.id == "job-stalled")).await;
    world.hub.lead(leaderless, Some(2));
    let job = reaches(&world, "j", "cancelled").await;
    sleep(Duration::from_secs(60)).await;
    let changed: u64 = changes(&world, 60).await.iter().sum();
    assert!(changed == counts(&job)[1] && changed < 60, "{changed} {job}");
    assert_eq!(world.health_issues(1), []);
}

#[tokio::test(start_paused = true)]
async fn jobs_wait_for_their_start_time_and_for_a_free_slot() {
    let world = world(1).await;
    let later = json!({ "startTime": format_time(world.hub.now_ms() + 100_000) });
    assert_eq!(put(&world, "later", twin_job(later.clone())).await["status"], "scheduled");
    put(&world, "never", twin_job(later)).await;
    assert_eq!(cancel(&world, "never").await["status"], "cancelled");
    // These jobs wait for the offline device.
    for number in 0..schedule::RUNNING_MAX {
        put(&world, &format!("m{number}"), method_job(json!({}))).await;
    }
    reaches(&world, "later", "queued").await;
    sleep(Duration::from_secs(40)).await;
    assert_eq!(changes(&world, 1).await, [0]);
    assert_eq!(cancel(&world, "m3").await["status"], "cancelled");
    reaches(&world, "later", "completed").await;
    assert_eq!(changes(&world, 1).await, [1]);
    until(async || result(&world, "m3", "d0").await.state == job_state::CANCELLED).await;
    assert_eq!(cancel(&world, "later").await["status"], "completed");
}

#[tokio::test(start_paused = true)]
async fn a_method_job_waits_for_offline_devices_and_can_be_retried() {
    let world = world(3).await;
    connect_for_methods(&world.hub, "d0");
    // The first attempt finds that the device has just gone.
    world.hub.method_answers.lock().push_back(Ok(MethodAnswer::without(MethodAnswer::NOT_ONLINE)));
    answer(&world, 1, r#"{"ok":true}"#);
    put(&world, "j", method_job(json!({ "maxExecutionTimeInSeconds": 100 }))).await;
    until(async || counts(&get(&world, "j").await) == [3, 1, 0, 2]).await;
    let answered = result(&world, "j", "d0").await;
    assert_eq!((answered.status, answered.payload), (Some(200), r#"{"ok":true}"#.into()));

    // The announcement is faster than the next sweep. The clock is simulated.
    answer(&world, 1, &format!("\"{}\"", "x".repeat(5000)));
    connect_for_methods(&world.hub, "d1");
    sleep(Duration::from_secs(3)).await;
    assert!(result(&world, "j", "d1").await.payload.starts_with(b"\"the response had 5002 bytes"));
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [3, 2, 1, 0]);
    assert_eq!(result(&world, "j", "d2").await.error_code, ErrorCode::DeviceNotOnline.number());

    connect_for_methods(&world.hub, "d2");
    answer(&world, 1, "");
    put(&world, "again", method_job(json!({ "queryCondition": null, "retryOf": "j" }))).await;
    assert_eq!(counts(&reaches(&world, "again", "completed").await), [1, 1, 0, 0]);
    assert_eq!(called(&world), ["d0", "d0", "d1", "d2"]);
}

/// Starts a method job `j` that waits for the offline device `d0`, and returns between two sweeps.
async fn waiting_job(fields: Value) -> World {
    let world = world(1).await;
    put(&world, "j", method_job(fields)).await;
    until(async || counts(&get(&world, "j").await) == [1, 0, 0, 1]).await;
    sleep(Duration::from_secs(3)).await;
    world
}

async fn replace(world: &World, device: &str) {
    let key = DeviceKey::device(device);
    world
        .hub
        .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    world.put_device(device, json!({ "site": "a" })).await;
}

#[tokio::test(start_paused = true)]
async fn a_device_is_called_after_its_start_and_within_a_short_wake() {
    let world = waiting_job(json!({})).await;
    answer(&world, 1, "");
    connect_for_methods(&world.hub, "d0");
    // The clock is simulated.
    sleep(Duration::from_millis(240)).await;
    assert_eq!(called(&world), [""; 0]);
    sleep(Duration::from_millis(20)).await;
    assert_eq!(called(&world), ["d0"]);
}

#[tokio::test(start_paused = true)]
async fn neither_a_job_nor_its_retry_reaches_a_replacement() {
    let world = waiting_job(json!({})).await;
    // Release 0.4.0 stored results without a generation. The job has already finished the other partitions.
    let is_beside = |id: &String| world.hub.partition_of(id) == world.hub.partition_of("d0");
    let old = &(0..).map(|number| format!("old{number}")).find(is_beside).unwrap();
    world.put_device(old, json!({ "site": "a" })).await;
    let (number, key) = (number_of(&world, "j").await, DeviceKey::device(old));
    world.hub.apply_to(&key, Op::NoteResult(NoteResult::new(number, key.clone(), None, job_state::WAITING)));
    sleep(Duration::from_secs(1)).await;
    answer(&world, 2, "");
    for device in ["d0", old.as_str()] {
        replace(&world, device).await;
        connect_for_methods(&world.hub, device);
    }
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [2, 0, 2, 0]);
    for device in ["d0", old.as_str()] {
        let failed = result(&world, "j", device).await;
        assert_eq!(failed.error_code, ErrorCode::DeviceNotFound.number());
        assert_eq!(failed.generation.is_empty(), device == old);
    }
    put(&world, "again", method_job(json!({ "queryCondition": null, "retryOf": "j" }))).await;
    assert_eq!(counts(&reaches(&world, "again", "completed").await), [0; 4]);
    assert_eq!(called(&world), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_job_skips_the_replacement_of_a_device_that_it_names() {
    let world = world(2).await;
    let start = format_time(world.hub.now_ms() + 100_000);
    let later = |condition: &str| json!({ "startTime": start, "queryCondition": condition });
    let named = "deviceId IN ['d0', 'd1', 'd2']";
    put(&world, "method", method_job(later(named))).await;
    put(&world, "twin", twin_job(later(named))).await;
    put(&world, "module", twin_job(later(&format!("FROM devices.modules WHERE {named}")))).await;
    put(&world, "cancelled", twin_job(later("deviceId = 'd0'"))).await;
    put(&world, "tags", twin_job(later("tags.site = 'a'"))).await;
    cancel(&world, "cancelled").await;
    sleep(Duration::from_secs(10)).await;
    replace(&world, "d0").await;
    world.put_device("d2", json!({ "site": "a" })).await;
    answer(&world, 3, "");
    for device in ["d0", "d1", "d2"] {
        create(&world.hub, &DeviceKey::module(device, "m"), "{}");
        connect_for_methods(&world.hub, device);
    }
    for id in ["method", "twin", "module"] {
        assert_eq!(counts(&reaches(&world, id, "completed").await), [3, 2, 1, 0], "{id}");
    }
    for id in ["method", "twin"] {
        assert!(result(&world, id, "d0").await.error_text.contains("replacement is skipped"));
    }
    assert_eq!(counts(&reaches(&world, "tags", "completed").await), [3, 3, 0, 0]);
    sleep(Duration::from_secs(10)).await;
    for (id, expected) in [("twin", [0; 4]), ("cancelled", [1, 0, 1, 0])] {
        let retry = format!("{id}-again");
        put(&world, &retry, twin_job(json!({ "queryCondition": null, "retryOf": id }))).await;
        assert_eq!(counts(&reaches(&world, &retry, "completed").await), expected);
    }
    assert_eq!(called(&world), ["d1", "d2"]);
    assert_eq!(changes(&world, 3).await, [1, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_call_is_repeated_only_on_request() {
    let unanswered = |world: &World, outcome| {
        world.hub.method_answers.lock().push_back(Ok(MethodAnswer::without(outcome)));
    };
    let world = waiting_job(json!({})).await;
    unanswered(&world, MethodAnswer::TIMED_OUT);
    connect_for_methods(&world.hub, "d0");
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [1, 0, 1, 0]);

    let world = waiting_job(json!({ "repeatUnanswered": true })).await;
    unanswered(&world, MethodAnswer::TIMED_OUT);
    unanswered(&world, MethodAnswer::TIMED_OUT);
    connect_for_methods(&world.hub, "d0");
    // On the same connection, the next call follows after a pause.
    for calls in [1, 2] {
        sleep(Duration::from_secs(400)).await;
        assert_eq!((called(&world).len(), counts(&get(&world, "j").await)), (calls, [1, 0, 0, 1]));
    }
    // A new connection is called after its start, and so is the connection that replaces it during that call.
    unanswered(&world, MethodAnswer::BROKEN);
    answer(&world, 1, "");
    connect_for_methods(&world.hub, "d0");
    sleep(Duration::from_millis(260)).await;
    assert_eq!(called(&world).len(), 4);
    let job = reaches(&world, "j", "completed").await;
    assert_eq!((counts(&job), &job["repeatUnanswered"]), ([1, 1, 0, 0], &json!(true)));
    assert_eq!(result(&world, "j", "d0").await.error_code, 0);
}

#[tokio::test(start_paused = true)]
async fn only_jobs_that_work_keep_other_jobs_queued() {
    let world = world(40).await;
    for number in 0..schedule::BUSY_MAX {
        put(&world, &format!("m{number}"), method_job(json!({ "queryCondition": "deviceId = 'd0'" }))).await;
    }
    sleep(Duration::from_secs(1)).await;
    put(&world, "first", twin_job(json!({}))).await;
    reaches(&world, "first", "completed").await;
    assert_eq!(get(&world, "m0").await["status"], "running");

    for number in 0..schedule::BUSY_MAX {
        put(&world, &format!("t{number}"), twin_job(json!({ "maxDevicesPerSecond": 0.1 }))).await;
    }
    sleep(Duration::from_secs(1)).await;
    put(&world, "second", twin_job(json!({}))).await;
    sleep(Duration::from_secs(40)).await;
    assert_eq!(get(&world, "second").await["status"], "queued");
}

#[tokio::test(start_paused = true)]
async fn a_retry_calls_the_devices_that_a_cancelled_job_has_not_called() {
    let world = world(2).await;
    connect_for_methods(&world.hub, "d0");
    answer(&world, 2, "");
    put(&world, "j", method_job(json!({}))).await;
    until(async || counts(&get(&world, "j").await) == [2, 1, 0, 1]).await;
    cancel(&world, "j").await;
    sleep(Duration::from_secs(10)).await;
    connect_for_methods(&world.hub, "d1");
    put(&world, "again", method_job(json!({ "queryCondition": null, "retryOf": "j" }))).await;
    assert_eq!(counts(&reaches(&world, "again", "completed").await), [1, 1, 0, 0]);
    assert_eq!(called(&world), ["d0", "d1"]);
}

#[tokio::test(start_paused = true)]
async fn retries_of_cancelled_jobs_change_each_twin_once() {
    let world = world(40).await;
    let retry =
        |id: &str| twin_job(json!({ "queryCondition": null, "retryOf": id, "maxDevicesPerSecond": 1 }));
    for (id, job) in [("a", twin_job(json!({ "maxDevicesPerSecond": 1 }))), ("b", retry("a"))] {
        put(&world, id, job).await;
        until(async || counts(&get(&world, id).await)[1] >= 5).await;
        assert_eq!(cancel(&world, id).await["status"], "cancelled");
        sleep(Duration::from_secs(10)).await;
    }
    assert!(changes(&world, 40).await.contains(&0));
    put(&world, "c", retry("b")).await;
    reaches(&world, "c", "completed").await;
    assert_eq!(changes(&world, 40).await, [1; 40]);
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_retry_keeps_all_the_jobs_that_it_needs() {
    let world = world(2).await;
    let in_days = |days: u64| format_time(world.hub.now_ms() + days * 86_400_000);
    let retry = |id: &str, days| {
        twin_job(json!({ "queryCondition": null, "retryOf": id, "startTime": in_days(days) }))
    };
    for (id, job) in [("a", twin_job(json!({ "startTime": in_days(1) }))), ("b", retry("a", 1))] {
        put(&world, id, job).await;
        assert_eq!(cancel(&world, id).await["status"], "cancelled");
        sleep(Duration::from_secs(10)).await;
    }
    put(&world, "c", retry("b", 32)).await;
    for days in [31, 2] {
        world.hub.advance(days * 86_400_000);
        sleep(Duration::from_secs(60)).await;
    }
    reaches(&world, "c", "completed").await;
    assert_eq!(changes(&world, 2).await, [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_never_repeats_a_call() {
    let world = world(1).await;
    put(&world, "j", method_job(json!({}))).await;
    until(async || counts(&get(&world, "j").await) == [1, 0, 0, 1]).await;
    sleep(Duration::from_secs(5)).await;
    // The claim succeeds, and the leader dies before it has stored the call's outcome.
    world.hub.asks.next(Fate::done());
    let held = world.hub.asks.hold(Fate::lost());
    answer(&world, 2, "");
    connect_for_methods(&world.hub, "d0");
    until(async || !world.hub.asks.is_scripted()).await;
    world.fail_over(1, 2);
    drop(held);
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [1, 0, 1, 0]);
    assert!(result(&world, "j", "d0").await.error_text.contains("may have been called"));
    assert_eq!(called(&world), ["d0"]);
}

#[tokio::test(start_paused = true)]
async fn a_call_with_an_unknown_outcome_is_not_repeated() {
    let world = world(1).await;
    connect_for_methods(&world.hub, "d0");
    world.hub.method_answers.lock().push_back(Err(HubError::Unknown("node 2".into())));
    put(&world, "j", method_job(json!({}))).await;
    assert_eq!(counts(&reaches(&world, "j", "completed").await), [1, 0, 1, 0]);
    assert_eq!(called(&world), ["d0"]);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_runs_out_of_time_fails_and_stops() {
    let world = world(40).await;
    put(&world, "j", twin_job(json!({ "maxDevicesPerSecond": 1, "maxExecutionTimeInSeconds": 5 }))).await;
    let job = reaches(&world, "j", "failed").await;
    assert!(job["failureReason"].as_str().unwrap().contains("maxExecutionTimeInSeconds"));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(changes(&world, 40).await.iter().sum::<u64>(), counts(&job)[1]);
}

#[tokio::test(start_paused = true)]
async fn a_restore_cancels_unfinished_jobs() {
    let world = world(40).await;
    put(&world, "done", twin_job(json!({ "queryCondition": "deviceId = 'none'" }))).await;
    reaches(&world, "done", "completed").await;
    put(&world, "later", twin_job(json!({ "startTime": format_time(world.hub.now_ms() + 20_000) }))).await;
    put(&world, "running", twin_job(json!({ "maxDevicesPerSecond": 1 }))).await;
    until(async || counts(&get(&world, "running").await)[1] >= 3).await;
    let restored = world.restore();
    let before = changes(&restored, 40).await;
    sleep(Duration::from_secs(60)).await;
    for (id, status) in [("done", "completed"), ("later", "cancelled"), ("running", "cancelled")] {
        let (_, job) = restored.request(1, "GET", &format!("/jobs/v2/{id}"), Value::Null).await;
        assert_eq!(job["status"], status, "{job}");
        assert_eq!(job.to_string().contains("restored"), status == "cancelled");
    }
    assert_eq!(changes(&restored, 40).await, before);
}

#[tokio::test(start_paused = true)]
async fn old_jobs_are_removed_with_their_results() {
    let world = world(1).await;
    put(&world, "j", twin_job(json!({}))).await;
    reaches(&world, "j", "completed").await;
    let number = number_of(&world, "j").await;
    world.hub.advance(schedule::RETENTION_MS - 120_000);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(result(&world, "j", "d0").await.state, job_state::COMPLETED);
    until(async || get(&world, "j").await.to_string().contains("JobNotFound")).await;
    let query = world.hub.devices(world.hub.partition_of("d0"));
    assert_eq!(query.job_result(number, &DeviceKey::device("d0")).unwrap(), None);
    assert_eq!(query.documents("fleet/pass/", "", 10).unwrap().len(), 0);
    assert_eq!(changes(&world, 1).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn lists_are_filtered_and_paged() {
    let world = world(1).await;
    for id in ["a", "b", "c"] {
        put(&world, id, twin_job(json!({}))).await;
        reaches(&world, id, "completed").await;
        world.hub.advance(1);
    }
    put(&world, "m", method_job(json!({}))).await;
    let page = async |filter: &str, token: &str| {
        let headers = world.authorization("service")
            + &format!("x-ms-max-item-count: 2\r\nx-ms-continuation: {token}\r\n");
        let response = world.send(2, "GET", &format!("/jobs/v2/query?{filter}"), &headers, Value::Null).await;
        assert_eq!((response.status, response.headers["x-ms-item-type"].as_str()), (200, "JobResponse"));
        let ids: String =
            response.body.as_array().unwrap().iter().map(|job| job["jobId"].as_str().unwrap()).collect();
        (ids, response.headers.get("x-ms-continuation").cloned())
    };
    let (first, token) = page("jobStatus=Completed", "").await;
    assert_eq!(first, "cb");
    assert_eq!(page("jobStatus=Completed", &token.unwrap()).await, ("a".to_owned(), None));
    assert_eq!(page("jobType=ScheduleDeviceMethod", "").await, ("m".to_owned(), None));
    // The .NET SDK has its own names for the types of import and export jobs.
    for filter in ["jobType=ExportDevices", "jobType=ImportDevices"] {
        assert_eq!(page(filter, "").await, (String::new(), None));
    }
    assert_eq!(world.request(2, "GET", "/jobs/v2/query?jobType=x", Value::Null).await.0, 400);
}

#[tokio::test(start_paused = true)]
async fn invalid_jobs_are_refused_and_change_nothing() {
    let world = World::new(2, 1);
    let refusal = async |id: &str, job: Value| {
        world.request(2, "PUT", &format!("/jobs/v2/{id}"), job).await.1.to_string()
    };
    let large = json!({ "methodName": "m", "payload": "x".repeat(70_000) });
    for (job, expected) in [
        (twin_job(json!({ "queryCondition": "tags.a = 1 AND colour = 2" })), "column 16"),
        (twin_job(json!({ "queryCondition": " " })), "use * for all devices"),
        (twin_job(json!({ "type": "export" })), "type must be"),
        (twin_job(json!({ "jobId": "other" })), "jobId differs"),
        (twin_job(json!({ "updateTwin": { "tags": { "a.b": 1 } } })), "updateTwin.tags"),
        (twin_job(json!({ "updateTwin": { "tags": {} } })), "changes neither"),
        (twin_job(json!({ "updateTwin": { "tags": { "a": 1 }, "desired": {} } })), "must be written as"),
        (twin_job(json!({ "maxDevicesPerSecond": 0 })), "maxDevicesPerSecond"),
        (twin_job(json!({ "maxExecutionTimeInSeconds": u64::MAX })), "maxExecutionTimeInSeconds"),
        (twin_job(json!({ "queryCondition": "", "retryOf": "none" })), "JobNotFound"),
        (method_job(json!({ "cloudToDeviceMethod": null })), "needs cloudToDeviceMethod"),
        (method_job(json!({ "cloudToDeviceMethod": large })), "MessageTooLarge"),
    ] {
        let text = refusal("j", job).await;
        assert!(text.contains(expected), "{text}");
    }
    // This policy may create jobs, but may neither change twins nor invoke methods.
    for job in [twin_job(json!({})), method_job(json!({}))] {
        let response =
            world.send(2, "PUT", "/jobs/v2/j", &world.authorization("registryReadWrite"), job).await;
        assert_eq!(
            (response.status, response.headers["iothub-errorcode"].as_str()),
            (401, "IotHubUnauthorized")
        );
    }
    put(&world, "j", twin_job(json!({}))).await;
    assert!(refusal("j", twin_job(json!({}))).await.contains("JobAlreadyExists"));
}

#[test]
fn the_manual_has_all_routes() {
    use fleetline_hub::http::rest::RestApi;
    let jobs = Jobs::ROUTES.iter().map(|endpoint| &endpoint.0);
    let indexes = crate::indexes::Indexes::ROUTES.iter().map(|endpoint| &endpoint.0);
    fleetline_hub::manual::check_routes("jobs", jobs.chain(indexes));
}
