//! MQTT packets of both versions, from clients and from servers.

use fleetline_mqtt::encode::{self, DisconnectOut};
use fleetline_mqtt::{
    Connect, Limits, Packet, PacketId, Publish, QoS, Sender, SubscribeOptions, Version, decode, frame_len,
};
use mqtt_protocol_core::mqtt::packet::{v3_1_1, v5_0};

use crate::{Seen, Target};

pub(crate) const PACKET: Target = Target {
    name: "mqtt-packet",
    about: "what decodes encodes and decodes to the same; another implementation takes it too",
    run: packet,
    seeds,
    len_max: 2048,
    quick: 800_000,
};

/// The first byte says who speaks which version; the rest is what a socket has buffered.
fn packet(data: &[u8], seen: &mut Seen) {
    let Some((mode, bytes)) = data.split_first() else { return };
    let limits =
        Limits { sender: if mode & 1 == 0 { Sender::Client } else { Sender::Server }, ..Limits::default() };
    let version = if mode & 2 == 0 { Version::V311 } else { Version::V5 };
    let len = match frame_len(bytes, &limits) {
        Ok(Some(len)) if len <= bytes.len() => len,
        Ok(_) => return,
        Err(error) => return seen.note("frame", &error),
    };
    // A CONNECT says its version itself.
    let known = (bytes[0] >> 4 != 1).then_some(version);
    let packet = match decode(&bytes[..len], known, &limits) {
        Ok(packet) => packet,
        Err(error) => return seen.note("packet", &error),
    };
    let version = if let Packet::Connect(connect) = &packet { connect.version } else { version };
    seen.note("took", &format_args!("{version:?} {}", packet_name(&packet)));
    let mut again = Vec::new();
    write(&mut again, version, &packet);
    assert_eq!(decode(&again, known, &limits).as_ref(), Ok(&packet), "written as {again:02x?}");
    let body = len - body_len(bytes);
    if !laxer(&packet) {
        assert!(others_accept(version, bytes[0], &bytes[body..len]), "only we take {packet:?}");
    }
}

fn packet_name(packet: &Packet<'_>) -> String {
    format!("{packet:?}").split(['(', ' ']).next().unwrap_or_default().to_owned()
}

/// Bytes behind the fixed header, as it says.
fn body_len(bytes: &[u8]) -> usize {
    let digits = bytes[1..].iter().take_while(|byte| **byte & 0x80 != 0).count() + 1;
    bytes[1..=digits].iter().rev().fold(0, |len, byte| len << 7 | usize::from(byte & 0x7f))
}

fn write(out: &mut Vec<u8>, version: Version, packet: &Packet<'_>) {
    match packet {
        Packet::Connect(connect) => encode::connect(out, connect).unwrap(),
        Packet::ConnAck(connack) => encode::connack(out, connack).unwrap(),
        Packet::Publish(publish) => encode::publish(out, version, publish).unwrap(),
        Packet::PubAck(ack) => encode::puback(out, version, ack.packet_id, ack.reason),
        Packet::PubRec(ack) => encode::pubrec(out, version, ack.packet_id, ack.reason),
        Packet::PubRel(ack) => encode::pubrel(out, version, ack.packet_id, ack.reason),
        Packet::PubComp(ack) => encode::pubcomp(out, version, ack.packet_id, ack.reason),
        Packet::Subscribe(subscribe) => {
            let filters: Vec<_> = subscribe.filters.clone().collect();
            encode::subscribe(out, version, subscribe.packet_id, subscribe.subscription_id, &filters)
                .unwrap();
        }
        Packet::SubAck(ack) => encode::suback(out, version, ack.packet_id, ack.codes).unwrap(),
        Packet::Unsubscribe(unsubscribe) => {
            let filters: Vec<_> = unsubscribe.filters.clone().collect();
            encode::unsubscribe(out, version, unsubscribe.packet_id, &filters).unwrap();
        }
        Packet::UnsubAck(ack) => encode::unsuback(out, version, ack.packet_id, ack.codes).unwrap(),
        Packet::PingReq => encode::pingreq(out),
        Packet::PingResp => encode::pingresp(out),
        Packet::Disconnect { reason, session_expiry } if version == Version::V5 => {
            let leaving = DisconnectOut {
                reason: *reason,
                session_expiry: *session_expiry,
                ..DisconnectOut::default()
            };
            encode::disconnect_v5(out, &leaving).unwrap();
        }
        Packet::Disconnect { reason, .. } => encode::disconnect(out, version, *reason),
        Packet::Auth(auth) => encode::auth(out, auth).unwrap(),
    }
}

