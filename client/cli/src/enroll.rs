//! `fleetline enroll …`: enrollments and registrations of the provisioning service.
//!
//! A command that changes an enrollment reads it first, and writes it back on the condition that it is unchanged.

mod allocation;
mod issuer;
mod list;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use data_encoding::BASE64;
use fleetline_dps::keys::GroupKey;
use fleetline_dps::names::check_id;
use fleetline_values::parse_bool;
use http::Method;
use http::header::IF_NONE_MATCH;
use serde_json::{Map, Value, json};

use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs, json_input};

const INDIVIDUALS: &str = "enrollments";
const GROUPS: &str = "enrollmentGroups";

/// Commands for device provisioning.
#[derive(Args, Debug)]
pub struct EnrollArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Creates or changes an enrollment group, through which any number of devices can register.
    #[command(after_help = "Examples:
  fleetline enroll group plant-b --tags '{\"site\":\"b\"}'
      Devices use keys that are derived from the group's key. See `fleetline enroll key`.
  fleetline enroll group plant-c --certificate factory-ca.pem
      Devices use certificates that this CA has issued.")]
    Group {
        /// The group's ID.
        id: String,
        /// Admit the devices of this CA from the hub setting `authorities`. Can be given twice.
        #[arg(long, value_name = "NAME", conflicts_with_all = ["certificate", "primary_key", "secondary_key"])]
        ca: Vec<String>,
        #[command(flatten)]
        fields: Fields,
    },
    /// Creates or changes the individual enrollment of a device.
    #[command(after_help = "Example:
  fleetline enroll device serial-0042 --device-id boiler-7 --certificate serial-0042.pem")]
    Device {
        /// The registration ID. For a certificate, it must be the common name.
        id: String,
        /// The device's ID in the hub. Default: the registration ID.
        #[arg(long, value_name = "ID")]
        device_id: Option<String>,
        #[command(flatten)]
        fields: Fields,
    },
    /// Sets up a CA that issues certificates to the devices that ask for one when they register.
    #[command(after_help = "Example:
  fleetline enroll issuer operations --valid-days 7
  fleetline enroll group plant-b --issuer operations")]
    Issuer(issuer::IssuerArgs),
    /// Lists the enrollment groups and the individual enrollments.
    List(list::Format),
    /// Prints an enrollment as JSON, without its keys.
    Show(Target),
    /// Refuses further registrations. Devices that have registered keep their identities.
    Disable(Target),
    /// Allows registrations again.
    Enable(Target),
    /// Deletes an enrollment. Devices that have registered keep their identities.
    Delete(Target),
    /// Prints the key of a device or a group.
    #[command(after_help = "Examples:
  fleetline enroll key serial-0042                 The key of an individual enrollment.
  fleetline enroll key pump-1 --group plant-b      The key of a device in a group.
  fleetline enroll key --group plant-b             The group's own key. Never put it on a device.")]
    #[command(group(ArgGroup::new("owner").args(["id", "group"]).required(true).multiple(true)))]
    Key {
        /// The registration ID.
        id: Option<String>,
        /// The group's ID.
        #[arg(long)]
        group: Option<String>,
        /// Use the secondary key.
        #[arg(long)]
        secondary: bool,
    },
    /// Generates a new primary key, and makes the old primary key the secondary key.
    RotateKey(Target),
    /// Prints the hub's ID scopes, one per line.
    Scope,
    /// Lists the devices that have registered.
    Registrations {
        /// List only the devices of this group.
        #[arg(long)]
        group: Option<String>,
        #[command(flatten)]
        format: list::Format,
    },
    /// Deletes the record of a device's registration. The device keeps its identity.
    DeleteRegistration {
        /// The registration ID.
        id: String,
    },
    /// Shows why devices couldn't register, newest first.
    Refusals(list::Format),
}

