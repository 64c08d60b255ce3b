//! `fleetline update …`: signing keys, manifests and update files. `keygen` and `sign` work without a hub.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use data_encoding::HEXLOWER;
use fleetline_iothub::time::format_time;
use fleetline_updates::manifest::{Manifest, PrivateKey, PublicKey, SignedManifest};
use fleetline_updates::plan::UpdateName;
use fleetline_updates::{check_name, token};
use http::{HeaderName, Method};
use ring::digest::{Context, SHA256};
use serde_json::Value;

use super::{cell, print_table, tokens};
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::user_files::{in_file, read_file};
use crate::{CliError, ContextArgs};

/// An upload may be as slow as this, in bytes per second. It includes the copy to a second node.
const UPLOAD_RATE_MIN: u64 = 32 << 10;
/// The time that any upload may take, in seconds. The hub may have to try several nodes for the second copy.
const UPLOAD_SECONDS: u64 = 300;

/// Commands for firmware updates.
#[derive(Args, Debug)]
pub struct UpdateArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Creates a signing key, and prints its public key.
    #[command(after_help = "Example: fleetline update keygen signing.key > signing.pub")]
    Keygen {
        /// The file for the private key. It must not exist yet.
        key: PathBuf,
    },
    /// Signs an update file, and writes the manifest to FILE.manifest.
    #[command(
        after_help = "Example: fleetline update sign t7.swu --name thermostat --version 2.4.0 --key signing.key"
    )]
    Sign(SignArgs),
    /// Uploads an update file.
    #[command(after_help = "Examples:
  fleetline update add t7.swu --name thermostat --version 2.4.0
  fleetline update add t7.swu --manifest t7.swu.manifest")]
    Add(AddArgs),
    /// Lists updates.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Removes an update that no rollout uses.
    Remove {
        /// The update's name.
        name: String,
        /// Its version.
        version: String,
    },
    /// Prints the token with which a hawkBit client, such as SWUpdate, authenticates.
    #[command(after_help = "Examples:
  fleetline update token thermostat-17
  fleetline update token --gateway device")]
    Token {
        /// Print the TargetToken of this device.
        #[arg(required_unless_present = "gateway")]
        device: Option<String>,
        /// Print the GatewayToken of this policy, which acts for all devices that the policy covers.
        #[arg(long, value_name = "POLICY", conflicts_with = "device")]
        gateway: Option<String>,
    },
    /// Imports the tokens that existing devices have from a hawkBit server.
    #[command(after_help = "Example: fleetline update import-tokens targets.json")]
    ImportTokens {
        /// The response to hawkBit's `GET /rest/v1/targets`, or a file with one `DEVICE,TOKEN` on each line.
        file: PathBuf,
    },
    /// Revokes the imported token of a device.
    RevokeToken {
        /// The device.
        device: String,
    },
}

#[derive(Args, Debug)]
struct SignArgs {
    /// The update file.
    file: PathBuf,
    /// The update's name.
    #[arg(long)]
    name: String,
    /// Its version.
    #[arg(long)]
    version: String,
    /// The private key: P-256 in PEM.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// A public key that devices should trust from this update on.
    #[arg(long, value_name = "FILE")]
    next_key: Option<PathBuf>,
}

#[derive(Args, Debug)]
struct AddArgs {
    /// The update file.
    file: PathBuf,
    /// The update's name. Default: the name in the manifest.
    #[arg(long, required_unless_present = "manifest")]
    name: Option<String>,
    /// Its version. Default: the version in the manifest.
    #[arg(long, required_unless_present = "manifest")]
    version: Option<String>,
    /// The manifest, from `fleetline update sign`.
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,
    /// The name under which hawkBit clients see the file. Default: its own name.
    #[arg(long, value_name = "NAME")]
    file_name: Option<String>,
}

pub(super) async fn run(context: &ContextArgs, args: UpdateArgs, format: Format) -> Result<(), CliError> {
    let connect = || args.hub.find(context).map(Rest::new);
    match &args.command {
        Command::Keygen { key } => keygen(key),
        Command::Sign(args) => sign(args),
        Command::Add(args) => add(&mut connect()?, args).await,
        Command::List { json } => list(&mut connect()?, *json).await,
        Command::Remove { name, version } => {
            connect()?.call(Call::new(Method::DELETE, &["hub", "updates", name, version])).await?;
            say!("removed the update {name} {version}");
            Ok(())
        }
        Command::ImportTokens { file } => tokens::import(&mut connect()?, file).await,
        Command::RevokeToken { device } => {
            connect()?.call(Call::new(Method::DELETE, &["hub", "update-tokens", device])).await?;
            say!("the device {device} has no imported token now");
            Ok(())
        }
        Command::Token { device, gateway } => {
            let token = match gateway {
                Some(policy) => gateway_token(&mut connect()?, policy).await?,
                None => target_token(&mut connect()?, device.as_deref().unwrap_or_default()).await?,
            };
            say!("{}", format.single("token", &token));
            Ok(())
        }
    }
}

fn keygen(path: &Path) -> Result<(), CliError> {
    let pem = PrivateKey::generate_pem().map_err(|error| in_file(path, error))?;
    let key = PrivateKey::from_pem(&pem).map_err(|error| in_file(path, error))?;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(pem.as_bytes())).map_err(|error| in_file(path, error))?;
    say!("{}", key.public_key().to_pem().trim_end());
    Ok(())
}

