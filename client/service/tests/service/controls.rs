//! The application's controls: error kinds, streams, pause and seek, properties, certificates and connection events.

use std::sync::Arc;
use std::time::Duration;

use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ConnectionEvent, ConsumeError, ConsumerOptions, ErrorKind, GroupEvent, GroupMember, HubError,
    MemberOptions, NodeId, Offset, PartitionId, ProducerOptions, Record, StreamExt,
};
use fleetline_native::Request;
use tokio::time::{sleep, timeout};

use crate::cluster::Target;
use crate::integration::backlog::NEVER;
use crate::integration::fake::{Fault, build};
use crate::integration::faults::{LONG, small_batches};
use crate::integration::nodes::{Authority, Nodes};
use crate::integration::produce::read_all;
use crate::node_connection::{CallError, Lane, NodeConnection};

const P0: PartitionId = PartitionId(0);
const P1: PartitionId = PartitionId(1);

/// The partition and the first offset of the next batch.
pub async fn next_batch(member: &mut GroupMember) -> (PartitionId, u64) {
    let mut events = member.events();
    loop {
        let event = timeout(NEVER, events.next()).await.expect("no batch").unwrap().unwrap();
        if let GroupEvent::Batch(batch) = event {
            return (batch.partition(), batch.first_offset().0);
        }
    }
}

#[tokio::test]
async fn a_paused_partition_resumes_after_the_last_delivered_batch() {
    let nodes = Nodes::start(1, 2);
    nodes.store.fill(P0, 20, 1);
    let mut member = GroupMember::join(&nodes.client().await, "g", MemberOptions::default()).await.unwrap();
    let handle = member.handle();
    assert_eq!(next_batch(&mut member).await, (P0, 0));
    handle.pause(P0).unwrap();
    for offset in 0..20 {
        nodes.store.fill(P1, 1, 1);
        assert_eq!(next_batch(&mut member).await, (P1, offset));
    }
    handle.resume(P0).unwrap();
    for offset in 1..20 {
        assert_eq!(next_batch(&mut member).await, (P0, offset));
    }
    member.leave().await.unwrap();
    assert_eq!(handle.pause(P0).unwrap_err().kind(), ErrorKind::NotOwner);
}

#[tokio::test]
async fn a_seek_discards_the_batches_that_were_read_ahead() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 20, 1);
    let mut member = GroupMember::join(&nodes.client().await, "g", MemberOptions::default()).await.unwrap();
    assert_eq!(next_batch(&mut member).await, (P0, 0));
    for offset in [15, 3, 3, 18] {
        member.handle().seek(P0, Offset(offset)).unwrap();
        assert_eq!(next_batch(&mut member).await, (P0, offset));
        assert_eq!(next_batch(&mut member).await, (P0, offset + 1));
    }
}

#[tokio::test]
async fn a_stream_of_records_reports_a_gap_and_continues() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 4, 1);
    nodes.store.trim(P0, 2);
    let consumer = nodes.client().await.consumer(P0, ReadFrom::Offset(Offset(0)), Default::default());
    let items =
        consumer.into_stream().map(|item| item.map(|record| record.offset.0).map_err(|error| error.kind()));
    assert_eq!(items.take(3).collect::<Vec<_>>().await, [Err(ErrorKind::OffsetOutOfRange), Ok(2), Ok(3)]);
}

#[tokio::test]
async fn a_stream_of_records_reports_a_malformed_record_and_continues() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    // The second body claims more bytes than its record has, under a correct checksum.
    let mut batch = build(&[("d", "good"), ("d", "broken"), ("d", "hidden")]).to_vec();
    let body = batch.windows(6).position(|bytes| bytes == b"broken").unwrap();
    batch[body - 1] += 1;
    let checksum = fleetline_codec::checksum(&[&batch[..4], &batch[8..]].concat());
    batch[4..8].copy_from_slice(&checksum.to_le_bytes());
    let producer = client.producer(Default::default()).unwrap();
    producer.send_batch(P0, batch.into()).await.unwrap().await.unwrap();
    nodes.store.fill(P0, 1, 1);

    let mut records = client.consumer(P0, ReadFrom::Earliest, Default::default()).into_stream();
    assert_eq!(records.next().await.unwrap().unwrap().body, "good");
    let error = records.next().await.unwrap().unwrap_err();
    assert!(matches!(error, ConsumeError::Damaged { offset: Offset(1), .. }), "{error}");
    assert!(error.to_string().ends_with("continues at 3"), "{error}");
    assert_eq!(records.next().await.unwrap().unwrap().offset, Offset(3));
}