/// The fields of an enrollment. A field that isn't given keeps its value.
#[derive(Args, Default)]
struct Fields {
    /// Use this certificate (PEM) instead of symmetric keys. Give it twice for a secondary certificate.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["primary_key", "secondary_key"])]
    certificate: Vec<PathBuf>,
    /// Use the TPM with this endorsement key (Base64) instead of symmetric keys. Only for an individual enrollment.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["certificate", "primary_key", "secondary_key"])]
    tpm_key: Option<String>,
    /// The primary key in Base64. Default: a generated key.
    #[arg(long, value_name = "KEY")]
    primary_key: Option<String>,
    /// The secondary key in Base64. Default: a generated key.
    #[arg(long, value_name = "KEY")]
    secondary_key: Option<String>,
    /// The tags of a new device's twin.
    #[arg(long, value_name = "JSON", value_parser = object)]
    tags: Option<Map<String, Value>>,
    /// The desired properties of a new device's twin.
    #[arg(long, value_name = "JSON", value_parser = object)]
    desired: Option<Map<String, Value>>,
    /// Whether the devices are IoT Edge devices.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    edge: Option<bool>,
    /// Whether each registration resets the twin's tags and desired properties.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    reset_twin: Option<bool>,
    #[command(flatten)]
    allocation: allocation::Allocation,
    /// Further fields of the enrollment, as the service API names them.
    #[arg(long = "fields", value_name = "JSON", value_parser = object)]
    more: Option<Map<String, Value>>,
}

fleetline_types::debug_without_secrets!(Fields { certificate, tags, desired, edge });

/// An individual enrollment or a group.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Target {
    /// The registration ID of an individual enrollment.
    id: Option<String>,
    /// The ID of a group.
    #[arg(long)]
    group: Option<String>,
}

impl Target {
    fn path(&self) -> [&str; 2] {
        match &self.group {
            Some(group) => [GROUPS, group],
            None => [INDIVIDUALS, self.id.as_deref().unwrap_or_default()],
        }
    }
}

fn object(text: &str) -> Result<Map<String, Value>, String> {
    match json_input::json(text)? {
        Value::Object(object) => Ok(object),
        _ => Err("this is not a JSON object".to_owned()),
    }
}

pub(crate) async fn run(context: &ContextArgs, args: EnrollArgs, format: Format) -> Result<(), CliError> {
    let rest = &mut Rest::new(args.hub.find(context)?);
    match args.command {
        Command::Group { id, ca, fields } => {
            let references = pair("--ca", ca.into_iter().map(Value::from).collect())?;
            let attestation =
                references.map(|names| json!({ "type": "x509", "x509": { "caReferences": names } }));
            enroll(rest, [GROUPS, &id], &fields, ("attestation", attestation), format).await?;
        }
        Command::Device { id, device_id, fields } => {
            enroll(rest, [INDIVIDUALS, &id], &fields, ("deviceId", device_id.map(Value::from)), format)
                .await?;
        }
        Command::Issuer(args) => say!("{}", issuer::run(rest, &args).await?),
        Command::List(options) => list::enrollments(rest, &options).await?,
        Command::Show(target) => {
            let enrollment = rest.call(Call::new(Method::GET, &target.path())).await?.json()?;
            say!("{}", format.document(format!("{enrollment:#}")));
        }
        Command::Disable(target) => set_status(rest, &target, "disabled").await?,
        Command::Enable(target) => set_status(rest, &target, "enabled").await?,
        Command::Delete(target) => {
            rest.call(Call::new(Method::DELETE, &target.path())).await?;
            say!("deleted {}", name(target.path()));
        }
        Command::Key { id, group, secondary } => {
            say!("{}", format.single("key", &key(rest, &Target { id, group }, secondary).await?))
        }
        Command::RotateKey(target) => rotate_key(rest, &target).await?,
        Command::Scope => {
            let (host, scopes) = scopes(rest).await?;
            let data = json!({ "hostName": host, "scopes": scopes });
            say!("{}", format.text_or_json(&scopes.join("\n"), &data));
        }
        Command::Registrations { group, format: options } => {
            list::registrations(rest, group.as_deref(), &options).await?
        }
        Command::DeleteRegistration { id } => {
            rest.call(Call::new(Method::DELETE, &["registrations", &id])).await?;
            say!("deleted the registration {id}");
        }
        Command::Refusals(options) => list::refusals(rest, &options).await?,
    }
    Ok(())
}

