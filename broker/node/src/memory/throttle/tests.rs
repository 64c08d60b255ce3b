//! Tests of the rate of reads, and of the admission of appends.

use std::future::{pending, ready};
use std::net::SocketAddr;
use std::pin::pin;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_config::{ByteSize, FrontListen, NodeConfig};
use fleetline_hub::stream::StoredBatch;
use fleetline_telemetry::Metrics;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use futures::future::join_all;

use super::*;
use crate::Node;

fn throttle() -> ReadThrottle {
    ReadThrottle::new(Sizes::of(&NodeConfig { memory_limit: ByteSize(192 << 20), ..NodeConfig::default() }))
}

/// The simulated time that 1,000 concurrent reads of this size take.
async fn time_of_reads(throttle: &ReadThrottle, bytes: usize) -> Duration {
    let batch = Bytes::from(vec![0; bytes]);
    let began = Instant::now();
    join_all((0..1000).map(|_| async {
        let batches =
            vec![StoredBatch { base_offset: Offset(0), enqueued: TimestampMs(0), batch: batch.clone() }];
        let reply = ReadReply { batches, next: Offset(1), high_watermark: Offset(1), start: Offset(0) };
        throttle.pace(pin!(ready(Ok(reply)))).await.unwrap();
    }))
    .await;
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn reads_are_limited_by_their_bytes_and_not_by_their_number() {
    let small = time_of_reads(&throttle(), 1 << 10).await.as_millis();
    let large = time_of_reads(&throttle(), 128 << 10).await.as_millis();
    assert!(small < 100 && (4900..6000).contains(&large), "{small} ms, {large} ms");
}

#[tokio::test(start_paused = true)]
async fn stuck_reads_do_not_block_other_reads() {
    let throttle = throttle();
    let stuck = join_all((0..READ_TURNS).map(|_| async { throttle.pace(pin!(pending())).await }));
    tokio::select! {
        biased;
        _ = stuck => unreachable!(),
        others = timeout(2 * READ_TURN, time_of_reads(&throttle, 1)) => assert!(others.is_ok()),
    }
}

fn batch(fence: u32) -> Bytes {
    let mut builder = BatchBuilder::new(64 << 10);
    builder.set_fence(fence);
    builder.push(&RecordRef { device: b"key", body: b"body", ..RecordRef::default() }).unwrap();
    builder.finish(Producer::default(), Compression::None).unwrap()
}

/// Kafka, AMQP and HTTP all append through the gateway's hub.
#[tokio::test]
async fn front_ends_get_busy_beyond_the_window_under_pressure() {
    drop(fleetline_crypto::provider().install_default());
    let root = tempfile::tempdir().unwrap();
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let config = NodeConfig {
        data: root.path().join("data"),
        partitions: 1,
        functions: false,
        listen: any_port,
        peer_listen: any_port,
        ops_listen: any_port,
        mqtt_listen: FrontListen::Off,
        https_listen: FrontListen::Off,
        amqp_listen: FrontListen::Off,
        kafka_listen: FrontListen::Off,
        ..NodeConfig::default()
    };
    let node = Box::pin(Node::start(config, Metrics::install().unwrap())).await.unwrap();
    node.ready().await;
    let hub = node.http.gateway.hub.clone();
    let pool = hub.memory_pool();
    pool.set_limit(Purpose::OwnAppends, 2 * batch(0).len());
    for (is_under_pressure, fence, expected) in
        [(true, 0, (2, 3)), (true, 0, (2, 3)), (true, 1, (5, 0)), (false, 0, (5, 0))]
    {
        pool.set_pressure(is_under_pressure);
        let answers = join_all((0..5).map(|_| hub.append(PartitionId(0), batch(fence)))).await;
        let busy = answers.iter().filter(|answer| matches!(answer, Err(HubError::Busy { .. }))).count();
        assert_eq!((answers.iter().flatten().count(), busy), expected, "{answers:?}");
    }
    Box::pin(node.shutdown()).await;
}