/// Whether we accept the packet on purpose, although the other implementation refuses it.
fn laxer(packet: &Packet<'_>) -> bool {
    match packet {
        // MQTT 5 section 3.1.2.9 allows a password without a user name. The bit of bridges stands in no standard.
        Packet::Connect(connect) => {
            connect.properties.is_bridge || connect.password.is_some() && connect.username.is_none()
        }
        // "Bad authentication method" may end a connection by section 2.4, and isn't listed in 3.14.2.1.
        Packet::Disconnect { reason, .. } => *reason == 0x8c,
        _ => false,
    }
}

fn others_accept(version: Version, first: u8, body: &[u8]) -> bool {
    macro_rules! whole {
        ($packet:path) => {{
            use $packet as Other;
            Other::parse(body).is_ok_and(|(_, consumed)| consumed == body.len())
        }};
    }
    let flags = first & 0b1111;
    match (version, first >> 4) {
        (Version::V311, 1) => whole!(v3_1_1::Connect),
        (Version::V311, 3) => v3_1_1::Publish::parse(flags, body.into()).is_ok(),
        (Version::V311, 8) => whole!(v3_1_1::Subscribe),
        (Version::V311, 10) => whole!(v3_1_1::Unsubscribe),
        (Version::V5, 1) => whole!(v5_0::Connect),
        (Version::V5, 2) => whole!(v5_0::Connack),
        (Version::V5, 3) => v5_0::Publish::parse(flags, body.into()).is_ok(),
        (Version::V5, 4) => whole!(v5_0::Puback),
        (Version::V5, 8) => whole!(v5_0::Subscribe),
        (Version::V5, 10) => whole!(v5_0::Unsubscribe),
        (Version::V5, 14) => whole!(v5_0::Disconnect),
        (Version::V5, 15) => whole!(v5_0::Auth),
        // The rest has a form or two, which the codec's own tests go through.
        _ => true,
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let id = PacketId::new(7).unwrap();
    let mut all = Vec::new();
    for (version, mode) in [(Version::V311, 0), (Version::V5, 2)] {
        let mut put = |mode: u8, fill: &dyn Fn(&mut Vec<u8>)| {
            let mut out = vec![mode];
            fill(&mut out);
            all.push(out);
        };
        let user = [("a", "1"), ("b", "2")];
        put(mode, &|out| {
            let mut connect = Connect::new(version, "device");
            connect.username = Some("hub/device/?v=1");
            connect.password = Some(b"sig");
            connect.properties.session_expiry = 60;
            connect.properties.user_properties = user[..].into();
            let mut will =
                fleetline_mqtt::Will { topic: "t/w", payload: b"gone", delay: 3, ..Default::default() };
            will.properties.content_type = Some("text");
            connect.will = Some(will);
            encode::connect(out, &connect).unwrap();
        });
        put(mode, &|out| {
            let mut publish =
                Publish { topic: "devices/d/messages/events/", payload: b"{}", ..Publish::default() };
            (publish.qos, publish.packet_id) = (QoS::AtLeastOnce, Some(id));
            publish.properties.topic_alias = Some(4);
            publish.properties.correlation_data = Some(b"12");
            publish.properties.user_properties = user[..].into();
            encode::publish(out, version, &publish).unwrap();
        });
        let filters = [
            ("a/+/#", SubscribeOptions::default()),
            ("$share/g/b", SubscribeOptions::with_qos(QoS::AtLeastOnce)),
        ];
        put(mode, &|out| encode::subscribe(out, version, id, Some(9), &filters).unwrap());
        put(mode, &|out| encode::unsubscribe(out, version, id, &["a/+/#", "b"]).unwrap());
        put(mode, &|out| encode::puback(out, version, id, 0x10));
        put(mode, &|out| encode::disconnect(out, version, 4));
        put(mode | 1, &|out| encode::connack(out, &fleetline_mqtt::ConnAck::new(version, 0)).unwrap());
        put(mode | 1, &|out| encode::suback(out, version, id, &[0, 1, 0x80]).unwrap());
        put(mode | 1, &|out| encode::unsuback(out, version, id, &[0]).unwrap());
    }
    all
}
