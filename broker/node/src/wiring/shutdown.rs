//! The graceful shutdown of a node.

use std::time::Duration;

use crate::maintenance::log_checkpoints;
use crate::node::Node;
use crate::placement::leader_transfer::hand_over_all;

/// How long pending requests may take at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long flushing the state may take at shutdown. A stuck disk must not keep the process alive.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for the log's last checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Whether another node is up.
    fn has_others(&self) -> bool {
        let transport = self.driver.transport();
        transport.peers().into_iter().any(|peer| transport.is_up(peer))
    }

    /// Stops gracefully, so that a planned restart affects clients less than a crash:
    ///
    /// 1. If a load balancer checks `/readyz` and other nodes are up, `/readyz` fails while the node still works as usual.
    /// 2. Open calls finish. The node serves clients meanwhile, because a call may need its ports or its devices.
    /// 3. `/readyz` fails, all ports are closed, and clients that are logging in are told to retry.
    /// 4. Leadership is transferred, so that other nodes answer the pending requests.
    /// 5. Connections are closed one by one, each with its protocol's close message.
    /// 6. The state is flushed, and the log gets a checkpoint.
    pub async fn shutdown(mut self) {
        if self.has_others() {
            self.readiness.leave_load_balancers().await;
        }
        self.driver.leave();
        if !self.open_calls.stop().await {
            tracing::info!("some calls did not finish in time, and may be repeated");
        }
        self.frontends.close_ports().await;
        let conditions = self.readiness.conditions.current();
        hand_over_all(&self.driver, &conditions).await;
        // Without other nodes, reconnecting clients can't overload anything.
        let spread = if self.has_others() { self.stop_spread } else { Duration::ZERO };
        let Node {
            driver,
            segments,
            spare_keeper,
            record_ages,
            mut tasks,
            frontends,
            services,
            _kinds,
            front,
            ops,
            ..
        } = self;
        tokio::join!(frontends.shutdown(spread), services.drain(), front.shutdown(DRAIN_TIMEOUT));
        services.stop();
        tasks.shutdown().await;
        // An election may have made this node a leader again.
        hand_over_all(&driver, &conditions).await;
        ops.shutdown(Duration::from_secs(1)).await;
        let flushed = tokio::time::timeout(FLUSH_TIMEOUT, driver.flush_state()).await;
        let why = match flushed {
            Ok(flushed) => flushed.err().map(|error| error.to_string()),
            Err(_) => Some(format!("it took longer than {} s", FLUSH_TIMEOUT.as_secs())),
        };
        if let Some(error) = why {
            tracing::warn!(error, "state was not flushed; the log is replayed at the next start");
        }
        driver.shutdown().await;
        drop(tokio::time::timeout(CHECKPOINT_TIMEOUT, record_ages.save()).await);
        drop(tokio::time::timeout(CHECKPOINT_TIMEOUT, log_checkpoints::write_last(&segments)).await);
        drop(tokio::time::timeout(FLUSH_TIMEOUT, spare_keeper.finish()).await);
        tracing::info!("node has stopped");
    }
}
