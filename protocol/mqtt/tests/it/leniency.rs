//! Packets that violate MQTT 3.1.1 or 5 but have an obvious meaning, and packets of MQTT 3.1.

use fleetline_mqtt::{DecodeError, Dialect, Limits, Packet, Sender, Version};

use crate::integration::kit::{connect, packet, read, text};

fn connect_v31(level: u8, flags: u8, payload: &[&[u8]]) -> Vec<u8> {
    packet(0x10, &[&text("MQIsdp"), &[level, flags, 0, 60], &payload.concat()])
}

#[test]
fn connect_of_mqtt_3_1() {
    let id = text("meter");
    let name = text("old");
    // Level and flags, the payload, and the user name and bridge bit that they mean.
    let cases: [(u8, u8, &[&[u8]], _); 5] = [
        (3, 0x82, &[&id, &name], (Some("old"), false)),
        (0x83, 0x82, &[&id, &name], (Some("old"), true)),
        (3, 0xc2, &[&id, &name], (Some("old"), false)),
        (3, 0xc2, &[&id], (None, false)),
        (3, 0x3b, &[&id], (None, false)),
    ];
    for (level, flags, payload, expected) in cases {
        let bytes = connect_v31(level, flags, payload);
        assert_eq!(Dialect::of_connect(&bytes), Some((Version::V311, Dialect::V31)));
        let decoded = Dialect::V31.decode(&bytes, None, &Limits::default());
        let Ok(Packet::Connect(found)) = decoded else { panic!("{flags:#x}: {decoded:?}") };
        assert_eq!((found.username, found.properties.is_bridge), expected);
        assert_eq!((found.client_id, found.password, found.will), ("meter", None, None));
    }
}

#[test]
fn the_version_is_known_from_the_start_of_connect() {
    let bytes = connect(5, 2, &[&[0], &text("d")]);
    for len in 0..=bytes.len() {
        assert_eq!(Dialect::of_connect(&bytes[..len]), (len > 8).then_some((Version::V5, Dialect::Standard)));
    }
    for unknown in [connect_v31(4, 2, &[]), connect(3, 2, &[]), [&[0x30], &bytes[1..]].concat()] {
        assert_eq!(Dialect::of_connect(&unknown), None);
    }
}

#[test]
fn mqtt_3_1_ignores_unused_flags() {
    let limits = Limits::default();
    let version = Some(Version::V311);
    let filter = text("a");
    let cases: [(u8, u8, &[&[u8]]); 5] = [
        (0x6a, 0x62, &[&[0, 1]]),
        (0x60, 0x62, &[&[0, 1]]),
        (0x8a, 0x82, &[&[0, 1], &filter, &[1]]),
        (0xaa, 0xa2, &[&[0, 1], &filter]),
        (0x39, 0x31, &[&filter, b"x"]),
    ];
    for (first, proper, body) in cases {
        let sent = packet(first, body);
        let proper = packet(proper, body);
        assert_eq!(Dialect::V31.frame_len(&sent, &limits), Ok(Some(sent.len())));
        assert_eq!(
            Dialect::V31.decode(&sent, version, &limits),
            read(&proper, Version::V311, Sender::Client)
        );
        assert!(Dialect::Standard.decode(&sent, version, &limits).is_err(), "{first:#x}");
    }
    assert!(matches!(Dialect::V31.frame_len(&[0x36], &limits), Err(DecodeError::BadQoS { .. })));
}

#[test]
fn padded_lengths_and_empty_response_topics() {
    let plain = packet(0x30, &[&text("a"), &[0], b"x"]);
    for properties in [&[0x80, 0x80, 0x00][..], &[3, 0x08, 0, 0]] {
        let sent = packet(0x30, &[&text("a"), properties, b"x"]);
        assert_eq!(read(&sent, Version::V5, Sender::Client), read(&plain, Version::V5, Sender::Client));
    }
}
