//! Tells the native front end where to forward a client that asks for another node.
//!
//! A node advertises one host for both of its ports. So the IP address at which the peer transport has reached it also
//! leads to its client port, even while DNS is behind.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_native_frontend::forward::Members;
use fleetline_raft_driver::Driver;
use fleetline_types::NodeId;

use crate::addresses::host_of;
use crate::control_group::Control;

/// The members that this node is connected to.
pub(crate) struct LiveMembers {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
}

impl Members for LiveMembers {
    fn locate(&self, node: NodeId) -> Option<(SocketAddr, String)> {
        let transport = self.driver.transport();
        let state = self.control.view();
        let advertised = &state.nodes.get(&node).filter(|_| transport.is_up(node))?.client_address;
        let mut address = *transport.reached_addresses().borrow().get(&node)?;
        address.set_port(advertised.rsplit_once(':')?.1.parse().ok()?);
        Some((address, host_of(advertised)))
    }
}
