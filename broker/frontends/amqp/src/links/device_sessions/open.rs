//! Attaches the links of devices. A device's first link opens its session, and its links wait until that is open.

use std::time::Duration;

use fleetline_access::login::Presented;
use fleetline_access::revocation;
use fleetline_amqp::performative::{Attach, Role};
use fleetline_amqp::{Error, LinkId, condition};
use fleetline_devices::{ConnectionPlace, DeviceKey, DisconnectReason, OpenSession, SessionOpened};
use fleetline_hub::devices::record_origin::Stamps;
use fleetline_hub::session;
use tokio::sync::watch;

use super::DeviceSessions;
use crate::address::DeviceNode;
use crate::errors;
use crate::links::device::{Device, DeviceLink};
use crate::links::shared::Shared;
use crate::links::{Done, Node, Nodes};
use crate::tokens::Auth;
use crate::wakers::WakeTarget;

/// How long a login continues after its connection has ended. A login that completes in this time is closed in the usual way.
const ABANDON_AFTER: Duration = Duration::from_millis(500);

impl DeviceSessions {
    /// Authorizes a link. It is accepted once the session of its device is open.
    pub(crate) fn attach(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        link: LinkId,
        attach: &Attach<'_>,
        key: DeviceKey,
        node: DeviceNode,
    ) -> Result<(), Error> {
        let to_device = attach.role == Role::Receiver;
        match (node, to_device) {
            // A module's inputs are accepted, because SDKs drop their connection if that link is refused.
            (DeviceNode::Events, true) if key.is_module() => {}
            (DeviceNode::Events, true) | (DeviceNode::Commands, false) => {
                return Err(errors::wrong_direction());
            }
            _ => {}
        }
        let has_lease = shared.has_lease();
        // Every link is authorized with the current tokens and settings, even an additional link of a known device.
        let (presented, auth) = self.login(shared, &key).map_err(|error| {
            let gateway = &shared.context.gateway;
            let reason = format!("AMQP: {error}");
            gateway.connections.refusals().note_from(
                &key.device,
                Some(shared.peer.address.ip()),
                &reason,
                gateway.hub.now_ms(),
            );
            errors::of_login(&error)
        })?;
        if !has_lease && presented.basis != revocation::Credential::Own {
            return Err(errors::unconfirmed());
        }
        let waiting = DeviceLink { id: link, node, to_device };
        let known = self.by_key.get(&key).copied().and_then(|id| self.by_id.get_mut(&id));
        if let Some(device) = known {
            let id = device.id;
            nodes.insert(link, Node::Device(id));
            if device.is_open {
                self.add_link(shared, nodes, id, waiting)
            } else {
                device.waiting.push(waiting)
            }
            self.rely_on(shared, id, auth);
            return Ok(());
        }
        if self.by_id.len() >= shared.context.limits.devices_max {
            return Err(Error::new(
                condition::RESOURCE_LIMIT_EXCEEDED,
                "too many devices on this connection",
            ));
        }
        let model = attach.properties.and_then(|properties| properties.get("com.microsoft:model-id"));
        let model = model.and_then(|model| model.as_text()).unwrap_or_default().to_owned();
        let id = self.open(shared, key, presented, auth, model);
        nodes.insert(link, Node::Device(id));
        if let Some(device) = self.by_id.get_mut(&id) {
            device.waiting.push(waiting);
        }
        Ok(())
    }