#[tokio::test]
async fn properties_are_read_by_name() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let properties: [(&[u8], &[u8]); 2] = [(b"unit", b"K"), (b"raw", b"\xff")];
    let record = Record::new("d", "1").with_properties(&properties);
    client.producer(Default::default()).unwrap().send_wait(record).await.unwrap();
    let mut record = read_all(&client, 0, 1).await.remove(0);
    assert_eq!(["unit", "raw", "other"].map(|name| record.property(name)), [Some("K"), None, None]);
    assert_eq!((record.device_id(), record.message_id(), record.source()), (Some("d"), None, "Telemetry"));
    record.system = vec![(1, "m-1".into()), (6, "text/csv".into()), (23, "twinChangeEvents".into())];
    assert_eq!((record.message_id(), record.content_type()), (Some("m-1"), Some("text/csv")));
    assert_eq!((record.source(), record.system_property("message-id")), ("twinChangeEvents", Some("m-1")));
}

/// The kind of a failed send is derived from its text, so this test makes the producer write each text.
#[tokio::test]
async fn failed_sends_have_kinds() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let producer = small_batches(&client, LONG);
    let large = vec![0u8; 2 << 20];
    let many = vec![(&b"a"[..], &b"b"[..]); fleetline_batch::limits::PROPERTIES_MAX + 1];
    for record in [Record::new("d", &large), Record::new("d", "x").with_properties(&many)] {
        assert_eq!(producer.send(record).await.unwrap_err().kind(), ErrorKind::TooLarge);
    }
    assert_eq!(producer.send_batch(P1, build(&[("d", "x")])).await.unwrap_err().kind(), ErrorKind::NotFound);
    for refusal in
        [HubError::Forbidden("x".into()), HubError::Invalid("x".into()), HubError::Internal("x".into())]
    {
        let expected = ErrorKind::from(&refusal);
        nodes.store.script([Fault::Refuse(refusal)]);
        assert_eq!(producer.send_wait(Record::new("d", "x")).await.unwrap_err().kind(), expected);
    }
    let hurried = small_batches(&client, Duration::ZERO);
    assert_eq!(hurried.send_wait(Record::new("d", "x")).await.unwrap_err().kind(), ErrorKind::Unavailable);
}

/// Kills and restarts the only node, which takes a thread that may block.
async fn restart(mut nodes: Nodes) -> Nodes {
    let restarting = tokio::task::spawn_blocking(move || {
        nodes.kill(1);
        nodes.restart(1);
        nodes
    });
    restarting.await.unwrap()
}

async fn until(
    events: &mut futures::stream::BoxStream<'static, ConnectionEvent>,
    wanted: fn(&ConnectionEvent) -> bool,
) {
    while !wanted(&timeout(NEVER, events.next()).await.expect("no event").unwrap()) {}
}