fn name([collection, id]: [&str; 2]) -> String {
    format!("the enrollment {}{id}", if collection == GROUPS { "group " } else { "" })
}

/// The primary and the secondary value from a repeated flag; `None` if the flag wasn't given.
fn pair(flag: &str, values: Vec<Value>) -> Result<Option<Value>, CliError> {
    match &values[..] {
        [] => Ok(None),
        [_] | [_, _] => Ok(Some(json!({ "primary": values.first(), "secondary": values.get(1) }))),
        _ => Err(CliError::Usage(format!("{flag} can be given at most twice"))),
    }
}

/// Reads a certificate. A device's own certificate must have its `registration_id` as the common name.
fn read_certificate(path: &Path, registration_id: Option<&str>) -> Result<Value, CliError> {
    let wrong = |reason: &dyn std::fmt::Display| CliError::Usage(format!("{}: {reason}", path.display()));
    let text = fleetline_saved::read(path).map_err(|error| wrong(&error))?.replace('\r', "\n");
    // Only the certificate is sent, because the file may also hold a private key.
    let blocks = x509_parser::pem::Pem::iter_from_buffer(text.as_bytes());
    let block = blocks.map_while(Result::ok).find(|block| block.label == "CERTIFICATE");
    let block = block.ok_or_else(|| {
        wrong(&"there is no certificate in PEM, which begins with -----BEGIN CERTIFICATE-----")
    })?;
    let certificate = block.parse_x509().map_err(|error| wrong(&error))?;
    let name = certificate
        .subject()
        .iter_common_name()
        .next()
        .and_then(|name| name.as_str().ok())
        .unwrap_or_default();
    if let Some(id) = registration_id.filter(|id| !id.eq_ignore_ascii_case(name)) {
        return Err(wrong(&format!(
            "the certificate's common name {name:?} must be the registration ID {id}"
        )));
    }
    Ok(json!({ "certificate": BASE64.encode(&block.contents) }))
}

impl Fields {
    fn apply(&self, [collection, id]: [&str; 2], enrollment: &mut Value) -> Result<(), CliError> {
        let registration_id = (collection == INDIVIDUALS).then_some(id);
        let certificates = self
            .certificate
            .iter()
            .map(|path| read_certificate(path, registration_id))
            .collect::<Result<_, _>>()?;
        if let Some(certificates) = pair("--certificate", certificates)? {
            let field = if collection == GROUPS { "signingCertificates" } else { "clientCertificates" };
            enrollment["attestation"] = json!({ "type": "x509", "x509": { field: certificates } });
        } else if let Some(key) = &self.tpm_key {
            enrollment["attestation"] = json!({ "type": "tpm", "tpm": { "endorsementKey": key } });
        } else if self.primary_key.is_some()
            || self.secondary_key.is_some()
            || enrollment["attestation"].is_null()
        {
            let keys = json!({ "primaryKey": self.primary_key, "secondaryKey": self.secondary_key });
            enrollment["attestation"] = json!({ "type": "symmetricKey", "symmetricKey": keys });
        }
        if let Some(tags) = &self.tags {
            enrollment["initialTwin"]["tags"] = json!(tags);
        }
        if let Some(desired) = &self.desired {
            enrollment["initialTwin"]["properties"]["desired"] = json!(desired);
        }
        if let Some(edge) = self.edge {
            enrollment["capabilities"]["iotEdge"] = edge.into();
        }
        // An enrollment that keeps its hub resets no twin, so `false` leaves it as it is.
        let keeps_hub = enrollment["reprovisionPolicy"]["updateHubAssignment"] == false;
        if let Some(resets) = self.reset_twin.filter(|resets| *resets || !keeps_hub) {
            enrollment["reprovisionPolicy"] =
                json!({ "updateHubAssignment": true, "migrateDeviceData": !resets });
        }
        self.allocation.apply(enrollment);
        for (field, value) in self.more.iter().flatten() {
            enrollment[field] = value.clone();
        }
        Ok(())
    }
}

