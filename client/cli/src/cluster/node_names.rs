//! Lets the `cluster` commands accept a node's name wherever they take its id.
//!
//! The fields of the released [`ClusterCommand`] are numbers. So a name is parsed as a placeholder, which is replaced once
//! the cluster has said which node has that name. The enum can't gain a field either, so `retention --yes` is added here too.

use std::collections::BTreeMap;
use std::convert::Infallible;

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, Subcommand};
use fleetline_client::model::{Metadata, NodeInfo};

use super::ClusterCommand;
use crate::{CliError, ContextArgs};

/// The ids of the arguments that name a node.
const NODE_ARGUMENTS: [&str; 4] = ["node", "old", "new", "to"];
const YES: &str = "yes";

/// A [`ClusterCommand`] whose nodes may be given by name.
#[derive(Debug)]
pub struct NamedClusterCommand {
    command: ClusterCommand,
    /// The names that were given, by argument.
    names: BTreeMap<&'static str, String>,
    yes: bool,
}

impl NamedClusterCommand {
    /// Looks the names up, and runs the command.
    ///
    /// # Errors
    /// If a name fits no node or several nodes, and the errors of the command.
    pub async fn run(mut self, context: &ContextArgs) -> Result<(), CliError> {
        if !self.names.is_empty() {
            self.resolve(&context.admin().await?.metadata().await?)?;
        }
        super::run(context, self.command, self.yes).await
    }

    fn resolve(&mut self, metadata: &Metadata) -> Result<(), CliError> {
        for (argument, id) in node_fields(&mut self.command) {
            if let Some(name) = self.names.get(argument) {
                *id = find(metadata, name)?;
            }
        }
        Ok(())
    }
}

fn node_fields(command: &mut ClusterCommand) -> Vec<(&'static str, &mut u64)> {
    match command {
        ClusterCommand::Drain { node, .. }
        | ClusterCommand::Undrain { node }
        | ClusterCommand::Remove { node, .. }
        | ClusterCommand::Expel { node }
        | ClusterCommand::Turn { node, .. } => vec![("node", node)],
        ClusterCommand::Replace { old, new } => vec![("old", old), ("new", new)],
        ClusterCommand::TransferLeader { to, .. } => vec![("to", to)],
        _ => Vec::new(),
    }
}

pub(super) fn find(metadata: &Metadata, name: &str) -> Result<u64, CliError> {
    let named: Vec<&NodeInfo> = metadata.nodes.iter().filter(|info| info.is_named(name)).collect();
    match named[..] {
        [only] => Ok(only.node.0),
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

fn accept_names(command: Command) -> Command {
    let accept = |argument: Arg| {
        if NODE_ARGUMENTS.contains(&argument.get_id().as_str()) {
            // No node has the id 0.
            argument.value_parser(|text: &str| Ok::<u64, Infallible>(text.parse().unwrap_or(0)))
        } else {
            argument
        }
    };
    command.mut_subcommands(|below| {
        if ClusterCommand::has_subcommand(below.get_name()) { below.mut_args(accept) } else { below }
    })
}

fn accept_yes(command: Command) -> Command {
    let yes = Arg::new(YES).long(YES).action(ArgAction::SetTrue).help("Don't ask before a limit is lowered");
    command
        .mut_subcommands(|below| if below.get_name() == "retention" { below.arg(yes.clone()) } else { below })
}

impl FromArgMatches for NamedClusterCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut command = ClusterCommand::from_arg_matches(matches)?;
        let name_in = |argument: &'static str| {
            let text = matches.subcommand()?.1.get_raw(argument)?.next()?.to_str()?;
            text.parse::<u64>().is_err().then(|| (argument, text.to_owned()))
        };
        let names =
            node_fields(&mut command).into_iter().filter_map(|(argument, _)| name_in(argument)).collect();
        let yes = matches.subcommand_matches("retention").is_some_and(|below| below.get_flag(YES));
        Ok(NamedClusterCommand { command, names, yes })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Subcommand for NamedClusterCommand {
    fn augment_subcommands(command: Command) -> Command {
        accept_yes(accept_names(ClusterCommand::augment_subcommands(command)))
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        accept_yes(accept_names(ClusterCommand::augment_subcommands_for_update(command)))
    }

    fn has_subcommand(name: &str) -> bool {
        ClusterCommand::has_subcommand(name)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::metadata;
    use super::*;

    /// The node ids in a command line. The pods have joined out of order, and pod 0 has lost its disk once.
    fn ids(line: &str) -> Result<Vec<u64>, String> {
        let mut metadata = metadata(&[], &[]);
        for (info, pod) in metadata.nodes.iter_mut().zip([0, 2, 1, 0]) {
            info.client_address = format!("hub-{pod}.nodes.svc:4433");
        }
        let parser = NamedClusterCommand::augment_subcommands(Command::new("cluster").no_binary_name(true));
        let matches = parser.try_get_matches_from(line.split(' ')).unwrap();
        let mut named = NamedClusterCommand::from_arg_matches(&matches).unwrap();
        named.resolve(&metadata).map_err(|error| error.to_string())?;
        Ok(node_fields(&mut named.command).into_iter().map(|(_, id)| *id).collect())
    }

    #[test]
    fn every_command_accepts_names_and_ids() {
        for line in [
            "drain 3",
            "drain hub-1",
            "undrain HUB-1",
            "remove hub-1.nodes.svc",
            "evict hub-1.nodes.svc:4433",
            "transfer-leader 0 hub-1",
            "rolling-restart hub-1 -- true",
        ] {
            assert_eq!(ids(line), Ok(vec![3]), "{line}");
        }
        assert_eq!(ids("replace hub-1 hub-2"), Ok(vec![3, 2]));
        assert_eq!(ids("replace 1 hub-2"), Ok(vec![1, 2]));
    }

    #[test]
    fn a_name_must_fit_exactly_one_node() {
        assert!(ids("drain hub").unwrap_err().contains("the nodes are 1 (hub-0.nodes.svc:4433), 2"));
        assert!(ids("drain hub-0").unwrap_err().starts_with("several nodes are named hub-0"));
    }
}
