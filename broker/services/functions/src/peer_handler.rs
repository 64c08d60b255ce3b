//! Answers the calls of other nodes (`rpc`), and collects the answers of all nodes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_hub::cluster::ServiceCallHandler;
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_types::NodeId;

use crate::rpc::{AppNumbers, CONTROL, DURABLE_CALL, FORWARD_HTTP, PeerAnswer, PeerCall};
use crate::service::Functions;

#[async_trait]
impl ServiceCallHandler for Functions {
    async fn on_call(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        self.router.on_call(from, body).await
    }
}

impl Functions {
    pub(crate) fn router(this: Weak<Functions>) -> Router<Functions> {
        Router::new(ServiceId::FUNCTIONS, this)
            .on(CONTROL, async |functions, _, call| Ok(functions.answer_peer(call)))
            .on(FORWARD_HTTP, async |functions, _, request| functions.on_forwarded(request).await)
            .on(DURABLE_CALL, async |functions, _, call| Ok(functions.on_durable_call(call).await))
    }

    fn answer_peer(&self, call: PeerCall) -> PeerAnswer {
        match call {
            PeerCall::ScalingOrder(order) => {
                // Limit how long an order holds, whatever the caller asks for.
                let hold = Duration::from_millis(order.hold_ms).min(self.core.options.scale_interval * 10);
                self.orders.take(&order.function, order.wanted, hold);
                PeerAnswer::Done
            }
            PeerCall::Numbers(app) => PeerAnswer::Numbers(self.numbers(&app)),
            PeerCall::Logs(query) => {
                let after = query.seen.get(&self.core.cluster.node().0).copied().unwrap_or(0);
                let most = query.most.min(self.core.options.log_lines);
                let lines = self.core.logs(&query.app).behind(after, query.function.as_deref(), most);
                PeerAnswer::Logs(lines)
            }
        }
    }

    /// This node's statistics of an app.
    pub(crate) fn numbers(&self, app: &str) -> AppNumbers {
        let Some(app) = self.app(app) else { return AppNumbers::default() };
        let (worker, cold_starts, running) = app.worker_state();
        let of = |spec: &Arc<crate::config::spec::FunctionSpec>| {
            (spec.name.clone(), self.core.stats(&app.name, &spec.name).snapshot())
        };
        let functions = app.functions.iter().map(of).collect();
        AppNumbers { worker, running, cold_starts, revision: app.revision.clone(), functions }
    }

    /// Calls all connected nodes. A node that doesn't answer has `None`.
    pub(crate) async fn ask_all(&self, call: &PeerCall) -> Vec<(NodeId, Option<PeerAnswer>)> {
        let answers =
            CONTROL.call_all(self.core.cluster.as_ref(), call, self.core.options.peer_timeout).await;
        answers.into_iter().map(|(node, answer)| (node, answer.ok())).collect()
    }
}
