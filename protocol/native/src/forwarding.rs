//! How a client asks for a connection to a node that it can't reach itself.
//!
//! The body of the hello frame is empty, or holds the id of the wanted node (8 bytes, little endian). The node that
//! receives it forwards the connection, and answers the hello with the wanted id.

use bytes::{BufMut, Bytes, BytesMut};
use fleetline_types::NodeId;

use crate::frame::{Frame, FrameKind, put_frame};
use crate::proto;

/// A whole hello frame. Without `wanted`, it is meant for the node that receives it.
pub fn hello_frame(hello: &proto::Hello, wanted: Option<NodeId>) -> Bytes {
    let mut out = BytesMut::new();
    put_frame(&mut out, FrameKind::Hello, hello, wanted.map_or(0, |_| size_of::<u64>()));
    if let Some(node) = wanted {
        out.put_u64_le(node.0);
    }
    out.freeze()
}

/// The node that a hello frame asks for.
pub fn wanted_node(hello: &Frame) -> Option<NodeId> {
    hello.body.first_chunk().map(|id| NodeId(u64::from_le_bytes(*id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FrameDecoder;

    #[test]
    fn the_bytes_are_pinned() {
        let plain = b"\x05\0\0\0\x01\0\0\0\0".as_slice();
        let forwarded = b"\x0d\0\0\0\x01\0\0\0\0\x03\0\0\0\0\0\0\0".as_slice();
        for (wanted, expected) in [(None, plain), (Some(NodeId(3)), forwarded)] {
            let mut bytes = hello_frame(&proto::Hello::default(), wanted);
            assert_eq!(bytes, expected);
            assert_eq!(wanted_node(&FrameDecoder::new(64).decode(&mut bytes).unwrap().unwrap()), wanted);
        }
    }
}
