//! Handles attach frames: resolves the address, and passes the link to the module of its kind.

use fleetline_amqp::performative::{Attach, Role};
use fleetline_amqp::terminus::{Target, Terminus};
use fleetline_amqp::{Error, Info, LinkId, condition};
use fleetline_iothub::sas::strip_port;

use super::Front;
use crate::address::{Address, parse, path_of};
use crate::entity::Entity;
use crate::errors;
use crate::links::Node;
use crate::links::cloud_to_device::CommandSender;
use crate::links::event_receiver::{self, EventReceiver, Opened};
use crate::links::event_sender::EventSender;
use crate::links::feedback::FeedbackReceiver;
use crate::links::file_notifications::NotificationReceiver;
use crate::links::replies::ReplyKind;
use crate::permissions::READ_EVENTS;

/// How long the redirect follows its attach. Microsoft's samples for Node listen for it only after the link has opened.
const REDIRECT_DELAY_MS: u64 = 100;

impl Front {
    pub(super) fn on_attach(&mut self, link: LinkId, attach: &Attach<'_>) {
        if let Err(error) = self.try_attach(link, attach) {
            let error = self.shared.tracked(error);
            self.nodes.remove(&link);
            self.admission.remove_grant(link);
            if error.condition == condition::LINK_REDIRECT {
                self.shared.engine.refuse_after(link, error, REDIRECT_DELAY_MS);
            } else {
                self.shared.engine.refuse(link, &error);
            }
        }
    }

    fn try_attach(&mut self, link: LinkId, attach: &Attach<'_>) -> Result<(), Error> {
        let is_dynamic = match attach.role {
            Role::Receiver => attach.source.as_ref().is_some_and(|source| source.dynamic),
            Role::Sender => {
                matches!(&attach.target, Some(Terminus::Target(Target { dynamic: true, .. })))
            }
        };
        if is_dynamic || attach.target == Some(Terminus::Coordinator) {
            let text = "transactions and dynamic nodes are not supported";
            return Err(Error::new(condition::NOT_IMPLEMENTED, text));
        }
        let text = attach
            .address()
            .ok_or_else(|| Error::new(condition::INVALID_FIELD, "the link has no node address"))?;
        let (shared, nodes, admission) = (&mut self.shared, &mut self.nodes, &mut self.admission);
        let Some(address) = parse(text) else {
            let address = fleetline_dps::names::Address::parse(path_of(text));
            let address = address.ok_or_else(|| errors::no_entity(text))?;
            return self.provisioning.attach(shared, nodes, &mut self.replies, link, attach.role, address);
        };
        let path = path_of(text).trim_matches('/').to_owned();
        let sends = attach.role == Role::Sender;
        match address {
            Address::Cbs => self.replies.attach(shared, nodes, link, attach, ReplyKind::Cbs),
            // .NET and Java have no token yet at this point, so each request is authorized separately.
            Address::Management(hub) => {
                hub.map(|hub| Entity::to_read(&shared.context, &hub)).transpose()?;
                self.replies.attach(shared, nodes, link, attach, ReplyKind::Management);
            }
            Address::Device(key, node) => {
                let attached = self.devices.attach(shared, nodes, link, attach, key.clone(), node);
                if attached.as_ref().is_err_and(errors::is_temporary) && self.serves_only(&key) {
                    self.interrupt(errors::UNCONFIRMED);
                }
                attached?;
            }
            Address::ServiceCommands if sends => {
                let sender = CommandSender::attach(shared, admission, link, path)?;
                self.add_service_link(link, Node::CommandSender(Box::new(sender)));
            }
            Address::Feedback if !sends => {
                let receiver = FeedbackReceiver::attach(shared, admission, link, path)?;
                self.add_service_link(link, Node::FeedbackReceiver(Box::new(receiver)));
            }
            Address::FileNotifications if !sends => {
                let receiver = NotificationReceiver::attach(shared, admission, link, path)?;
                self.add_service_link(link, Node::NotificationReceiver(Box::new(receiver)));
            }
            // In both directions: Node's older client attaches both ways, and takes the first refusal for the answer.
            Address::Redirect => {
                admission.authorize(shared, link, path, READ_EVENTS, None)?;
                return Err(self.redirect());
            }
            Address::Partition { hub, group, partition } if !sends => {
                let source = (hub.as_deref(), group.as_str(), partition);
                let held = EventReceiver::attach(shared, admission, link, attach, source, path)?;
                admission.event_receivers += 1;
                nodes.insert(link, Node::OpeningEventReceiver(Box::new(held)));
            }
            Address::Send { hub, partition } if sends => {
                let sender = EventSender::attach(shared, admission, link, attach, &hub, partition, path)?;
                self.add_service_link(link, Node::EventSender(Box::new(sender)));
            }
            Address::Send { .. } => return Err(errors::no_entity(text)),
            _ => return Err(errors::wrong_direction()),
        }
        Ok(())
    }

    fn add_service_link(&mut self, link: LinkId, node: Node) {
        self.admission.service_links += 1;
        self.nodes.insert(link, node);
    }

    /// Completes the attach of an event receiver.
    pub(super) fn on_receiver_opened(&mut self, link: LinkId, opened: Opened) {
        let Some(Node::OpeningEventReceiver(held)) = self.nodes.remove(&link) else {
            return event_receiver::release_claim(&mut self.shared, link, opened.claim);
        };
        if let Some(receiver) = EventReceiver::accept_or_refuse(&mut self.shared, link, *held, opened) {
            self.nodes.insert(link, Node::EventReceiver(Box::new(receiver)));
        } else {
            self.admission.event_receivers -= 1;
            self.admission.remove_grant(link);
        }
    }

    /// The error that redirects a client to the current address of the built-in endpoint.
    fn redirect(&self) -> Error {
        let identity = &self.shared.context.identity;
        let host = match self.host.as_str() {
            "" => self.shared.context.gateway.hub.settings().host_name.clone(),
            authority => strip_port(authority).to_owned(),
        };
        // Tools take the name for one segment of the path.
        let names = self.shared.context.names();
        let name = names.iter().find(|name| !name.contains('/')).unwrap_or(&identity.hub_name);
        let address = format!("amqps://{host}:{}/{name}/$management", identity.port);
        Error::new(condition::LINK_REDIRECT, "the endpoint is at the given address")
            .with("hostname", Info::Text(host.clone()))
            .with("network-host", Info::Text(host))
            .with("port", Info::Number(identity.port.into()))
            .with("address", Info::Text(address))
    }
}
