//! The retry loop that gets a request to the right node.
//!
//! Requests are retried on other nodes until `request_timeout`. A request that may have been applied is retried only if it is
//! idempotent ([`Repeat`]). `leader_watcher` ends an attempt on a node that has become useless.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_native::{HubError, Reply, Request};

use crate::backoff::Backoff;
use crate::cluster::{Cluster, Target};
use crate::error::ClientError;
use crate::frames::StreamEnd;
use crate::leader_watcher::{Need, Wait};
use crate::node_connection::{CallError, NewStream, NodeConnection, answer_within};
use crate::retry_cause::Obstacle;

/// Whether a request may be sent again when it is not known whether it was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Doing it twice is the same as doing it once.
    Safe,
    /// The request is not retried, and the caller learns that its outcome is unknown.
    Never,
}

impl Cluster {
    /// Gets `request` to `target` and its reply back, over leader changes and lost nodes, within
    /// `request_timeout`.
    ///
    /// When dropped before it is done, the outcome is unknown.
    pub(crate) async fn call(
        &self,
        target: Target,
        repeat: Repeat,
        request: Request,
    ) -> Result<Reply, ClientError> {
        let what = request.name();
        let mut route = Route::new(self, target);
        let deadline = Instant::now() + self.options.request_timeout;
        // Set once the request may have been taken by a node that did not answer.
        let mut maybe = None;
        let mut obstacle = Obstacle::default();
        loop {
            let left = || deadline.saturating_duration_since(Instant::now());
            let open = |connection: Arc<NodeConnection>| {
                let route = &route;
                async move { Ok((connection.node(), answer_within(left(), route.open(self, &connection)).await?)) }
            };
            let result = match route.connect(self, open).await {
                Ok((node, stream)) => {
                    let need = if target == Target::Any { Need::Replica } else { Need::Leader };
                    let mut wait = Wait::new(target, node, need);
                    tokio::select! {
                        biased;
                        result = answer_within(left(), stream.call(request.clone())) => result,
                        // The only answer to a request that is never repeated may still come from this node.
                        end = wait.useless(self), if repeat == Repeat::Safe => Err(CallError::Lost(end)),
                    }
                }
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            match &error {
                CallError::Hub(hub) if !hub.is_retryable() => return Err(hub.clone().into()),
                CallError::Hub(hub) if !hub.is_definite() => maybe = Some(hub.to_string()),
                CallError::Lost(end) => maybe = Some(end.to_string()),
                _ => {}
            }
            if let (Some(reason), Repeat::Never) = (&maybe, repeat) {
                return Err(ClientError::Unknown { what, reason: reason.clone() });
            }
            obstacle.note(&error);
            let pause = route.on_error(self, &error).await;
            if obstacle.is_permanent() || Instant::now() + pause >= deadline {
                let cause = obstacle.to_string();
                return Err(match maybe {
                    Some(reason) if reason == cause => ClientError::Unknown { what, reason },
                    Some(lost) => {
                        ClientError::Unknown { what, reason: format!("{lost}; last error: {cause}") }
                    }
                    None => ClientError::Unreachable { what, reason: cause },
                });
            }
            tokio::time::sleep(pause).await;
        }
    }
}

/// The state of one retry loop: the node to try next, and the delay before it.
#[derive(Clone)]
pub(crate) struct Route {
    target: Target,
    backoff: Backoff,
    /// How many of the candidates have been found useless since the last news.
    skip: usize,
    /// Hints followed without a pause since something worked: two nodes that name each other must
    /// not be asked in a tight loop.
    hops: u32,
}

impl Route {
    pub(crate) fn new(cluster: &Cluster, target: Target) -> Route {
        Route { target, backoff: cluster.backoff(), skip: 0, hops: 0 }
    }

    /// Connects to the node that is to be asked next, and runs `open` on the connection. It must send nothing that has an
    /// effect, because it starts again on another node if this node is cut off.
    pub(crate) async fn connect<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        cluster: &Cluster,
        open: impl Fn(Arc<NodeConnection>) -> F,
    ) -> Result<T, CallError> {
        let mut skip = self.skip;
        loop {
            let mut candidates = cluster.candidates(self.target);
            let (node, link) = candidates.swap_remove(skip % candidates.len());
            let mut wait = Wait::new(self.target, node, Need::Replica);
            tokio::select! {
                biased;
                opened = async { open(link.connection().await?).await } => return opened,
                _ = wait.useless(cluster) => skip = self.after_replacement(skip),
            }
        }
    }

    /// The candidate that follows a replaced node. The watcher has cached the new leader.
    fn after_replacement(&self, skip: usize) -> usize {
        if self.target == Target::Any { skip + 1 } else { 0 }
    }

    /// Opens a QUIC stream for a request to the target. Fails with `NotFound` if the target's named stream is lost.
    pub(crate) async fn open(
        &self,
        cluster: &Cluster,
        connection: &NodeConnection,
    ) -> Result<NewStream, CallError> {
        if let Target::Leader(partition) = self.target
            && let Some(number) = partition.stream_number()
        {
            return cluster.streams.open(connection, number).await;
        }
        Ok(connection.open().await?)
    }

    /// The node that was asked last is of no use now: ask the next one.
    pub(crate) fn skip(&mut self) {
        self.skip += 1;
    }

    /// Something worked.
    pub(crate) fn on_success(&mut self) {
        self.backoff.reset();
        self.skip = 0;
        self.hops = 0;
    }

    /// Learns from an error, and says how long to wait before the next attempt.
    pub(crate) async fn on_error(&mut self, cluster: &Cluster, error: &CallError) -> Duration {
        match error {
            CallError::Hub(hub) => self.on_hub_error(cluster, hub).await,
            CallError::Lost(StreamEnd::Replaced(_)) => {
                self.skip = self.after_replacement(self.skip);
                Duration::ZERO
            }
            CallError::Lost(StreamEnd::Silent { led_elsewhere: true, .. }) => {
                self.skip = 0;
                self.backoff.next()
            }
            CallError::Unreachable(_) | CallError::Lost(_) => {
                self.skip += 1;
                cluster.refresh().await;
                self.backoff.next()
            }
        }
    }

    async fn on_hub_error(&mut self, cluster: &Cluster, error: &HubError) -> Duration {
        match error {
            HubError::NotLeader { leader: Some(leader), .. } => {
                cluster.learn(self.target, Some(*leader));
                self.skip = 0;
                self.hops += 1;
                let known = cluster.metadata().nodes.iter().any(|node| node.node == *leader);
                if !known {
                    cluster.refresh().await;
                }
                if self.hops <= 2 { Duration::ZERO } else { self.backoff.next() }
            }
            HubError::Busy { retry_after_ms, .. } => {
                self.backoff.next().max(Duration::from_millis(*retry_after_ms))
            }
            HubError::NotLeader { leader: None, .. } | HubError::NotFound(_) => {
                self.skip += 1;
                cluster.learn(self.target, None);
                cluster.refresh().await;
                self.backoff.next()
            }
            error => {
                // A node that is cut off has no quorum, and its metadata never names the new leader.
                self.skip += usize::from(matches!(error, HubError::Unavailable(_)));
                cluster.refresh().await;
                self.backoff.next()
            }
        }
    }
}
