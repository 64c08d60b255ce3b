//! Copies of a data directory on real connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_raft_transport::starts::StartHistory;
use fleetline_raft_transport::tcp::{HistoryStore, TcpTransport};
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport, RefusedReason};
use fleetline_types::NodeId;
use parking_lot::Mutex;

use super::common::{Authority, ECHO, Heard, Recorder, message};

#[derive(Default)]
struct Directory {
    history: Mutex<StartHistory>,
    is_full: AtomicBool,
}

impl Directory {
    fn copy(&self) -> Arc<Directory> {
        Arc::new(Directory { history: Mutex::new(self.history.lock().clone()), ..Directory::default() })
    }
}

impl HistoryStore for Directory {
    fn update(&self, change: &mut dyn FnMut(&mut StartHistory)) -> io::Result<()> {
        let mut history = self.history.lock();
        let mut changed = history.clone();
        change(&mut changed);
        if changed != *history && self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        *history = changed;
        Ok(())
    }
}

struct Node {
    id: NodeId,
    transport: Arc<TcpTransport>,
    recorder: Arc<Recorder>,
    refusals: Arc<Mutex<Vec<RefusedReason>>>,
}

impl Node {
    fn start(authority: &Authority, id: u64, directory: &Arc<Directory>, nonce: u64) -> Node {
        directory.history.lock().begin(&format!("disk-{id}"), nonce);
        let incarnation = directory.history.lock().incarnation().to_string();
        let mut options = authority.options(id);
        let refusals = Arc::<Mutex<Vec<RefusedReason>>>::default();
        let noted = refusals.clone();
        options.disk_incarnation = incarnation;
        options.on_refused = Arc::new(move |_, reason, _| noted.lock().push(reason));
        let recorder = Arc::new(Recorder::default());
        let transport = TcpTransport::start(options, recorder.clone(), directory.clone());
        Node { id: NodeId(id), transport: transport.unwrap(), recorder, refusals }
    }

    async fn reaches(&self, other: &Node) -> bool {
        self.transport.set_peer(other.id, PeerAddress { address: other.transport.local_addr().to_string() });
        match self.transport.send(other.id, Lane::Control, message(ECHO, 1, &[])).await {
            Ok(reply) => reply.await.is_ok(),
            Err(_) => false,
        }
    }

    async fn leave(self, peer: &Node) {
        self.transport.shutdown().await;
        peer.recorder.until(|heard| heard.last() == Some(&Heard::Down(self.id.0))).await;
    }
}

/// The copy is told, whichever side connects, and the peer doesn't take itself for a copy.
#[tokio::test]
async fn a_copy_that_was_started_twice_is_refused() {
    let authority = Authority::new();
    let peer = Node::start(&authority, 1, &Arc::default(), 1);
    let original = Arc::<Directory>::default();
    let copies = [original.copy(), original.copy(), original.copy()];
    let running = Node::start(&authority, 2, &original, 2);
    assert!(running.reaches(&peer).await);

    let clone = Node::start(&authority, 2, &copies[2], 3);
    assert!(!clone.reaches(&peer).await);
    assert_eq!(*clone.refusals.lock(), [RefusedReason::Twin]);
    running.leave(&peer).await;

    for (copy, connects) in copies.iter().zip([true, false]) {
        Node::start(&authority, 2, copy, 4).transport.shutdown().await;
        let copy = Node::start(&authority, 2, copy, 5);
        assert!(!if connects { copy.reaches(&peer).await } else { peer.reaches(&copy).await });
        assert_eq!(*copy.refusals.lock(), [RefusedReason::OldCopy]);
    }
    assert!(!peer.refusals.lock().contains(&RefusedReason::OldCopy));
    assert!(Node::start(&authority, 2, &original, 6).reaches(&peer).await);
}

/// No message passes before the peer's start is on the disk.
#[tokio::test]
async fn a_start_that_cannot_be_stored_is_not_admitted() {
    for connects in [false, true] {
        let authority = Authority::new();
        let directory = Arc::<Directory>::default();
        let node = Node::start(&authority, 1, &directory, 1);
        // The node's own claim is already stored, so only the peer's start needs a write.
        directory.history.lock().claim(NodeId(2), &[]).unwrap();
        directory.is_full.store(true, Ordering::Relaxed);
        let peer = Node::start(&authority, 2, &Arc::default(), 2);
        assert!(!if connects { node.reaches(&peer).await } else { peer.reaches(&node).await });
        assert!(!peer.refusals.lock().contains(&RefusedReason::OldCopy));
    }
}
