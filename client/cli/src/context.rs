//! The context directory, from which a command gets the cluster's addresses and certificates.

use std::path::PathBuf;

use clap::Args;
use fleetline_client::{Admin, Client, ClientContext, ClientError};
use fleetline_types::cause::Cause;

use crate::{CliError, package_paths, supported_release, wait_for_node};

/// Where the certificates and addresses of the cluster are.
#[derive(Args, Clone, Debug)]
pub struct ContextArgs {
    /// The context directory, or its name from `fleetline context create`. A node writes this directory to `client/` in its
    /// data directory; copy it to manage the cluster from another machine. `fleetline context use` changes the default. If the
    /// default directory does not exist, the context of the system service is used.
    #[arg(
        long,
        global = true,
        env = "FLEETLINE_CONTEXT",
        default_value_os_t = package_paths::folder("client", "./fleetline-data/client"),
        value_name = "DIR"
    )]
    pub context: PathBuf,
}

impl ContextArgs {
    /// Connects as an administrator.
    ///
    /// # Errors
    /// The missing file, the unreachable node or the unsupported release, with a hint.
    pub async fn admin(&self) -> Result<Admin, CliError> {
        Ok(self.connect().await?.admin())
    }

    pub(crate) async fn connect(&self) -> Result<Client, CliError> {
        let client = self.connect_to_any_release().await?;
        supported_release::check(&client.metadata().release)?;
        Ok(client)
    }

    pub(crate) async fn connect_to_any_release(&self) -> Result<Client, CliError> {
        let context = self.context.clone();
        // It fails only when the runtime shuts down.
        drop(tokio::task::spawn_blocking(move || wait_for_node::wait_for_node(&context)).await);
        let context = ClientContext::read(&self.context).map_err(|error| {
            CliError::Failed(format!(
                "{error}\nhint: start a node with `fleetline serve`, or give its client directory with --context"
            ))
        })?;
        let endpoints = context.options.endpoints.join(", ");
        context.connect().await.map_err(|error| {
            let hint = if matches!(&error, ClientError::Unreachable { reason, .. } if Cause::UnknownCa.is_in(reason)) {
                format!(
                    "the hub at {endpoints} has another CA than this context; get the context from a node again, or create \
                     it with the key that `fleetline cluster key` prints there"
                )
            } else {
                format!("is a node running at {endpoints}, and is its UDP port open? see `fleetline serve --help`")
            };
            CliError::Failed(format!("{error}\nhint: {hint}"))
        })
    }
}
