//! Several MQTT clients at once against the real front, over streams in memory and virtual time.
//!
//! Some clients are good, some send what nobody should, and the hub's leader fails at times. The world is that
//! of the front's own tests, where devices apply their commands for real. Whatever happens:
//!
//! 1. Nothing panics, and every packet that the front sends is one that a client can read.
//! 2. A well-formed PUBLISH with QoS 1 gets one PUBACK, in order, or its connection ends; what was
//!    acknowledged is in the stream.
//! 3. A device that behaves is served all the time and never disconnected.
//! 4. When all clients are gone, no connection is left.

use fleetline_devices::{CommandRow, DeviceCommand, DeviceKey, Op, Request, SendCommand};
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::{Limits, Packet, QoS, SubscribeOptions, Version, decode, encode, frame_len};

use crate::client::{Client, events, id, publish_with, settle};
use crate::input::Input;
use crate::world::World;
use crate::{Seen, Target};

pub(crate) const MQTT: Target = Target {
    name: "mqtt-sessions",
    about: "clients of all kinds at once: good ones are served, bad ones end, nothing is left",
    run: sessions,
    seeds: crate::input::plans,
    len_max: 512,
    quick: 1_000,
};

/// The one that behaves.
const GOOD: &str = "good";

/// A connection of the plan.
struct Party {
    client: Client,
    device: &'static str,
    /// It has its CONNACK.
    is_in: bool,
    /// It has sent what it shouldn't: its answers are no longer foreseeable.
    wild: bool,
    /// Bytes before the first packet was whole.
    first: Vec<u8>,
    next_id: u16,
    /// Packet ids that wait for their PUBACK, and the bodies.
    waiting: Vec<(u16, Option<String>)>,
}

fn sessions(data: &[u8], seen: &mut Seen) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(play(Input::new(data), seen));
}

async fn play(mut input: Input<'_>, seen: &mut Seen) {
    let world = World::new().await;
    world.add(GOOD);
    let mut good = world.connect(GOOD).await;
    let mut parties: Vec<Party> = Vec::new();
    let mut acked = Vec::new();
    let mut beats = 0;
    for step in 0..200_u32 {
        if input.is_empty() {
            break;
        }
        match input.below(24) {
            0..=3 if parties.len() < 4 => parties.push(join(&world, &mut input, seen).await),
            0 => {
                let gone = parties.remove(input.below(parties.len()));
                drop(gone);
            }
            1 => world.hub.appends.next(Fate::refused(HubError::Unavailable("partition 0".into()))),
            2 => world.hub.appends.next(Fate::unheard()),
            3 => command(&world, input.pick(&["a", "b"])),
            4 => world.desire(input.pick(&["a", "b"]), "{\"x\":1}"),
            5 if step > 20 => world.disable("b"),
            6 => tokio::time::sleep(std::time::Duration::from_secs(input.number() % 100)).await,
            _ if !parties.is_empty() => {
                let place = input.below(parties.len());
                act(&mut parties[place], &mut input, step).await;
            }
            _ => {}
        }
        settle().await;
        for party in &mut parties {
            while let Some(line) = party.client.now().await {
                hear(party, &line, &mut acked, seen);
                if line == "end" {
                    break;
                }
            }
        }
        parties.retain(|party| party.first != b"over");
        if step % 8 == 0 {
            beats += 1;
            good.telemetry(GOOD, &format!("beat {beats}"), beats).await;
            assert_eq!(good.next().await, format!("puback {beats}"), "the good device suffers");
        }
    }
    // A client that waits for a response gets it or is disconnected.
    for mut party in parties {
        while !party.waiting.is_empty() && !party.wild && party.first != b"over" {
            let line = party.client.next().await;
            hear(&mut party, &line, &mut acked, seen);
        }
    }
    assert_eq!(good.ping().await, "pingresp");
    drop(good);
    // Connections that never said who they are have their time, too.
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    assert_eq!(world.context.connections(), 0, "connections are left");
    let records = world.records();
    for record in acked {
        assert!(records.contains(&record), "{record} was acknowledged and is lost");
    }
}

