//! The replicated state of fleet management under faults: job steps, assignments and indexes.
//!
//! Two workers run the same jobs, and read their position from any replica, so they often propose a step twice. Each device must
//! still be changed once for each job. `watch/fleet.rs` checks indexes and counts while this runs.
//!
//! Not here: the services that propose these operations in a real node (`crate::fleet`).

use std::time::Duration;

use fleetline_devices::{
    AssignmentChange, Bulk, BulkItem, Condition, Configure, DeleteDevice, DeviceKey, DeviceQuery,
    DocumentRow, DropJob, GuardedBulk, IndexPath, NoteResult, Op, PatchTwin, PutDevice, PutDocument, Reindex,
    Report, SetIndexes, job_state,
};
use fleetline_state::StateError;
use fleetline_twins::Section;
use serde_json::json;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::{Answer, Clients};
use crate::account::DEVICE_PREFIX;
use crate::rng::Rng;
use crate::watch::fleet::{DECLARED, VALUES};

/// The devices that each job changes. Two more devices are created and deleted all the time.
const DEVICES: u64 = 6;
/// The document that counts the steps of all jobs. Each step changes one device.
const POSITION: &str = "sim/steps";
/// A job whose results are set and dropped at random.
const OTHER_JOB: u64 = u64::MAX;

fn key(number: u64) -> DeviceKey {
    DeviceKey::device(format!("{DEVICE_PREFIX}fleet{number}"))
}

fn put(number: u64) -> Op {
    let tags = json!({ "site": number % VALUES }).to_string().into();
    Op::PutDevice(PutDevice {
        key: key(number),
        tags,
        condition: Condition::absent(),
        ..PutDevice::default()
    })
}

fn steps_done(position: Option<&DocumentRow>) -> u64 {
    position.and_then(|row| row.value.first_chunk()).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Creates the devices, and starts the workers.
pub(super) async fn start(clients: &Clients) -> Vec<JoinHandle<()>> {
    let mut rng = clients.rng(2600);
    let create =
        Op::Bulk(Bulk { ops: (0..DEVICES).map(|number| BulkItem { op: Some(put(number)) }).collect() });
    while let Answer::NotDone | Answer::Unknown = clients.change(&mut rng, create.clone()).await {}
    let mut tasks = vec![spawn_local(change_fleet(clients.clone()))];
    tasks.extend((1..=2).map(|number| spawn_local(run_jobs(clients.clone(), number))));
    tasks
}

async fn run_jobs(clients: Clients, number: u64) {
    let mut rng = clients.rng(2600 + number);
    while !clients.stopped() {
        sleep(Duration::from_millis(rng.below(200))).await;
        let Some(Ok(position)) =
            clients.any_replica(&mut rng).map(|replica| replica.devices().document(POSITION))
        else {
            continue;
        };
        let step = steps_done(position.as_ref());
        let job = 1 + step / DEVICES;
        let guard = PutDocument {
            name: POSITION.to_owned(),
            value: (step + 1).to_be_bytes().to_vec().into(),
            condition: Condition::tag(position.map_or(0, |row| row.version)),
            delete: false,
        };
        let desired = json!({ "job": job % VALUES }).to_string().into();
        let patch = PatchTwin {
            key: key(step % DEVICES),
            desired,
            condition: Condition::any(),
            ..PatchTwin::default()
        };
        let bulk = GuardedBulk::new(Op::PutDocument(guard), [Op::PatchTwin(patch)]).for_job(job);
        clients.change(&mut rng, Op::GuardedBulk(bulk)).await;
    }
}

/// Proposes random changes.
async fn change_fleet(clients: Clients) {
    let mut rng = clients.rng(2610);
    while !clients.stopped() {
        sleep(Duration::from_millis(rng.below(40))).await;
        let op = any_change(&mut rng);
        clients.change(&mut rng, op).await;
    }
}

/// Only jobs change desired properties.
fn any_change(rng: &mut Rng) -> Op {
    let key = key(rng.below(DEVICES + 2));
    let value = rng.below(VALUES);
    match rng.below(16) {
        0 => put(DEVICES + value % 2),
        1 => Op::DeleteDevice(DeleteDevice {
            key: self::key(DEVICES + value % 2),
            condition: Condition::any(),
        }),
        2..=4 => {
            let tags = json!({ "site": value }).to_string().into();
            Op::PatchTwin(PatchTwin { key, tags, condition: Condition::any(), ..PatchTwin::default() })
        }
        5 | 6 => {
            Op::Report(Report { key, auth_version: None, patch: json!({ "fw": value }).to_string().into() })
        }
        7..=9 => {
            let assignments = vec![AssignmentChange::set(1 + rng.below(2), value as u32)];
            Op::Configure(Configure { key, assignments, ..Configure::default() })
        }
        10 if value == 0 => Op::DropJob(DropJob { job: OTHER_JOB }),
        10 => Op::NoteResult(NoteResult::new(OTHER_JOB, key, None, value as u32)),
        11 | 12 => {
            let chosen = DECLARED.into_iter().filter(|_| rng.below(3) > 0);
            let paths = chosen.map(|path| IndexPath { segments: path.map(str::to_owned).into() });
            Op::SetIndexes(SetIndexes { paths: paths.collect() })
        }
        _ => Op::Reindex(Reindex { twins: 3 * value as u32 }),
    }
}

/// Checks that each job has changed each device once, and has recorded that. Returns the number of steps.
pub(super) fn check(query: DeviceQuery<'_>) -> Result<u64, String> {
    let text = |error: StateError| error.to_string();
    let steps = steps_done(query.document(POSITION).map_err(text)?.as_ref());
    for number in 0..DEVICES {
        let key = key(number);
        let jobs = (steps + DEVICES - 1 - number) / DEVICES;
        let twin = query.twin(&key).map_err(text)?.ok_or_else(|| format!("{} has no twin", key.text()))?;
        let changes = Section::decode(&twin.desired).map_err(|error| error.to_string())?.version - 1;
        if changes != jobs {
            return Err(format!("{jobs} jobs have changed {} {changes} times", key.text()));
        }
        for job in 1..=jobs + 1 {
            let state = query.job_result(job, &key).map_err(text)?.map(|row| row.state);
            if state != (job <= jobs).then_some(job_state::COMPLETED) {
                return Err(format!(
                    "after {jobs} jobs, the result of job {job} for {} is {state:?}",
                    key.text()
                ));
            }
        }
    }
    Ok(steps)
}
