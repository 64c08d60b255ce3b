//! Lets the `cluster` commands accept a node's name wherever they take its id.

use std::convert::Infallible;
use std::str::FromStr;

use fleetline_client::model::{Metadata, NodeInfo};
use fleetline_client::{Admin, NodeId};

use crate::CliError;

/// A node as the operator has given it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeName {
    /// By its ID.
    Id(NodeId),
    /// By its short name, host or client address.
    Name(String),
}

impl FromStr for NodeName {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<NodeName, Infallible> {
        Ok(text.parse().map_or_else(|_| NodeName::Name(text.to_owned()), |id| NodeName::Id(NodeId(id))))
    }
}

impl NodeName {
    /// The node's ID. Fails if a name fits no node or several nodes.
    pub(super) async fn resolve(&self, admin: &Admin) -> Result<NodeId, CliError> {
        match self {
            NodeName::Id(id) => Ok(*id),
            NodeName::Name(name) => find(&admin.metadata().await?, name),
        }
    }
}

fn find(metadata: &Metadata, name: &str) -> Result<NodeId, CliError> {
    let named: Vec<&NodeInfo> = metadata.nodes.iter().filter(|info| info.is_named(name)).collect();
    match named[..] {
        [only] => Ok(only.node),
        [] => Err(CliError::Usage(format!(
            "no node is named {name}\nhint: the nodes are {}",
            list(&metadata.nodes)
        ))),
        _ => Err(CliError::Usage(format!(
            "several nodes are named {name}: {}\nhint: give the node's ID",
            list(named)
        ))),
    }
}

/// The ids and addresses of nodes, for an error message.
pub(super) fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeInfo>) -> String {
    let nodes: Vec<_> =
        nodes.into_iter().map(|info| format!("{} ({})", info.node.0, info.client_address)).collect();
    nodes.join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::tests::metadata;
    use super::*;

    /// The pods have joined out of order, and pod 0 has lost its disk once.
    fn id(name: &str) -> Result<NodeId, String> {
        let mut metadata = metadata(&[], &[]);
        for (info, pod) in metadata.nodes.iter_mut().zip([0, 2, 1, 0]) {
            info.client_address = format!("hub-{pod}.nodes.svc:4433");
        }
        find(&metadata, name).map_err(|error| error.to_string())
    }

    #[test]
    fn a_node_is_given_by_its_id_or_any_of_its_names() {
        assert_eq!("3".parse(), Ok(NodeName::Id(NodeId(3))));
        for name in ["hub-1", "HUB-1", "hub-1.nodes.svc", "hub-1.nodes.svc:4433"] {
            assert_eq!(name.parse(), Ok(NodeName::Name(name.to_owned())));
            assert_eq!(id(name), Ok(NodeId(3)), "{name}");
        }
    }

    #[test]
    fn a_name_must_fit_exactly_one_node() {
        assert!(id("hub").unwrap_err().contains("the nodes are 1 (hub-0.nodes.svc:4433), 2"));
        assert!(id("hub-0").unwrap_err().starts_with("several nodes are named hub-0"));
    }
}
