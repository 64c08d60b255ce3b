//! Typed calls from a service to the same service on other nodes.
//!
//! A [`Method`] is a constant that the caller and the [`Router`] share. On the wire, a request is the method's number
//! in one byte, followed by the encoded value. A service may also have one method without a number.
//!
//! Invariants: a number is never reused. A node rejects a number that it doesn't know before it does anything, so
//! during a rolling upgrade the caller gets [`HubError::Unavailable`] from older nodes. Requests and responses have at
//! most 4 MiB.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
pub use fleetline_hub::cluster::ServiceId;
use fleetline_hub::cluster::{Cluster, ServiceCallHandler};
use fleetline_hub::stream::HubError;
use fleetline_types::{NodeId, PartitionId, Term};
use futures::future::{BoxFuture, join_all};

use crate::codec::Codec;
use crate::leader::{leader_of, wait_for};

/// How long a replaced leader may take to answer a pending call. After a planned transfer, it still answers.
const FORMER_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// A call with requests of type `Q` and responses of type `R`.
pub struct Method<Q, R> {
    service: ServiceId,
    number: Option<u8>,
    request: Codec<Q>,
    response: Codec<R>,
}

impl<Q, R> Clone for Method<Q, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, R> Copy for Method<Q, R> {}

/// Each called node's response or error.
pub type Responses<R> = Vec<(NodeId, Result<R, HubError>)>;

impl<Q, R> Method<Q, R> {
    /// A method with a number that is unique within its service.
    pub const fn new(service: ServiceId, number: u8, request: Codec<Q>, response: Codec<R>) -> Self {
        Method { service, number: Some(number), request, response }
    }

    /// The method that gets all requests that don't start with the number of another method. It exists for
    /// wire formats whose requests identify themselves.
    pub const fn unnumbered(service: ServiceId, request: Codec<Q>, response: Codec<R>) -> Self {
        Method { service, number: None, request, response }
    }

    /// Calls a node, which may be this node.
    ///
    /// # Errors
    /// [`HubError::Unavailable`] if the node wasn't reached or rejected the call; [`HubError::Unknown`] if it may have
    /// executed the call.
    pub async fn call(
        &self,
        cluster: &dyn Cluster,
        node: NodeId,
        request: &Q,
        timeout: Duration,
    ) -> Result<R, HubError> {
        self.send(cluster, node, self.encode(request), timeout).await
    }

    /// Calls the node that leads a partition, as far as this node knows. The handler must check that it still does.
    ///
    /// # Errors
    /// As [`Method::call`]; [`HubError::Unavailable`] if no leader is known. [`HubError::Unknown`] soon after another
    /// node has become the leader, because a frozen leader would never answer.
    pub async fn call_leader(
        &self,
        cluster: &dyn Cluster,
        partition: PartitionId,
        request: &Q,
        timeout: Duration,
    ) -> Result<R, HubError> {
        let leader = leader_of(&*cluster.devices(), partition);
        let (node, term) = leader.ok_or_else(|| HubError::Unavailable(format!("partition {partition}")))?;
        let replaced = async {
            let is_successor = |now: &(NodeId, Term)| now.0 != node && now.1 > term;
            wait_for(cluster, || leader_of(&*cluster.devices(), partition).filter(is_successor)).await;
            tokio::time::sleep(FORMER_LEADER_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            response = self.call(cluster, node, request, timeout) => response,
            () = replaced => {
                Err(HubError::Unknown(format!("node {} was replaced as the leader before it responded", node.0)))
            }
        }
    }

    /// Calls this node and all nodes that it is connected to, concurrently. A disconnected node is left out, so don't
    /// use this to deliver a change that every node must learn.
    pub async fn call_all(&self, cluster: &dyn Cluster, request: &Q, timeout: Duration) -> Responses<R> {
        self.call_each(cluster, cluster.alive(), request, timeout).await
    }

    /// Like [`Method::call_all`], without this node.
    pub async fn call_others(&self, cluster: &dyn Cluster, request: &Q, timeout: Duration) -> Responses<R> {
        let mut nodes = cluster.alive();
        nodes.retain(|node| *node != cluster.node());
        self.call_each(cluster, nodes, request, timeout).await
    }

    /// Calls the given nodes concurrently. The responses have the same order.
    pub async fn call_each(
        &self,
        cluster: &dyn Cluster,
        nodes: Vec<NodeId>,
        request: &Q,
        timeout: Duration,
    ) -> Responses<R> {
        let body = self.encode(request);
        let calls = nodes.iter().map(|node| self.send(cluster, *node, body.clone(), timeout));
        let responses = join_all(calls).await;
        nodes.into_iter().zip(responses).collect()
    }

    /// A request as it is sent.
    pub fn encode(&self, request: &Q) -> Bytes {
        match self.number {
            Some(number) => self.request.encode_after(number, request),
            None => self.request.encode(request),
        }
    }

    async fn send(
        &self,
        cluster: &dyn Cluster,
        node: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<R, HubError> {
        let response = cluster.call_service(node, self.service, body, timeout).await?;
        self.response.decode(response).map_err(|error| {
            HubError::Unknown(format!("the response of node {node} can't be decoded: {error}"))
        })
    }
}

type Route<S> = Box<dyn Fn(Arc<S>, NodeId, Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// The handlers of a service's methods. They share a state of type `S`, usually the service itself.
pub struct Router<S> {
    service: ServiceId,
    /// Weak, because the cluster holds the router and the service holds the cluster.
    state: Weak<S>,
    routes: BTreeMap<Option<u8>, Route<S>>,
}

impl<S: Send + Sync + 'static> Router<S> {
    /// A router without methods. It rejects all calls once `state` has been dropped.
    pub fn new(service: ServiceId, state: Weak<S>) -> Self {
        Router { service, state, routes: BTreeMap::new() }
    }

    /// Adds a method. The handler gets the state, the calling node and the request. It may return an error only if it
    /// has changed nothing.
    ///
    /// # Panics
    /// If the method belongs to another service, or its number is taken.
    pub fn on<Q, R, F>(
        mut self,
        method: Method<Q, R>,
        handler: impl Fn(Arc<S>, NodeId, Q) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: 'static,
        R: 'static,
        F: Future<Output = Result<R, String>> + Send + 'static,
    {
        assert_eq!(method.service, self.service, "the method belongs to another service");
        let route: Route<S> = Box::new(move |state, from, body| {
            let handled = method.request.decode(body).map(|request| handler(state, from, request));
            Box::pin(async move {
                let handled = handled.map_err(|error| format!("the request can't be decoded: {error}"))?;
                handled.await.map(|response| method.response.encode(&response))
            })
        });
        let previous = self.routes.insert(method.number, route);
        assert!(previous.is_none(), "two methods have the number {:?}", method.number);
        self
    }

    /// Answers calls from now on. Call this once, before the node listens.
    pub fn serve(self, cluster: &dyn Cluster) {
        cluster.serve_service(self.service, Arc::new(self));
    }
}

#[async_trait]
impl<S: Send + Sync + 'static> ServiceCallHandler for Router<S> {
    async fn on_call(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        let state = self.state.upgrade().ok_or("the node is stopping")?;
        let number = body.first().copied();
        if let Some(route) = number.and_then(|number| self.routes.get(&Some(number))) {
            return route(state, from, body.slice(1..)).await;
        }
        match (self.routes.get(&None), number) {
            (Some(route), _) => route(state, from, body).await,
            (None, Some(number)) => Err(format!("method {number} is unknown to this release")),
            (None, None) => Err("the request has no method number".to_owned()),
        }
    }
}
