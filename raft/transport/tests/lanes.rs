//! Which connection carries an append.

use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport};
use fleetline_types::NodeId;

use crate::integration::common::{Authority, ECHO, message};

#[tokio::test]
async fn only_appends_share_a_lane() {
    let authority = Authority::new();
    let [(one, _), (two, recorder)] = [1, 2].map(|node| authority.start(node, |_| {}));
    one.use_one_append_lane();
    one.set_peer(NodeId(2), PeerAddress { address: two.local_addr().to_string() });
    for (number, lane) in (0..).zip(Lane::ALL) {
        one.send(NodeId(2), lane, message(ECHO, number, &[])).await.unwrap().await.unwrap();
    }
    assert_eq!(Lane::ALL.map(|lane| recorder.numbers(1, lane)), [vec![0], vec![1, 2], vec![], vec![3]]);
}
