//! Passes on the in-memory hub: competing nodes, lost answers, stops, revisions and rates.

use fleetline_devices::{DeviceKey, PatchTwin};
use fleetline_hub::memory::{Fate, MemoryHub};
use tokio::time::sleep;

use super::*;
use crate::testkit::{create, memory_hub, until};

const PARTITION: PartitionId = PartitionId(0);

fn hub_with(devices: usize) -> Arc<MemoryHub> {
    let hub = memory_hub(2, 1);
    (0..devices).for_each(|number| create(&hub, &DeviceKey::device(format!("d{number}")), "{}"));
    hub
}

fn patch(key: &DeviceKey, tags: Bytes) -> Op {
    Op::PatchTwin(PatchTwin { key: key.clone(), tags, condition: Condition::any(), ..PatchTwin::default() })
}

/// Steps that patch every device of a partition.
struct PatchAll<'a>(&'a Fleet, PartitionId);

#[async_trait]
impl Steps for PatchAll<'_> {
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        let all = fleetline_query::Filter::parse("*").unwrap();
        let page = self.0.select(self.1, fleetline_query::Table::Devices, &all, from, limit).await?;
        let item = |key: &DeviceKey| Item {
            position: key.row_key().into(),
            ops: vec![patch(key, r#"{"a":1}"#.into())],
        };
        Ok(Step { items: page.views.iter().map(|view| item(&view.device.key)).collect(), next: page.next })
    }
}

async fn patch_all(fleet: Arc<Fleet>, spec: PassSpec) -> End {
    run_steps(&fleet, PARTITION, spec, &mut PatchAll(&fleet, PARTITION)).await
}

/// How often each twin was changed.
fn changes(hub: &MemoryHub, devices: usize) -> Vec<u64> {
    (0..devices).map(|number| hub.view(&DeviceKey::device(format!("d{number}"))).twin.version - 1).collect()
}

#[test]
fn the_stored_position_is_pinned() {
    let position = Position { revision: 2, next: "d".into(), done: true, stopped: true, devices: 9 };
    assert_eq!(Codec::protobuf().encode(&position), &b"\x08\x02\x12\x01d\x18\x01\x20\x01\x28\x09"[..]);
}

#[tokio::test(start_paused = true)]
async fn competing_nodes_and_lost_answers_change_each_device_once() {
    let hub = hub_with(40);
    *hub.asks.delay_max.lock() = Duration::from_millis(700);
    let disk_full = Fate::refused(HubError::DiskFull("full".into()));
    [Fate::unheard(), Fate::stray(), Fate::lost(), disk_full]
        .into_iter()
        .for_each(|fate| hub.asks.next(fate));
    let spec = PassSpec { rate: Some(10.0), ..PassSpec::new(7, 1) };
    let ends =
        tokio::join!(patch_all(Fleet::new(hub.node(1)), spec), patch_all(Fleet::new(hub.node(2)), spec));
    assert_eq!(ends, (End::Done, End::Done));
    assert!(hub.asks.deliver_stray(0));
    assert_eq!(changes(&hub, 40), [1; 40]);
}

#[tokio::test(start_paused = true)]
async fn a_stop_refuses_the_step_in_flight_and_a_higher_revision_starts_again() {
    let hub = hub_with(3);
    let fleet = Fleet::new(hub.node(1));
    let release = hub.asks.hold(Fate::done());
    let running = tokio::spawn(patch_all(fleet.clone(), PassSpec::new(7, 2)));
    until(async || !hub.asks.is_scripted()).await;
    stop(&fleet, 7, 2).await.unwrap();
    drop(release);
    assert_eq!(running.await.unwrap(), End::Stopped);
    assert_eq!(patch_all(fleet.clone(), PassSpec::new(7, 1)).await, End::Stopped);
    assert_eq!(changes(&hub, 3), [0; 3]);

    assert_eq!(patch_all(fleet.clone(), PassSpec::new(7, 3)).await, End::Done);
    assert_eq!(changes(&hub, 3), [1; 3]);
    assert!(is_done(&fleet, 7, 3).await.unwrap() && !is_done(&fleet, 7, 4).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_rate_spreads_the_steps() {
    let hub = hub_with(21);
    let started = Instant::now();
    patch_all(Fleet::new(hub.node(1)), PassSpec { rate: Some(2.0), ..PassSpec::new(7, 1) }).await;
    // The clock is simulated.
    assert_eq!(started.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn only_the_first_step_does_not_wait_for_other_work() {
    let hub = hub_with(FIRST_STEP_DEVICES + 1);
    let fleet = Fleet::new(hub.node(1));
    let changed = || changes(&hub, FIRST_STEP_DEVICES + 1).iter().sum::<u64>() as usize;
    let running = fleet.paced(async {
        let running = tokio::spawn(patch_all(fleet.clone(), PassSpec::new(7, 1)));
        sleep(Duration::from_millis(100)).await;
        assert_eq!(changed(), FIRST_STEP_DEVICES);
        Some(running)
    });
    assert_eq!(running.await.unwrap().await.unwrap(), End::Done);
    assert_eq!(changed(), FIRST_STEP_DEVICES + 1);
}

/// Records the number of changes in each step.
struct Sizes<'a>(PatchAll<'a>, Vec<usize>);

#[async_trait]
impl Steps for Sizes<'_> {
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        self.0.next(from, limit).await
    }

    async fn applied(&mut self, ops: &[Op], _replies: &[DeviceReply]) {
        self.1.push(ops.len());
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_high_rate_makes_large_steps() {
    for (rate, sizes) in [(None, vec![16, 64, 20]), (Some(1000.0), vec![16, 84])] {
        let hub = hub_with(100);
        let fleet = Fleet::new(hub.node(1));
        let mut steps = Sizes(PatchAll(&fleet, PARTITION), Vec::new());
        run_steps(&fleet, PARTITION, PassSpec { rate, ..PassSpec::new(7, 1) }, &mut steps).await;
        assert_eq!(steps.1, sizes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_rests_once_for_each_replica() {
    for (nodes, rests) in [(1, 1), (3, 3), (5, 3)] {
        let hub = memory_hub(nodes, 1);
        let fleet = Fleet::new(hub.node(1));
        let started = Instant::now();
        fleet.paced(sleep(Duration::from_millis(100))).await;
        // The clock is simulated.
        assert_eq!(started.elapsed().as_millis() / 100, 1 + rests);
    }
}

#[test]
fn a_step_ends_before_the_first_device_that_does_not_fit() {
    for (ops, bytes, fitting) in [(100, 2, 2), (1, 300_000, 3), (1, 2_000_000, 1)] {
        let item = |number: u8| Item {
            position: vec![number].into(),
            ops: vec![patch(&DeviceKey::device("d"), vec![0; bytes].into()); ops],
        };
        let mut position = Position::default();
        let taken = take_ops(Step { items: (0..5).map(item).collect(), next: None }, &mut position);
        assert_eq!((taken.len(), position.done), (ops * usize::from(fitting), false));
        assert_eq!((position.next, position.devices), (vec![fitting].into(), u64::from(fitting)));
    }
}
