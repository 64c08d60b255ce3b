//! Appends fail in every way and in random order, while connections are taken over. Records must be stored at most once
//! and in order, and every acknowledged record must be stored.

use fleetline_hub::stream::HubError;

use fleetline_hub::memory::Fate;

use crate::integration::client::{Client, settle};
use crate::integration::world::World;

/// A seeded pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }
}

/// A device and its sent records. A record's body is "session.number".
struct Sender {
    name: &'static str,
    client: Client,
    session: u32,
    number: u16,
    acked: Vec<String>,
}

impl Sender {
    async fn new(world: &World, name: &'static str) -> Sender {
        Sender { name, client: world.connect(name).await, session: 1, number: 0, acked: Vec::new() }
    }

    async fn send(&mut self) {
        self.number += 1;
        let body = format!("{}.{}", self.session, self.number);
        self.client.telemetry(self.name, &body, self.number).await;
    }

    /// Records an acknowledgement, and checks that it is in order.
    fn record_ack(&mut self, line: &str) {
        let expected = format!("puback {}", self.acked_now() + 1);
        assert_eq!(line, expected, "{} session {}", self.name, self.session);
        self.acked.push(format!("{}.{}", self.session, self.acked_now() + 1));
    }

    /// The number of acknowledged records in the current session.
    fn acked_now(&self) -> u16 {
        let prefix = format!("{}.", self.session);
        self.acked.iter().filter(|body| body.starts_with(&prefix)).count() as u16
    }

    async fn take_over(&mut self, world: &World) {
        while let Some(line) = self.client.now().await {
            if line == "end" {
                break;
            }
            self.record_ack(&line);
        }
        self.client = world.connect(self.name).await;
        (self.session, self.number) = (self.session + 1, 0);
    }

    async fn all_acked(&mut self) {
        while self.acked_now() < self.number {
            let line = self.client.next().await;
            self.record_ack(&line);
        }
    }
}

fn script(rng: &mut Rng) -> Fate {
    match rng.below(5) {
        0 => Fate::refused(HubError::Unavailable("partition 0".into())),
        1 => Fate::refused(HubError::Unknown("never proposed".into())),
        2 => Fate::unheard(),
        _ => Fate::stray(),
    }
}

async fn run(seed: u64) {
    let mut rng = Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let world = World::new().await;
    world.add("c");
    let mut senders =
        [Sender::new(&world, "a").await, Sender::new(&world, "b").await, Sender::new(&world, "c").await];
    let mut gates = Vec::new();
    for _ in 0..150 {
        match rng.below(16) {
            0..=2 => world.hub.appends.next(script(&mut rng)),
            3..=5 => {
                let script = script(&mut rng);
                gates.push(world.hub.appends.hold(script));
            }
            6 | 7 if !gates.is_empty() => {
                let gate = gates.swap_remove(rng.below(gates.len() as u64) as usize);
                gate.send(()).unwrap();
            }
            8 => drop(world.hub.appends.deliver_stray(rng.below(8) as usize)),
            9 | 10 => settle().await,
            11 => senders[2].take_over(&world).await,
            _ => senders[rng.below(3) as usize].send().await,
        }
    }
    gates.into_iter().for_each(|gate| gate.send(()).unwrap());
    settle().await;
    world.hub.appends.clear();
    for sender in &mut senders {
        sender.send().await;
        settle().await;
        world.hub.appends.deliver_stray(0);
        sender.all_acked().await;
    }
    while world.hub.appends.deliver_stray(0) {}
    let records = world.records();
    for sender in &senders {
        let prefix = format!("{} ", sender.name);
        let bodies: Vec<&str> = records.iter().filter_map(|line| line.strip_prefix(&prefix)).collect();
        let sequence: Vec<(u32, u16)> = bodies
            .iter()
            .map(|body| body.split_once('.').unwrap())
            .map(|(session, number)| (session.parse().unwrap(), number.parse().unwrap()))
            .collect();
        assert!(sequence.is_sorted_by(|a, b| a < b), "seed {seed}, {}: {sequence:?}", sender.name);
        let lost = sender.acked.iter().find(|body| !bodies.contains(&body.as_str()));
        assert_eq!(lost, None, "seed {seed}, {}: {sequence:?}", sender.name);
    }
}

/// Many schedules. A failure names its seed.
#[tokio::test(start_paused = true)]
async fn random_failures() {
    for seed in 1..=3000 {
        run(seed).await;
    }
}