    /// Registers a device, and starts to open its session. Returns the device's number.
    fn open(
        &mut self,
        shared: &mut Shared,
        key: DeviceKey,
        presented: Presented,
        auth: Auth,
        model: String,
    ) -> u64 {
        let gateway = &shared.context.gateway;
        self.opening += 1;
        self.last_id += 1;
        let id = self.last_id;
        let registered = gateway.connections.register_session(key.clone());
        let link = registered.link.clone();
        registered.link.rest_on(revocation::Grant::new(&shared.peer, presented.basis));
        let partition = gateway.partition_of(&key.device);
        let address = shared.peer.address.ip();
        let open = OpenSession {
            key: key.clone(),
            place: ConnectionPlace { connection: registered.link.id, ..gateway.hub.place() },
            clean: true,
            fresh: true,
            model_id: model.clone(),
            address: address.to_canonical().to_string(),
            ..OpenSession::default()
        };
        let stamps = Stamps {
            generation: String::new(),
            method: presented.proof.method(),
            module: key.module.clone(),
            model,
        };
        let flag = shared.wake_queue.flag(WakeTarget::Device(id));
        self.by_id.insert(id, Box::new(Device::new(id, partition, auth, registered, flag, stamps)));
        self.by_key.insert(key, id);
        let hub = gateway.hub.clone();
        let connections = gateway.connections.clone();
        let abandoned = abandoned(self.connection_ended.subscribe());
        shared.requests.must_finish.push(Box::pin(async move {
            let place = open.place.clone();
            let opening = async {
                link.may_ask().await;
                session::open(hub.as_ref(), partition, open, presented.proof).await
            };
            let result = tokio::select! {
                biased;
                result = opening => result,
                () = abandoned => {
                    session::withdraw(hub.as_ref(), partition, &link.key, &place).await;
                    Err(session::OpenError::Unavailable)
                }
            };
            match &result {
                Ok(_) => link.has_asked(),
                Err(session::OpenError::Refused(_, reason)) => {
                    let reason = format!("AMQP: {reason}");
                    connections.refusals().note_from(&link.key.device, Some(address), &reason, hub.now_ms());
                }
                Err(session::OpenError::Unavailable) => {}
            }
            Done::SessionOpened { device: id, result: result.map_err(errors::of_opening) }
        }));
        id
    }

    /// The leader has opened a session, or refused it.
    pub(crate) fn on_opened(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        id: u64,
        result: Result<(SessionOpened, String), Error>,
    ) {
        self.opening -= 1;
        let Some(device) = self.by_id.get_mut(&id) else { return };
        let waiting = std::mem::take(&mut device.waiting);
        match result {
            Ok((opened, generation)) => {
                device.opened(&opened, generation);
                shared.on_authenticated();
                for link in waiting {
                    self.add_link(shared, nodes, id, link);
                }
                // All of the device's links may have been detached meanwhile, or the connection has ended.
                let reason = shared.end_reason.unwrap_or(DisconnectReason::ClientDisconnect);
                self.close_if_idle(shared, id, reason);
            }
            Err(error) => {
                let error = shared.tracked(error);
                self.remove(id);
                // A client that is told to try again has done nothing wrong.
                if !errors::is_temporary(&error) {
                    shared.on_login_refused();
                }
                for link in waiting {
                    nodes.remove(&link.id);
                    shared.engine.refuse(link.id, &error);
                }
            }
        }
    }

    /// Adds a link to a device whose session is open.
    fn add_link(&mut self, shared: &mut Shared, nodes: &mut Nodes, id: u64, link: DeviceLink) {
        let Some(device) = self.by_id.get_mut(&id) else { return };
        if let Some(former) = device.attached(link) {
            let error =
                Error::new(condition::LINK_STOLEN, "a newer link of the device has replaced this link");
            nodes.remove(&former);
            shared.engine.detach(former, Some(&error));
            shared.send_queue.unblock();
        }
        // Services can call methods only when the leader knows that the device listens.
        if link.to_device && link.node == DeviceNode::Methods {
            if !device.listen_for_methods(link) {
                let text = "too many requests of the device wait for its partition";
                let error = Error::new(condition::RESOURCE_LIMIT_EXCEEDED, text);
                self.detach_link(shared, nodes, id, link.id, &error);
            }
        } else {
            link.accept(shared);
        }
        self.poll(shared, nodes, id);
    }
}

/// Resolves when a waiting login must be dropped, so that it can't take the session of the device's next connection.
async fn abandoned(mut connection_ended: watch::Receiver<bool>) {
    // An error also means that the connection has ended.
    let _ = connection_ended.changed().await;
    tokio::time::sleep(ABANDON_AFTER).await;
}
