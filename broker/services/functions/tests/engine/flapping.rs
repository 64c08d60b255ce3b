//! Outages that come and go, and runs of bad records, with the real delays of the engine on a simulated clock.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_functions::FunctionsOptions;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::fakes::{Handler, Rig, bodies, outputs, throws};

const GROUP: &str = "$fn-app-f";
const CALL: Duration = Duration::from_millis(300);

/// A linear congruential generator.
pub struct Random(pub u64);

impl Random {
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        range.start + (self.0 >> 33) % (range.end - range.start)
    }
}

/// A function stores its records in a database, which refuses those that contain `bad`.
struct Site {
    rig: Rig,
    partitions: u32,
    rows: Arc<Mutex<Vec<String>>>,
    started: Instant,
}

impl Site {
    /// The database is down in these milliseconds after the start.
    async fn start(partitions: u32, cardinality: &str, down: Vec<Range<u64>>) -> Site {
        let (rows, started) = (Arc::new(Mutex::new(Vec::new())), Instant::now());
        let stored = rows.clone();
        let store: Handler = Arc::new(move |_, _, invocation| {
            let (bodies, now) = (bodies(&invocation.inputs[0].1), started.elapsed().as_millis() as u64);
            let fails = down.iter().any(|phase| phase.contains(&now)) || bodies.concat().contains("bad");
            if !fails {
                stored.lock().extend(bodies);
            }
            Box::pin(async move {
                sleep(CALL).await;
                if fails { throws("not stored") } else { outputs(&[]) }
            })
        });
        let rig = Rig::with(1, partitions, "fake", store, |options| {
            let FunctionsOptions { backoff, witness_wait, .. } = FunctionsOptions::new(&options.scratch);
            let second = Duration::from_secs(1);
            FunctionsOptions { backoff, witness_wait, scale_interval: second, read_wait: second, ..options }
        });
        let trigger = json!({ "type": "eventHubTrigger", "name": "e", "cardinality": cardinality, "dataType": "string" });
        rig.deploy("app", json!([{ "name": "f", "bindings": [trigger] }])).await;
        Site { rig, partitions, rows, started }
    }

    fn send(&self, device: u32, body: &str) {
        let world = &self.rig.world;
        world.send(&world.device_in(device % self.partitions, (device / self.partitions) as usize), body);
    }

    /// Waits until all records are processed, and returns the number of dead letters.
    async fn finish(&self) -> usize {
        let world = &self.rig.world;
        while (0..self.partitions).any(|at| world.checkpoint(at, GROUP).unwrap_or(0) < world.end(at)) {
            assert!(self.started.elapsed() < Duration::from_secs(600), "the function still waits");
            sleep(Duration::from_millis(500)).await;
        }
        world.documents("route/parked/").len()
    }
}

#[tokio::test(start_paused = true)]
async fn flapping_outages_make_no_dead_letter_and_keep_each_order() {
    for seed in 0..40 {
        let mut random = Random(seed);
        let (partitions, devices) = (random.within(1..4) as u32, random.within(2..7));
        let (mut down, mut at) = (Vec::new(), random.within(0..3000));
        let (up_max, down_max) = (random.within(1300..4000), random.within(200..14_000));
        while at < 60_000 {
            let end = at + random.within(down_max / 2..down_max);
            down.push(at..end);
            at = end + random.within(1200..up_max);
        }
        let site = Site::start(partitions, if seed % 2 == 0 { "one" } else { "many" }, down).await;
        let (mut sent, gap_max) = (Vec::new(), random.within(500..8000));
        for number in 0..12 {
            sleep(Duration::from_millis(random.within(0..gap_max))).await;
            let device = random.within(0..devices) as u32;
            sent.push(format!("{device}:{number}"));
            site.send(device, &sent[number]);
        }
        assert_eq!(site.finish().await, 0, "seed {seed}");
        for device in 0..devices {
            let of_device = |all: &[String]| -> Vec<String> {
                all.iter().filter(|body| body.starts_with(&format!("{device}:"))).cloned().collect()
            };
            assert_eq!(of_device(&site.rows.lock()), of_device(&sent), "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_success_elsewhere_at_the_end_of_an_up_phase_makes_no_dead_letter() {
    let site = Site::start(2, "one", vec![0..20_000, 20_200..32_000]).await;
    site.send(0, "first");
    tokio::time::sleep_until(site.started + Duration::from_secs(20)).await;
    site.send(1, "second");
    assert_eq!((site.finish().await, site.rows.lock().len()), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn a_run_of_bad_records_delays_a_lone_device_once_and_repeats_no_record() {
    for cardinality in ["one", "many"] {
        let site = Site::start(1, cardinality, Vec::new()).await;
        let good: Vec<String> = (0..10).map(|number| number.to_string()).collect();
        (0..12).for_each(|_| site.send(0, "bad"));
        good.iter().for_each(|body| site.send(0, body));
        assert_eq!((site.finish().await, site.rows.lock().clone()), (12, good));
        // The wait for other devices takes 30 seconds, and the invocations take about 20.
        assert!(site.started.elapsed() < Duration::from_secs(70), "{:?}", site.started.elapsed());
    }
}
