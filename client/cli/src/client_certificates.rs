//! `fleetline client …`: creates, lists and revokes the certificates of services and administrators that use the
//! client crate or this tool.
//!
//! The private key is generated locally and never leaves this machine. The cluster receives only a signing request.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use data_encoding::HEXLOWER;
use fleetline_client::Admin;
use fleetline_client::model::{CertifyRequest, ClusterChange, Report};
use fleetline_types::cause::Cause;
use serde_json::{Value, json};

use crate::output::Format;
use crate::{CliError, ContextArgs};

/// Commands on certificates of clients.
#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    /// Creates a context directory with a certificate for a native client or an administrator.
    ///
    /// Example: `fleetline client create billing --read --group billing`, then `fleetline --context ./billing
    /// stream consume --group billing`. Without --read or --produce, the client gets both permissions. Only --admin
    /// allows changes to the cluster.
    Create(CreateClientArgs),
    /// Lists the certificates that the cluster has issued, with their serial numbers.
    List {
        /// Print JSON instead of a table.
        #[arg(long)]
        json: bool,
        /// Add a column with the permissions.
        #[arg(long)]
        wide: bool,
    },
    /// Revokes certificates and closes their connections.
    ///
    /// Example: `fleetline client revoke 4f3a…`. Get the serial number from `fleetline client list` or `openssl
    /// x509 -serial`, or pass a file such as `billing/client.pem`. A copy of a node's `client` directory also has the keys
    /// of all policies, which stay valid until you rotate them.
    Revoke {
        /// Serial numbers, or files with certificates.
        #[arg(required = true, value_name = "SERIAL|FILE")]
        certificates: Vec<String>,
    },
}

/// The arguments of `fleetline client create`.
#[derive(Args, Debug)]
pub struct CreateClientArgs {
    /// The client's name: 1 to 63 characters from a-z, 0-9 and -.
    pub name: String,
    /// Allow reading records and using consumer groups.
    #[arg(long, conflicts_with = "admin")]
    pub read: bool,
    /// Allow producing records.
    #[arg(long, conflicts_with = "admin")]
    pub produce: bool,
    /// Restrict the client to this consumer group.
    #[arg(long, value_name = "GROUP", requires = "read", value_parser = NonEmptyStringValueParser::new())]
    pub group: Option<String>,
    /// Grant administrator access.
    #[arg(long)]
    pub admin: bool,
    /// The directory to create. Default: the client's name, in the current directory.
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
}

pub(crate) async fn run(
    context: &ContextArgs,
    command: ClientCommand,
    format: Format,
) -> Result<(), CliError> {
    let admin = context.connect().await?.admin();
    match command {
        ClientCommand::Create(args) => create(context, &admin, args, format).await,
        ClientCommand::List { json, wide } => list(&admin, json, wide).await,
        ClientCommand::Revoke { certificates } => revoke(context, &admin, &certificates).await,
    }
}

async fn revoke(context: &ContextArgs, admin: &Admin, certificates: &[String]) -> Result<(), CliError> {
    let own = fleetline_saved::read(context.context.join("client.pem")).ok().and_then(|pem| serial_of(&pem));
    let is_own = |serial: &str| own.as_deref().is_some_and(|own| is_same_serial(own, serial));
    let mut serials =
        certificates.iter().map(|certificate| serial(certificate)).collect::<Result<Vec<_>, _>>()?;
    // Revoking this command's own certificate closes its connection.
    serials.sort_by_key(|serial| is_own(serial));
    let listed = certificate_rows(admin).await.unwrap_or_default();
    for serial in serials {
        match admin.change(ClusterChange::RevokeCertificate(serial.clone())).await {
            Err(_) if is_own(&serial) && is_own_revoked(context, &serial).await => {}
            result => result?,
        }
        say!("certificate {serial} is revoked");
        let row =
            listed.iter().find(|row| is_same_serial(row["serial"].as_str().unwrap_or_default(), &serial));
        if let Some(node) =
            row.filter(|row| row["name"] == "administrator").and_then(|row| row["node"].as_u64())
        {
            progress!(
                "warning: a copy of the client directory of node {node} still has the keys of all policies and of SignalR in \
                 hub.json\nhint: run `fleetline hub rotate-key POLICY` twice for each policy, and write new keys to the setting signalr"
            );
        }
    }
    Ok(())
}

fn is_same_serial(one: &str, other: &str) -> bool {
    let digits = |serial: &str| serial.replace(':', "").trim_start_matches('0').to_ascii_lowercase();
    digits(one) == digits(other)
}

