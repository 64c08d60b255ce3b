//! Large answers that finish together.

use bytes::Bytes;
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport, TransportError};
use fleetline_types::NodeId;
use futures::future::try_join_all;

use crate::integration::common::{Authority, ECHO, HOLD, message};

/// The runtime has one thread, so nothing is written until the whole burst is queued.
#[tokio::test]
async fn only_a_burst_beyond_the_answer_limit_disconnects() {
    let body = [Bytes::from(vec![9; 4 << 20])];
    for (count, expected) in [(4, Ok(4)), (5, Err(TransportError::Broken(NodeId(2))))] {
        let authority = Authority::new();
        let [(one, _), (two, recorder)] = [1, 2].map(|node| authority.start(node, |_| {}));
        two.raise_answer_limit(16 << 20);
        one.set_peer(NodeId(2), PeerAddress { address: two.local_addr().to_string() });
        let mut replies = Vec::new();
        for number in 0..count {
            replies.push(one.send(NodeId(2), Lane::Bulk, message(HOLD, number, &[])).await.unwrap());
        }
        recorder.until(|_| recorder.held.lock().len() == replies.len()).await;
        for (_, replier) in std::mem::take(&mut *recorder.held.lock()) {
            replier.reply(message(ECHO, 0, &body));
        }
        assert_eq!(try_join_all(replies).await.map(|answers| answers.len()), expected);
    }
}