fn sign(args: &SignArgs) -> Result<(), CliError> {
    let UpdateName { name, version } = UpdateName::new(&args.name, &args.version).map_err(CliError::Usage)?;
    let pem = read_file(&args.key)?;
    fleetline_saved::check_not_encrypted(&pem).map_err(|error| in_file(&args.key, error))?;
    let key = PrivateKey::from_pem(&pem).map_err(|error| in_file(&args.key, error))?;
    let read_key = |path: &Path| PublicKey::from_pem(&read_file(path)?).map_err(|error| in_file(path, error));
    let next_key = args.next_key.as_deref().map(read_key).transpose()?.map(|key| key.to_base64());
    let (size, sha256) = measure(&args.file).map_err(|error| in_file(&args.file, error))?;
    let manifest = Manifest { name, version, size, sha256, next_key };
    let signed = key.sign(&manifest).map_err(|error| in_file(&args.key, error))?;
    let path = args.file.with_added_extension("manifest");
    std::fs::write(&path, signed + "\n").map_err(|error| in_file(&path, error))?;
    say!("wrote {}, signed with the key {}", path.display(), key.public_key().id());
    Ok(())
}

async fn add(rest: &mut Rest, args: &AddArgs) -> Result<(), CliError> {
    let (mut name, mut version, mut manifest) = (args.name.clone(), args.version.clone(), None);
    if let Some(path) = &args.manifest {
        let text = read_file(path)?.trim().to_owned();
        let signed = SignedManifest::parse(&text).map_err(|error| in_file(path, error))?.manifest;
        (name, version, manifest) =
            (name.or(Some(signed.name)), version.or(Some(signed.version)), Some(text));
    }
    let update =
        UpdateName::new(&name.unwrap_or_default(), &version.unwrap_or_default()).map_err(CliError::Usage)?;
    let (size, sha256) = measure(&args.file).map_err(|error| in_file(&args.file, error))?;
    let own_name = || args.file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let file_name = args.file_name.clone().unwrap_or_else(own_name);
    check_name("file name", &file_name)
        .map_err(|error| CliError::Usage(format!("{error}\nhint: choose another name with --file-name")))?;
    let mut call = Call::new(Method::PUT, &["hub", "updates", &update.name, &update.version])
        .query("sha256", &sha256)
        .query("fileName", &file_name)
        .file(&args.file, size)
        .hub_waits(Duration::from_secs(UPLOAD_SECONDS + size / UPLOAD_RATE_MIN));
    if let Some(manifest) = &manifest {
        call = call.header(HeaderName::from_static("x-fleetline-manifest"), manifest)?;
    }
    let stored = rest.call(call).await?.json()?;
    let signed = if stored["manifest"].is_string() { "signed" } else { "unsigned" };
    say!("added the update {update}: {size} bytes, {signed}");
    Ok(())
}

/// The size and the SHA-256 hash of a file.
fn measure(path: &Path) -> std::io::Result<(u64, String)> {
    let mut file = File::open(path)?;
    if !file.metadata()?.is_file() {
        return Err(std::io::Error::other("this is not a regular file"));
    }
    let (mut size, mut hash, mut buffer) = (0, Context::new(&SHA256), vec![0; 256 << 10]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((size, HEXLOWER.encode(hash.finish().as_ref()))),
            count => {
                size += count as u64;
                hash.update(&buffer[..count]);
            }
        }
    }
}

async fn list(rest: &mut Rest, json: bool) -> Result<(), CliError> {
    let updates = rest.call(Call::new(Method::GET, &["hub", "updates"])).await?.json()?;
    if json {
        say!("{updates:#}");
        return Ok(());
    }
    let row = |update: &Value| {
        let signed = if update["manifest"].is_string() { "yes" } else { "no" }.to_owned();
        let added = format_time(update["createdMs"].as_u64().unwrap_or_default());
        let [name, version, file, size] =
            ["name", "version", "fileName", "size"].map(|field| cell(&update[field]));
        [name, version, file, size, signed, added]
    };
    let heads = ["NAME", "VERSION", "FILE", "BYTES", "SIGNED", "ADDED"];
    print_table(heads, updates.as_array().into_iter().flatten().map(row));
    Ok(())
}

async fn target_token(rest: &mut Rest, device: &str) -> Result<String, CliError> {
    let identity = rest.call(Call::new(Method::GET, &["devices", device])).await?.json()?;
    identity["authentication"]["symmetricKey"]["primaryKey"].as_str().and_then(token::derive).ok_or_else(
        || {
            CliError::Failed(format!(
                "the device {device} has no key; its hawkBit client must use its certificate"
            ))
        },
    )
}

async fn gateway_token(rest: &mut Rest, name: &str) -> Result<String, CliError> {
    let policies = rest.call(Call::new(Method::GET, &["hub", "settings", "policies"])).await?.json()?;
    let policy = &policies[name];
    let may_connect =
        policy["rights"].as_array().is_some_and(|rights| rights.contains(&"deviceConnect".into()));
    policy["primaryKey"].as_str().filter(|_| may_connect).and_then(token::derive).ok_or_else(|| {
        CliError::Failed(format!(
            "there is no policy {name} with the permission deviceConnect and a Base64 key"
        ))
    })
}