/// Whether the hub shows that the certificate in the context has been revoked: it refuses that certificate, or it has given its own
/// context a new certificate and lists the old one as revoked.
async fn is_own_revoked(context: &ContextArgs, serial: &str) -> bool {
    const ATTEMPTS: u32 = 10;
    let mut is_refused = false;
    for _ in 0..ATTEMPTS {
        match async { certificate_rows(&context.admin().await?).await }.await {
            Ok(rows) => {
                let is_it = |row: &&Value| is_same_serial(row["serial"].as_str().unwrap_or_default(), serial);
                return rows.iter().find(is_it).is_some_and(|row| row["revoked"] == true);
            }
            Err(error) if Cause::Forbidden.is_in(&error.to_string()) => is_refused = true,
            Err(_) => break,
        }
        // A node replaces its own certificate at once, and the next command should find the new certificate.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
    is_refused
}

async fn certificate_rows(admin: &Admin) -> Result<Vec<Value>, CliError> {
    serde_json::from_str(&admin.report(Report::Certificates).await?).map_err(|error| failed("answer", &error))
}

fn failed(what: &str, error: &dyn std::fmt::Display) -> CliError {
    CliError::Failed(format!("{what}: {error}"))
}

/// The serial number from a certificate file, or the argument itself if it is not a file.
fn serial(certificate: &str) -> Result<String, CliError> {
    if !Path::new(certificate).is_file() {
        return Ok(certificate.to_owned());
    }
    let text = fleetline_saved::read(certificate).map_err(|error| failed(certificate, &error))?;
    serial_of(&text)
        .ok_or_else(|| CliError::Failed(format!("{certificate}: the file contains no certificate")))
}

/// The serial number of the first certificate in a PEM text.
pub(crate) fn serial_of(text: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).ok()?;
    let found = pem.parse_x509().ok()?;
    Some(HEXLOWER.encode(found.raw_serial()))
}

/// The curve is explicit: small devices often support only P-256, and the default of `rcgen` is P-384.
pub(crate) fn generate_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

async fn create(
    context: &ContextArgs,
    admin: &Admin,
    args: CreateClientArgs,
    format: Format,
) -> Result<(), CliError> {
    let folder = args.folder.unwrap_or_else(|| PathBuf::from(&args.name));
    if folder.join("client.key").exists() {
        return Err(CliError::Usage(format!("{} is already a client's context directory", folder.display())));
    }
    let key = generate_key().map_err(|error| failed("key", &error))?;
    let request =
        rcgen::CertificateParams::default().serialize_request(&key).and_then(|request| request.pem());
    let request = CertifyRequest {
        csr_pem: request.map_err(|error| failed("signing request", &error))?,
        name: args.name.clone(),
        admin: args.admin,
        read: args.read,
        produce: args.produce,
        group: args.group.unwrap_or_default(),
    };
    let nodes: Vec<String> =
        admin.metadata().await?.nodes.into_iter().map(|node| node.client_address).collect();
    // Outside the nodes' network, only the addresses that this command has used may work.
    let own = fleetline_client::ClientOptions::from_context(&context.context);
    let mut endpoints = own.map_err(|error| failed("context", &error))?.endpoints;
    // A node's own context starts with its advertised address, and also has an address for its own machine.
    let is_inside = endpoints.first().is_some_and(|first| nodes.contains(first));
    endpoints.retain(|endpoint| !nodes.contains(endpoint));
    let endpoints = if is_inside { [nodes, endpoints] } else { [endpoints, nodes] }.concat();
    let given = admin.certify(request).await?;
    let written = std::fs::create_dir_all(&folder).and_then(|()| {
        write(&folder.join("client.key"), &key.serialize_pem(), 0o600)?;
        write(&folder.join("client.pem"), &given.certificate_pem, 0o644)?;
        write(&folder.join("authority.pem"), &given.authority_pem, 0o644)?;
        write(&folder.join("endpoints"), &(endpoints.join("\n") + "\n"), 0o644)
    });
    written.map_err(|error| failed(&folder.display().to_string(), &error))?;
    let directory = folder.display().to_string();
    say!("{}", format.text_or_json(&directory, &json!({ "directory": directory, "serial": given.serial })));
    progress!("certificate {}; use it with: fleetline --context {} …", given.serial, folder.display());
    Ok(())
}

fn write(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode).open(path)?.write_all(text.as_bytes())
}

async fn list(admin: &Admin, json: bool, wide: bool) -> Result<(), CliError> {
    let rows = certificate_rows(admin).await?;
    if json {
        say!("{}", Value::from(rows));
        return Ok(());
    }
    let last = |state: &str, permissions: &str| {
        if wide { format!("{state:<8} {permissions}") } else { state.to_owned() }
    };
    say!("{:<32}  {:<28} {:>5}  {:<20}  {}", "serial", "name", "node", "until", last("state", "permissions"));
    for row in rows {
        let text = |name: &str| row[name].as_str().unwrap_or_default();
        let node = row["node"].as_u64().map_or("-".to_owned(), |node| node.to_string());
        let state = ["revoked", "retired"].into_iter().find(|state| row[state] == true).unwrap_or("good");
        let permissions = match text("permissions") {
            "" if !row["node"].is_null() || text("name").starts_with("administrator ") => "everything",
            "" => "not recorded",
            permissions => permissions,
        };
        say!(
            "{:<32}  {:<28} {node:>5}  {:<20}  {}",
            text("serial"),
            text("name"),
            text("until"),
            last(state, permissions)
        );
    }
    progress!(
        "certificates from `fleetline cluster context` or your own PKI are not listed, because the hub hasn't issued them"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An unset shell variable must not give the client all groups.
    #[test]
    fn an_empty_group_is_refused() {
        let command = CreateClientArgs::augment_args(clap::Command::new("create"));
        let parse =
            |group| command.clone().try_get_matches_from(["create", "billing", "--read", "--group", group]);
        assert!(parse("billing").is_ok() && parse("").is_err());
    }
}