#[tokio::test]
async fn a_reconnect_is_reported_and_uses_the_new_certificate() {
    let nodes = Nodes::start(1, 1);
    let mut options = nodes.options(Some(&nodes.authority.client));
    options.request_timeout = NEVER;
    let client = Client::connect(options).await.unwrap();
    client.admin().metadata().await.unwrap();
    let mut events = client.connection_events();
    let (authority, valid) = (nodes.authority.pem.clone(), nodes.authority.client.clone());
    assert!(client.set_certificates(authority.clone(), ("no certificate".into(), "no key".into())).is_err());
    client.set_certificates(authority.clone(), Authority::new().client).unwrap();

    let _nodes = restart(nodes).await;
    until(&mut events, |event| matches!(event, ConnectionEvent::Disconnected { node: NodeId(1), .. })).await;
    let admin = client.admin();
    let renew = async {
        until(&mut events, |event| matches!(event, ConnectionEvent::ConnectFailed { .. })).await;
        client.set_certificates(authority, valid).unwrap();
        until(&mut events, |event| *event == ConnectionEvent::Connected { node: NodeId(1) }).await;
    };
    let (metadata, ()) = tokio::join!(admin.metadata(), renew);
    metadata.unwrap();
}

/// The connections of all lanes to all nodes.
async fn connections(client: &Client) -> Option<Vec<Arc<NodeConnection>>> {
    let mut all = Vec::new();
    for (_, link) in client.cluster.candidates(Target::Any) {
        let requests = link.connection().await.ok()?;
        for lane in [Lane::LargeReads, Lane::SmallReads] {
            all.push(requests.for_reads(lane).await.ok()?);
        }
        all.push(requests);
    }
    Some(all)
}

/// Whether all `connections` are open, and `forbidden` of them have no access.
async fn are_open(connections: &[Arc<NodeConnection>], forbidden: usize) -> bool {
    let mut found = 0;
    for connection in connections {
        match connection.call(Request::Metadata, NEVER).await {
            Ok(_) => {}
            Err(CallError::Hub(HubError::Forbidden(_))) => found += 1,
            Err(_) => return false,
        }
    }
    found == forbidden
}

/// Waits until exactly `count` of the client's connections have no access. Returns all connections.
async fn until_forbidden(client: &Client, count: usize) -> Vec<Arc<NodeConnection>> {
    let reached = async {
        loop {
            if let Some(all) = connections(client).await
                && are_open(&all, count).await
            {
                return all;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(NEVER, reached).await.expect("the access of the connections doesn't change")
}

#[tokio::test]
async fn a_renewed_certificate_replaces_a_revoked_one_on_all_connections() {
    let nodes = Nodes::start(2, 1);
    let client = nodes.client().await;
    until_forbidden(&client, 0).await;
    nodes.revoke_client();
    let refused = until_forbidden(&client, 6).await;
    client.cluster.close_refused().await;
    assert!(are_open(&refused, 6).await, "closed although there is no other certificate");

    client.set_certificates(nodes.authority.pem.clone(), nodes.authority.admin.clone()).unwrap();
    until_forbidden(&client, 0).await;
    client.admin().metadata().await.unwrap();
}

#[tokio::test]
async fn a_renewal_keeps_accepted_connections_even_after_a_refused_call() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let accepted = until_forbidden(&client, 0).await;
    for connection in &accepted {
        let refused = connection.call(Request::LocalPartitions, NEVER).await;
        assert!(matches!(refused, Err(CallError::Hub(HubError::Forbidden(_)))));
    }
    client.set_certificates(nodes.authority.pem.clone(), nodes.authority.stranger()).unwrap();
    client.cluster.close_refused().await;
    assert!(are_open(&accepted, 0).await);
}

#[tokio::test]
async fn timeouts_can_be_endless() {
    let nodes = Nodes::start(1, 1);
    let mut options = nodes.options(Some(&nodes.authority.client));
    (options.connect_timeout, options.request_timeout) = (Duration::MAX, Duration::MAX);
    let client = Client::connect(options).await.unwrap();
    let options = ProducerOptions { delivery_timeout: Duration::MAX, ..ProducerOptions::default() };
    client.producer(options).unwrap().send_wait(Record::new("d", "x")).await.unwrap();
    let options = ConsumerOptions { unreachable_timeout: Duration::MAX, ..ConsumerOptions::default() };
    assert_eq!(client.consumer(P0, ReadFrom::Earliest, options).next().await.unwrap()[0].body, "x");
}
