//! Answers the calls of other nodes.

use std::sync::Arc;

use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_types::NodeId;

use crate::app_servers::AppServers;
use crate::clients::Clients;
use crate::group_listing::Listing;
use crate::groups::Groups;
use crate::invoke::Invoker;
use crate::lookup::Lookup;
use crate::peer_messages::{Answer, Ask, CALL, Call};
use crate::publish::Publisher;

/// The parts that do the service's work, for callers on this node (`service.rs`) and on other nodes.
pub(crate) struct PeerHandler {
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) listing: Arc<Listing>,
    pub(crate) app_servers: Arc<AppServers>,
    pub(crate) invoker: Invoker,
    pub(crate) clients: Arc<Clients>,
}

impl PeerHandler {
    pub(crate) fn router(self: &Arc<Self>) -> Router<PeerHandler> {
        Router::new(ServiceId::REALTIME, Arc::downgrade(self)).on(CALL, async |handler, from, call: Call| {
            let ask = call.ask.ok_or("the request is unknown to this release")?;
            Ok(handler.on_ask(from, ask).await)
        })
    }

    async fn on_ask(&self, from: NodeId, ask: Ask) -> Answer {
        match ask {
            Ask::Publish(batch) => self.publisher.on_publish(batch).await,
            Ask::Deliver(batch) => self.publisher.on_deliver(batch).await,
            Ask::Interest(update) => self.lookup.on_interest(from, &update),
            Ask::Forget(ask) => self.lookup.on_forget(from, &ask),
            Ask::Targets(ask) => self.lookup.on_targets(&ask),
            Ask::Change(change) => self.groups.on_change(change).await,
            Ask::Look(look) => self.lookup.on_look(&look),
            Ask::Adopt(adopt) => self.lookup.on_adopt(from, &adopt),
            Ask::Client(request) => self.clients.on_request(request).await,
            Ask::Invoke(ask) => self.invoker.on_invoke(ask).await,
            Ask::List(ask) => self.listing.on_list(&ask),
            Ask::Relay(batch) => {
                Answer { relayed: Some(self.app_servers.on_batch(from, batch).await), ..Answer::done() }
            }
        }
    }
}
