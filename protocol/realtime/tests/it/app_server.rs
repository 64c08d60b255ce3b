//! The protocol of app servers. The expected bytes follow the layouts of Microsoft.Azure.SignalR.Protocols 1.34.

use fleetline_signalr::Protocol;
use fleetline_signalr::app_server::{AckStatus, AppMessage, Frames, Recipients, ServiceMessage, hub_stream};
use proptest::prelude::*;

use crate::integration::kit::hex;

/// Type 13, whose extension map isn't its last item.
const TO_GROUP: &[u8] = b"\x97\x0d\xa1g\x91\xa1c\x81\xa4json\xc4\x03{}\x1e\x81\x01\x07\x91\xa3bob\xc0";

#[test]
fn messages_are_encoded_as_by_the_sdk() {
    for (message, bytes) in [
        (ServiceMessage::Handshake(""), "05 94 02 a0 80 c0"),
        (ServiceMessage::Ping(&[]), "02 91 03"),
        (ServiceMessage::CloseConnection { connection: "c", error: "" }, "07 95 05 a1 63 a0 80 80"),
        (ServiceMessage::Data { connection: "c", payload: b"x" }, "08 94 06 a1 63 c4 01 78 80"),
        (ServiceMessage::Ack { ack: 7, status: AckStatus::NotFound, message: "" }, "07 96 14 07 02 a0 80 c0"),
    ] {
        assert_eq!(message.encode(), hex(bytes), "{message:?}");
    }
}

#[test]
fn exclusions_are_read_on_both_sides_of_the_extensions() {
    let AppMessage::Send { to, payloads, has_filter: false } = AppMessage::decode(TO_GROUP).unwrap() else {
        panic!("not a send")
    };
    assert_eq!(
        (to.recipients, to.excluded, to.excluded_users),
        (Recipients::Groups(vec!["g"]), vec!["c"], vec!["bob"])
    );
    assert_eq!(payloads.by_protocol, [("json", &b"{}\x1e"[..])]);
}

#[test]
fn short_forms_and_unknown_types_are_accepted() {
    assert_eq!(AppMessage::decode(b"\x92\x01\x01"), Ok(AppMessage::Handshake { version: 1, is_weak: false }));
    assert_eq!(AppMessage::decode(b"\x92\x63\x90"), Ok(AppMessage::Ignored));
}

#[test]
fn claimed_lengths_are_not_trusted() {
    assert!(AppMessage::decode(b"\x94\x07\xdd\xff\xff\xff\xff").is_err());
    assert!(AppMessage::decode(b"\xdd\xff\xff\xff\xff\x03").is_err());
    let mut frames = Frames::new(100);
    frames.feed(vec![101].into());
    assert!(frames.next_frame().is_err());
}

#[test]
fn only_complete_hub_messages_count() {
    assert_eq!(hub_stream::complete_len(Protocol::Json, b"{}\x1e{}\x1e{"), 6);
    let packed = [&[1, 0, 0x82, 1][..], &[0; 130]].concat();
    for cut in 2..packed.len() {
        assert_eq!(hub_stream::complete_len(Protocol::MessagePack, &packed[..cut]), 2);
    }
    assert_eq!(hub_stream::complete_len(Protocol::MessagePack, &packed), packed.len());
}

proptest! {
    #[test]
    fn damaged_messages_never_panic(kind in 0_u8..45, at in 0..TO_GROUP.len(), byte: u8) {
        let mut bytes = TO_GROUP.to_vec();
        bytes[1] = kind;
        bytes[at] = byte;
        let _ = AppMessage::decode(&bytes);
        prop_assert!(hub_stream::complete_len(Protocol::MessagePack, &bytes) <= bytes.len());
    }
}