async fn join(world: &World, input: &mut Input<'_>, seen: &mut Seen) -> Party {
    let device = input.pick(&["a", "b"]);
    let version = if input.flag() { Version::V5 } else { Version::V311 };
    let mut party = Party {
        client: world.open(),
        device,
        is_in: false,
        wild: false,
        first: Vec::new(),
        next_id: 0,
        waiting: Vec::new(),
    };
    if input.below(4) == 0 {
        // It says nothing yet, or never.
        return party;
    }
    let clean = input.flag();
    let keep_alive = input.number() as u16;
    let other = input.below(8) == 0;
    let (client, answer) = world
        .login_on(party.client, device, version, |connect| {
            (connect.clean_start, connect.keep_alive) = (clean, keep_alive);
            if other {
                connect.client_id = "someone";
            }
        })
        .await;
    seen.note("connack", &format_args!("{answer}"));
    party.client = client;
    party.is_in = answer.starts_with("connack 0x00");
    party.wild = !party.is_in;
    party
}

/// A service sends a command; a full queue refuses it.
fn command(world: &World, device: &str) {
    let key = DeviceKey::device(device);
    let command = CommandRow { body: b"do".to_vec().into(), ..CommandRow::default() };
    let partition = world.hub.partition_of(device);
    let send = Op::SendCommand(SendCommand { key, command });
    world.hub.answer(partition, Request::Change(DeviceCommand::new(send))).unwrap();
}

/// One thing that a client does.
async fn act(party: &mut Party, input: &mut Input<'_>, step: u32) {
    let version = party.client.version;
    let mut out = Vec::new();
    match input.below(20) {
        0..=6 if party.is_in => {
            party.next_id += 1;
            let body = format!("{}.{step}.{}", party.device, party.next_id);
            let topic = match input.below(8) {
                0 => "devices/other/messages/events/".to_owned(),
                1 => format!("$iothub/twin/GET/?$rid={step}"),
                2 => format!("$iothub/twin/PATCH/properties/reported/?$rid={step}"),
                3 => format!("{}k=%zz", events(party.device)),
                _ => events(party.device),
            };
            let is_record = topic == events(party.device);
            out = publish_with(version, &topic, body.as_bytes(), party.next_id, |_| {});
            let record = is_record.then(|| format!("{} {body}", party.device));
            party.waiting.push((party.next_id, record));
        }
        7 | 8 if party.is_in => {
            party.next_id += 1;
            let own = format!("devices/{}/messages/devicebound/#", party.device);
            let filters = [&own[..], "$iothub/twin/res/#", "$iothub/twin/PATCH/properties/desired/#", "#"];
            let qos = input.pick(&[QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce]);
            let filter = (input.pick(&filters), SubscribeOptions::with_qos(qos));
            encode::subscribe(&mut out, version, id(party.next_id), None, &[filter]).unwrap();
        }
        9 => encode::puback(&mut out, version, id(1 + input.byte() as u16), 0),
        10 => encode::pingreq(&mut out),
        11 => {
            party.wild = true;
            encode::disconnect(&mut out, version, 0);
        }
        12 | 13 => {
            party.wild = true;
            out = input.bytes(40).to_vec();
        }
        14..=16 => {
            // A good packet with a byte or two changed, or its end missing.
            party.wild = true;
            out = publish_with(
                version,
                &events(party.device),
                b"body",
                1 + u16::from(input.byte()),
                |packet| {
                    packet.retain = true;
                },
            );
            for _ in 0..=input.below(2) {
                let at = input.below(out.len());
                out[at] = input.byte();
            }
            out.truncate(if input.flag() { out.len() } else { input.below(out.len()) });
        }
        _ => {
            party.wild = true;
            encode::pubrel(&mut out, version, id(1), 0);
        }
    }
    if !party.is_in {
        know_version(party, &out);
    }
    party.client.send_some(&out).await;
}

/// The front answers in the version of the CONNECT, should the bytes be one.
fn know_version(party: &mut Party, bytes: &[u8]) {
    party.first.extend_from_slice(bytes);
    let limits = Limits::default();
    if let Ok(Some(len)) = frame_len(&party.first, &limits)
        && let Some(packet) = party.first.get(..len)
        && let Ok(Packet::Connect(connect)) = decode(packet, None, &limits)
    {
        party.client.version = connect.version;
    }
}

/// Handles a line that the server sent to a client.
fn hear(party: &mut Party, line: &str, acked: &mut Vec<String>, seen: &mut Seen) {
    seen.note("line", &format_args!("{line}"));
    if line == "end" {
        party.first = b"over".to_vec();
    }
    if party.wild {
        return;
    }
    if let Some(found) = line.strip_prefix("puback ") {
        assert!(!party.waiting.is_empty(), "{line} for nothing");
        let (wanted, record) = party.waiting.remove(0);
        assert_eq!(found, wanted.to_string(), "an acknowledgement out of order");
        acked.extend(record);
    }
}
