//! Compares the alarm events with a reference model, under leader changes, crashes, lost answers and clock jumps.
//!
//! The model shares no code with the monitor. It sees every message once, and keeps each deadline in a variable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_hub::alarm_events::AlarmChange;
use fleetline_hub::memory::Fate;
use fleetline_types::utc::format_time;
use serde_json::json;

use super::world::{World, pass};

const DEVICES: [&str; 5] = ["a", "b", "c", "d", "e"];
const FOR_MS: u64 = 20_000;
const CLEAR_FOR_MS: u64 = 10_000;
const SILENT_FOR_MS: u64 = 30_000;
const STEPS: u64 = 400;

/// The device, the rule, the time, and whether the alarm was raised or cleared.
type Event = (String, String, String, bool);

#[derive(Clone, Copy, Default)]
struct ModelDevice {
    is_hot: bool,
    /// When `is_hot` flips.
    flips_ms: Option<u64>,
    is_silent: bool,
    silent_ms: Option<u64>,
}

#[derive(Default)]
struct Model {
    devices: BTreeMap<&'static str, ModelDevice>,
    events: Vec<Event>,
}

impl Model {
    fn pass_to(&mut self, now_ms: u64) {
        for (name, device) in &mut self.devices {
            if let Some(at_ms) = device.flips_ms.take_if(|at_ms| *at_ms < now_ms) {
                device.is_hot = !device.is_hot;
                self.events.push((name.to_string(), "hot".into(), format_time(at_ms), device.is_hot));
            }
            if let Some(at_ms) = device.silent_ms.take_if(|at_ms| *at_ms < now_ms) {
                device.is_silent = true;
                self.events.push((name.to_string(), "silent".into(), format_time(at_ms), true));
            }
        }
    }

    fn receive(&mut self, name: &'static str, temp: Option<u64>, now_ms: u64) {
        self.pass_to(now_ms);
        let device = self.devices.entry(name).or_default();
        if std::mem::take(&mut device.is_silent) {
            self.events.push((name.into(), "silent".into(), format_time(now_ms), false));
        }
        device.silent_ms = Some(now_ms + SILENT_FOR_MS);
        device.flips_ms = match (temp, device.is_hot) {
            (None, _) => device.flips_ms,
            (Some(81..), false) => device.flips_ms.or(Some(now_ms + FOR_MS)),
            (Some(..75), true) => device.flips_ms.or(Some(now_ms + CLEAR_FOR_MS)),
            (Some(_), _) => None,
        };
    }

    fn restart_timers(&mut self, now_ms: u64) {
        for device in self.devices.values_mut() {
            let duration_ms = if device.is_hot { CLEAR_FOR_MS } else { FOR_MS };
            device.flips_ms = device.flips_ms.map(|_| now_ms + duration_ms);
            device.silent_ms = device.silent_ms.map(|_| now_ms + SILENT_FOR_MS);
        }
    }
}

pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

fn inject_fault(world: &mut World, random: &mut Random) {
    let node = 1 + random.below(3);
    match random.below(40) {
        0 | 1 => world.lead(node),
        2 => {
            world.kill(node);
            world.start(node);
        }
        3 | 4 => world.hub.asks.next(Fate::unheard()),
        5 => world.hub.asks.next(Fate::lost()),
        6 | 7 => world.hub.asks.next(Fate::stray()),
        8..=12 => {
            world.hub.asks.deliver_stray(0);
        }
        13 => world.hub.questions.next(Fate::lost()),
        14 => world.hub.advance(20_000),
        _ => {}
    }
}

async fn compare(seed: u64) {
    let (mut world, mut model, mut random) = (World::new(3, 1), Model::default(), Random(seed));
    DEVICES.iter().for_each(|device| world.create(device, &json!({})));
    let hot =
        json!({ "when": "$body.temp > 80", "for": "20s", "clear": "$body.temp < 75", "clearFor": "10s" });
    world.set_rules(json!({ "hot": hot, "silent": { "silentFor": "30s", "grace": 0 } })).await;
    for step in 1..=STEPS {
        let device = DEVICES[random.below(5) as usize];
        let temp = [None, Some(70), Some(70), Some(78), Some(85), Some(85)][random.below(6) as usize];
        let body = temp.map_or_else(|| json!({ "battery": 3 }), |temp: u64| json!({ "temp": temp }));
        model.receive(device, temp, world.send(device, &body));
        if step % 100 == 50 {
            // The messages on both sides of the jump give the outage exact ends.
            world.hub.advance(3_600_000);
            model.restart_timers(world.hub.now_ms());
            model.receive(device, temp, world.send(device, &body));
        }
        inject_fault(&mut world, &mut random);
        tokio::time::sleep(Duration::from_millis(100 + random.below(8_000))).await;
    }
    world.hub.asks.clear();
    world.hub.questions.clear();
    pass(120).await;
    while world.hub.asks.deliver_stray(0) {}
    model.pass_to(world.hub.now_ms());

    let (mut found, mut ids): (Vec<Event>, _) = (Vec::new(), BTreeSet::new());
    for (change, alarm) in world.events() {
        let text = |field: &str| alarm[field].as_str().unwrap().to_owned();
        let is_raised = change == AlarmChange::Raised;
        found.push((
            text("deviceId"),
            text("rule"),
            text(if is_raised { "raisedAt" } else { "clearedAt" }),
            is_raised,
        ));
        assert_eq!(ids.insert(text("id")), is_raised, "seed {seed}: an ID is new exactly when it is raised");
    }
    found.sort();
    model.events.sort();
    assert_eq!(found, model.events, "seed {seed}");
    assert!(found.iter().any(|event| event.1 == "hot" && !event.3), "seed {seed} clears no threshold");
    assert_eq!(world.get("/hub/alarms?state=all").await["total"], ids.len(), "seed {seed}");
}

#[tokio::test(start_paused = true)]
async fn alarms_equal_those_of_a_reference_model() {
    for seed in 1..=5 {
        compare(seed).await;
    }
}
