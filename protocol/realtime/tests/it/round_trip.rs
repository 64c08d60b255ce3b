//! Written messages are read back, however the bytes are split.

use bytes::Bytes;
use fleetline_signalr::{Arguments, Decoder, Encoded, List, Message, Protocol, Value};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::integration::kit::{BOTH, decode_with, message, wide};

fn payload(messages: &[Message], protocol: Protocol) -> Vec<u8> {
    let mut out = Vec::new();
    messages.iter().for_each(|message| message.encode(protocol, &mut out).unwrap());
    out
}

proptest! {
    #[test]
    fn messages_survive(messages in vec(message(), 0..6)) {
        for protocol in BOTH {
            let bytes = payload(&messages, protocol);
            let read = decode_with(protocol, wide(), &bytes).unwrap();
            prop_assert_eq!(read.len(), messages.len());
            prop_assert_eq!(payload(&read, protocol), bytes);
            if protocol == Protocol::Json {
                prop_assert_eq!(&read, &messages);
            }
        }
    }

    /// Pieces of any sizes give the same messages as the whole, and a payload with all is no exception.
    #[test]
    fn pieces_equal_the_whole(messages in vec(message(), 0..6), cuts in vec(any::<Index>(), 0..9)) {
        for protocol in BOTH {
            let bytes = payload(&messages, protocol);
            let whole = decode_with(protocol, wide(), &bytes).unwrap();
            let mut ends: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
            ends.push(bytes.len());
            ends.sort_unstable();
            let (mut decoder, mut read, mut start) = (Decoder::new(protocol, wide()), Vec::new(), 0);
            for end in ends {
                decoder.feed(Bytes::copy_from_slice(&bytes[start..end]));
                start = end;
                while let Some(message) = decoder.next().unwrap() {
                    read.push(message);
                }
            }
            prop_assert_eq!(read, whole);
        }
    }

    /// Payloads that are fed before the former was read to its end are not lost.
    #[test]
    fn feeding_ahead_loses_nothing(messages in vec(message(), 0..6), cut in any::<Index>()) {
        for protocol in BOTH {
            let bytes = payload(&messages, protocol);
            let at = cut.index(bytes.len() + 1);
            let mut decoder = Decoder::new(protocol, wide());
            decoder.feed(Bytes::copy_from_slice(&bytes[..at]));
            decoder.feed(Bytes::copy_from_slice(&bytes[at..]));
            let mut count = 0;
            while decoder.next().unwrap().is_some() {
                count += 1;
            }
            prop_assert_eq!(count, messages.len());
        }
    }

    #[test]
    fn shared_bytes_are_those_of_the_message(message in message()) {
        let encoded = Encoded::message(message.clone()).unwrap();
        for protocol in BOTH {
            prop_assert_eq!(encoded.bytes(protocol), message.to_bytes(protocol).unwrap());
        }
        if let Message::Invocation(invocation) = &message
            && invocation.invocation_id.is_none()
            && invocation.stream_ids.is_empty()
        {
            let json = invocation.arguments.array().raw().clone();
            let lazy = Encoded::invocation(&invocation.target, json).unwrap();
            for protocol in BOTH {
                prop_assert_eq!(lazy.bytes(protocol), encoded.bytes(protocol));
            }
        }
    }
}

/// Values of either protocol become arguments of the first one's.
#[test]
fn arguments_grow() {
    let json = |text: &str| Value::json(Bytes::copy_from_slice(text.as_bytes())).unwrap();
    let msgpack = |text: &str| Value::msgpack(json(text).to_msgpack().unwrap()).unwrap();
    for (list_in, more) in [(Protocol::Json, msgpack("[2]")), (Protocol::MessagePack, json("[2]"))] {
        let mut list = List::new(list_in);
        assert_eq!(list.count(), 0);
        list.push(&json("{\"a\":1}")).unwrap();
        list.push(&msgpack("\"b\"")).unwrap();
        let arguments = Arguments::json(Bytes::from_static(b"[true]")).unwrap();
        let all = arguments.with([list.into_array(), more.clone()]).unwrap();
        assert_eq!(all.count(), 3);
        assert_eq!(all.array().to_json().unwrap(), "[true,[{\"a\":1},\"b\"],[2]]");
        // And on in MessagePack.
        let packed = Arguments::json(Bytes::from_static(b"[]")).unwrap().with([all.array().clone()]).unwrap();
        assert_eq!(packed.array().to_msgpack().unwrap()[..2], [0x91, 0x93]);
    }
    assert_eq!(List::new(Protocol::Json).into_array().to_json().unwrap(), "[]");
    assert_eq!(List::new(Protocol::MessagePack).into_array().raw()[..], [0x90]);
}