/// Writes an enrollment unless somebody has changed it since it had this ETag, or has created it if there is no ETag.
async fn put(rest: &mut Rest, path: [&str; 2], enrollment: &Value) -> Result<(), CliError> {
    let call = Call::new(Method::PUT, &path).json(enrollment);
    let call = match enrollment["etag"].as_str() {
        Some(etag) => call.if_match(etag)?,
        None => call.header(IF_NONE_MATCH, "*")?,
    };
    rest.call(call).await.map(drop)
}

/// `own` is a field that only this kind of enrollment has a flag for, and its value.
async fn enroll(
    rest: &mut Rest,
    path: [&str; 2],
    fields: &Fields,
    own: (&str, Option<Value>),
    format: Format,
) -> Result<(), CliError> {
    let stored = rest.find(Call::new(Method::GET, &path)).await?.map(|reply| reply.json()).transpose()?;
    let verb = if stored.is_some() { "changed" } else { "created" };
    let mut enrollment = stored.unwrap_or_else(|| json!({}));
    fields.apply(path, &mut enrollment)?;
    if let (field, Some(value)) = own {
        enrollment[field] = value;
    }
    put(rest, path, &enrollment).await?;
    if !format.is_json() {
        say!("{verb} {}", name(path));
    }
    let (host, scopes) = scopes(rest).await?;
    if !format.print_json(&json!({ "id": path[1], "hostName": host, "scopes": scopes })) {
        say!("devices register at {host} with the ID scope {}", scopes.join(" or "));
    }
    Ok(())
}

async fn set_status(rest: &mut Rest, target: &Target, status: &str) -> Result<(), CliError> {
    let mut enrollment = rest.call(Call::new(Method::GET, &target.path())).await?.json()?;
    enrollment["provisioningStatus"] = status.into();
    put(rest, target.path(), &enrollment).await?;
    say!("{status} {}", name(target.path()));
    Ok(())
}

/// The hub's host name and its ID scopes.
async fn scopes(rest: &mut Rest) -> Result<(String, Vec<String>), CliError> {
    let found = rest.call(Call::new(Method::GET, &["hub", "provisioning"])).await?.json()?;
    let scopes: Vec<String> = serde_json::from_value(found["scopes"].clone()).unwrap_or_default();
    if scopes.is_empty() {
        return Err(CliError::Failed(
            "the hub has no ID scope yet\nhint: creating an enrollment generates it".to_owned(),
        ));
    }
    Ok((found["hostName"].as_str().unwrap_or_default().to_owned(), scopes))
}

/// The enrollment's own key.
async fn stored_key(rest: &mut Rest, target: &Target, secondary: bool) -> Result<String, CliError> {
    let [collection, id] = target.path();
    let found = rest
        .call(Call::new(Method::POST, &[collection, id, "attestationmechanism"]).reads())
        .await?
        .json()?;
    let key = found["symmetricKey"][if secondary { "secondaryKey" } else { "primaryKey" }].as_str();
    key.map(str::to_owned)
        .ok_or_else(|| CliError::Failed(format!("{} has no symmetric keys", name(target.path()))))
}

async fn key(rest: &mut Rest, target: &Target, secondary: bool) -> Result<String, CliError> {
    target.id.as_deref().map(check_id).transpose().map_err(CliError::Usage)?;
    let key = stored_key(rest, target, secondary).await?;
    let (Some(id), Some(_)) = (&target.id, &target.group) else { return Ok(key) };
    Ok(GroupKey::from_base64(&key).map_err(|error| CliError::Failed(error.to_string()))?.derive(id))
}

async fn rotate_key(rest: &mut Rest, target: &Target) -> Result<(), CliError> {
    // The ETag is read first, so that it covers the key too.
    let mut enrollment = rest.call(Call::new(Method::GET, &target.path())).await?.json()?;
    let old = stored_key(rest, target, false).await?;
    let mut new = [0; 64];
    getrandom::fill(&mut new).map_err(|error| CliError::Failed(format!("no random numbers: {error}")))?;
    enrollment["attestation"]["symmetricKey"] =
        json!({ "primaryKey": BASE64.encode(&new), "secondaryKey": old });
    put(rest, target.path(), &enrollment).await?;
    say!("{} has a new primary key, and the old primary key is now its secondary key", name(target.path()));
    Ok(())
}
