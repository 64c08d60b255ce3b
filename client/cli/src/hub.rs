//! Resolves the hub's address, the credential and the trusted CA for commands that use the REST API.
//!
//! A node writes `hub.json` and `hub-authority.pem` into its client directory. They provide the hub's name and the
//! policies' connection strings. `--connection-string` (or its environment variable), `--ca-file` and `--https` override
//! them.
//!
//! Invariants: only a command whose purpose is to show a secret prints it. The system's CAs are trusted only if neither
//! `--ca-file` nor the context names a CA.
//!
//! Not here: requests (`rest`), streams (`ContextArgs::connect`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use fleetline_client::rest::{Credential, parse_authorities, tls_config};
use fleetline_iothub::connection_string::ConnectionString;
use serde_json::Value;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::{CliError, ContextArgs, wait_for_node};

/// The default policy, which permits every command.
pub(crate) const POLICY: &str = "iothubowner";
/// Port of a hub whose name has none.
pub(crate) const HTTPS_PORT: u16 = 443;

/// How to reach the hub's HTTPS interface. No option is needed on a node's machine.
#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Hub")]
pub struct HubArgs {
    /// The connection string of a shared access policy. Default: that of `iothubowner`, from `hub.json` in the
    /// context directory.
    /// FLEETLINE_HUB_CONNECTION_STRING_FILE can name a file that holds it.
    #[arg(
        long,
        global = true,
        env = "FLEETLINE_HUB_CONNECTION_STRING",
        hide_env_values = true,
        value_name = "TEXT"
    )]
    pub connection_string: Option<String>,
    /// Use the context's hub with this policy from `hub.json`, instead of a connection string.
    #[arg(long, global = true, value_name = "NAME")]
    pub policy: Option<String>,
    /// The CA certificate (PEM) that verifies the hub. Default: the CA in the context directory, or else the system's CAs.
    #[arg(long = "ca-file", global = true, value_name = "FILE")]
    pub authority: Option<PathBuf>,
    /// The address to connect to. Default: the hub's host name, with the port in `hub.json` or 443. `:PORT` changes
    /// only the port.
    #[arg(long, global = true, env = "FLEETLINE_HTTPS", value_name = "HOST:PORT")]
    pub https: Option<String>,
}

fleetline_types::debug_without_secrets!(HubArgs { policy, authority, https });

/// The resolved address and credential of a hub.
#[derive(Clone)]
pub struct Hub {
    /// The hub's host name, without a port, as devices use it.
    pub name: String,
    /// Where to connect to: the host.
    pub host: String,
    /// Where to connect to: the port.
    pub port: u16,
    /// The TLS configuration with the trusted CAs.
    pub tls: Arc<ClientConfig>,
    pub(crate) credential: Credential,
    /// The cluster's other hosts, which are tried when `host` is down. They serve HTTPS on the same port, or not at
    /// all.
    pub(crate) others: Vec<String>,
    /// The context directory that named this hub. Its node may be restarting on this machine.
    pub(crate) context: Option<PathBuf>,
    /// Whether the user has left the choice of the credential and of the address to the context.
    pub(crate) is_default_policy: bool,
}

/// The fields of `hub.json` that the CLI uses.
struct HubFile {
    authority: Option<PathBuf>,
    connection_strings: BTreeMap<String, String>,
    /// Where the node serves HTTPS.
    https_port: Option<u16>,
    /// The IP address of that port, if it has its own.
    https_host: Option<String>,
    /// The HTTPS port for links. This and the following ports are as clients outside the node's container see them.
    public_https_port: Option<u16>,
    /// Where it serves HTTP without TLS.
    plain_port: Option<u16>,
    /// Where it serves AMQP with TLS.
    amqp_port: Option<u16>,
    /// Where it serves MQTT with TLS.
    mqtt_port: Option<u16>,
}

impl HubArgs {
    /// Finds the hub.
    ///
    /// # Errors
    /// The file that is missing or unreadable, with a hint.
    pub fn find(&self, context: &ContextArgs) -> Result<Hub, CliError> {
        let text = self.text(&context.context)?;
        let parsed = parse(&text)?;
        let tls = self.trust(&context.context)?;
        let (name, port) = split_port(&parsed.host_name)?;
        let port = port.or_else(|| self.file_of_node(&context.context)?.https_port);
        let mut host = name.clone();
        let mut port = port.unwrap_or(HTTPS_PORT);
        if let Some(https) = &self.https {
            let (other, Some(given)) = split_port(https)? else {
                return Err(CliError::Usage(format!(
                    "--https {https}: write it like localhost:8443 or :8443"
                )));
            };
            port = given;
            if !other.is_empty() {
                host = other;
            }
        }
        let credential = credential(&text, &parsed)?;
        let others = match self.file_of_node(&context.context).filter(|_| self.https.is_none()) {
            Some(file) => other_hosts(file.https_host, &context.context, &host),
            None => Vec::new(),
        };
        let context = self.file_of_node(&context.context).map(|_| context.context.clone());
        let is_default_policy =
            self.policy.is_none() && self.connection_string.is_none() && self.https.is_none();
        Ok(Hub { name, host, port, tls, credential, others, context, is_default_policy })
    }

    /// The hub of a node's context directory, if that node serves HTTPS.
    pub(crate) fn of_context(context: &ContextArgs) -> Option<Hub> {
        let args = HubArgs::default();
        args.file_of_node(&context.context)?.https_port.and_then(|_| args.find(context).ok())
    }

    /// The connection string to use.
    pub(crate) fn text(&self, folder: &Path) -> Result<String, CliError> {
        if let (Some(text), None) = (&self.connection_string, &self.policy) {
            return Ok(text.trim().to_owned());
        }
        let policy = self.policy.as_deref().unwrap_or(POLICY);
        wait_for_node::wait_for_node(folder);
        let file = HubFile::read(folder)?;
        let known: Vec<&str> = file.connection_strings.keys().map(String::as_str).collect();
        let known = known.join(", ");
        file.connection_strings.get(policy).cloned().ok_or_else(|| {
            CliError::Failed(format!(
                "no policy {policy} in {}\nhint: the policies there are {known}",
                HubFile::path(folder).display()
            ))
        })
    }

    /// The node's `hub.json`, unless a connection string was given explicitly.
    fn file_of_node(&self, folder: &Path) -> Option<HubFile> {
        if self.connection_string.is_some() && self.policy.is_none() {
            None
        } else {
            HubFile::read(folder).ok()
        }
    }

    /// Where browsers reach that node with HTTPS, unless `--https` overrides it.
    pub(crate) fn public_https_port(&self, folder: &Path) -> Option<u16> {
        self.file_of_node(folder).filter(|_| self.https.is_none())?.public_https_port
    }

    /// Where that node serves HTTP without TLS, if it does.
    pub(crate) fn plain_port(&self, folder: &Path) -> Option<u16> {
        self.file_of_node(folder)?.plain_port
    }

    /// Where that node serves AMQP with TLS, if it does.
    pub(crate) fn amqp_port(&self, folder: &Path) -> Option<u16> {
        self.file_of_node(folder)?.amqp_port
    }

    /// Where that node serves MQTT with TLS, if it does.
    pub(crate) fn mqtt_port(&self, folder: &Path) -> Option<u16> {
        self.file_of_node(folder)?.mqtt_port
    }

    fn trust(&self, folder: &Path) -> Result<Arc<ClientConfig>, CliError> {
        Ok(tls_config(self.roots(folder, || rustls_native_certs::load_native_certs().certs)?))
    }

    /// The CAs to trust. A node with `front_certificate` names none, because that certificate is usually from a public CA.
    fn roots(
        &self,
        folder: &Path,
        system: impl FnOnce() -> Vec<CertificateDer<'static>>,
    ) -> Result<RootCertStore, CliError> {
        let mut roots = RootCertStore::empty();
        let path = match self.authority_path(folder) {
            Ok(path) => path,
            Err(missing) => {
                if !HubFile::read(folder).is_ok_and(|file| file.authority.is_some()) {
                    roots.add_parsable_certificates(system());
                }
                return if roots.is_empty() { Err(missing) } else { Ok(roots) };
            }
        };
        let wrong = |error: &dyn std::fmt::Display| {
            CliError::Failed(format!("CA certificate {} can't be read: {error}", path.display()))
        };
        let pem = fleetline_saved::read(&path).map_err(|error| wrong(&error))?;
        parse_authorities(&pem).map_err(|error| wrong(&error))
    }

    pub(crate) fn authority_path(&self, folder: &Path) -> Result<PathBuf, CliError> {
        if let Some(path) = &self.authority {
            return Ok(path.clone());
        }
        // The path in the file is absolute, so it is wrong in a copied directory. Prefer the certificate next to the
        // file.
        let beside = folder.join("hub-authority.pem");
        if beside.is_file() {
            return Ok(beside);
        }
        let named = HubFile::read(folder).ok().and_then(|file| file.authority);
        named.filter(|path| path.is_file()).ok_or_else(|| {
            CliError::Failed(format!(
                "no CA certificate to trust: {} does not exist\nhint: give the certificate of the CA \
                 that signed the hub's certificate with --ca-file FILE",
                beside.display()
            ))
        })
    }
}

impl HubFile {
    fn path(folder: &Path) -> PathBuf {
        folder.join("hub.json")
    }

    fn read(folder: &Path) -> Result<HubFile, CliError> {
        let path = HubFile::path(folder);
        let wrong = |error: String| {
            CliError::Failed(format!(
                "{} can't be read: {error}\nhint: a node writes it (`fleetline serve`); give its \
                 client directory with --context, or give --connection-string and --ca-file",
                path.display()
            ))
        };
        let text = fleetline_saved::read(&path).map_err(|error| wrong(error.to_string()))?;
        let json: Value = serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))?;
        let strings = json["connectionStrings"].as_object();
        let strings = strings.ok_or_else(|| wrong("it has no connectionStrings".to_owned()))?;
        let string = |(name, text): (&String, &Value)| Some((name.clone(), text.as_str()?.to_owned()));
        let port_in =
            |list: &str, name: &str| json[list][name].as_u64().and_then(|port| u16::try_from(port).ok());
        let port = |name: &str| port_in("publicPorts", name).or(port_in("ports", name));
        Ok(HubFile {
            authority: json["authority"].as_str().map(|path| folder.join(path)),
            connection_strings: strings.iter().filter_map(string).collect(),
            https_port: port_in("ports", "https"),
            https_host: json["httpsAddress"].as_str().and_then(|address| Some(split_port(address).ok()?.0)),
            public_https_port: port("https"),
            plain_port: port("httpPlain"),
            amqp_port: port("amqp"),
            mqtt_port: port("mqtt"),
        })
    }
}

/// The hosts to try after `host`: the node's own HTTPS address, and the hosts in the context's `endpoints`.
fn other_hosts(own: Option<String>, folder: &Path, host: &str) -> Vec<String> {
    let text = fleetline_saved::read(folder.join("endpoints")).unwrap_or_default();
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let mut hosts: Vec<String> = Vec::new();
    for found in own.as_deref().into_iter().chain(lines.filter_map(|line| Some(line.rsplit_once(':')?.0))) {
        if found != host && !hosts.iter().any(|known| known == found) {
            hosts.push(found.to_owned());
        }
    }
    hosts
}

pub(crate) fn parse(text: &str) -> Result<ConnectionString, CliError> {
    ConnectionString::parse(text).map_err(|error| {
        CliError::Usage(format!(
            "{error}\nhint: a policy's reads HostName=…;SharedAccessKeyName=…;SharedAccessKey=…"
        ))
    })
}

fn credential(text: &str, parsed: &ConnectionString) -> Result<Credential, CliError> {
    Credential::of_policy(text).map_err(|error| match parsed.device_id {
        Some(_) => CliError::Usage(format!(
            "{error}\nhint: `fleetline connection-string` prints it on a node's machine"
        )),
        None => error.into(),
    })
}

/// Splits `host[:port]`. An IPv6 address is written in brackets, which are kept.
pub(crate) fn split_port(text: &str) -> Result<(String, Option<u16>), CliError> {
    Ok(fleetline_client::rest::split_port(text)?)
}

impl Hub {
    /// The hub of a node in this process. It has no address, and trusts no server.
    pub(crate) fn in_process(connection_string: &str) -> Result<Hub, CliError> {
        let parsed = parse(connection_string)?;
        let name = parsed.host_name.clone();
        let credential = credential(connection_string, &parsed)?;
        let tls = tls_config(RootCertStore::empty());
        Ok(Hub {
            name,
            host: String::new(),
            port: 0,
            tls,
            credential,
            others: Vec::new(),
            context: None,
            is_default_policy: false,
        })
    }

    /// The same hub, with the credential of one of its devices.
    pub(crate) fn as_device(&self, device: &str, key: &str) -> Result<Hub, CliError> {
        let credential = Credential::of_device(&self.name, device, key)
            .map_err(|error| CliError::Failed(error.to_string()))?;
        Ok(Hub { credential, ..self.clone() })
    }
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::sas::{SasKey, SasToken};

    use super::*;

    const OWNER: &str = "HostName=hub;SharedAccessKeyName=iothubowner;SharedAccessKey=c2VjcmV0";

    fn folder() -> (tempfile::TempDir, ContextArgs) {
        let folder = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(["hub".to_owned()]).unwrap();
        std::fs::write(folder.path().join("hub-authority.pem"), made.cert.pem()).unwrap();
        let reader = OWNER.replace("iothubowner", "registryRead");
        let json = serde_json::json!({
            "hostName": "hub", "authority": "/gone/ca.pem", "ports": {"mqtt": 8883, "https": 8444},
            "connectionStrings": {"iothubowner": OWNER, "registryRead": reader},
        });
        std::fs::write(folder.path().join("hub.json"), json.to_string()).unwrap();
        let context = ContextArgs { context: folder.path().to_owned() };
        (folder, context)
    }

    fn owner() -> HubArgs {
        HubArgs::default()
    }

    /// The folder of a node is enough, also after it was copied: the CA beside the file counts.
    #[test]
    fn a_folder_is_enough() {
        let (_folder, context) = folder();
        let hub = owner().find(&context).unwrap();
        assert_eq!((hub.name.as_str(), hub.host.as_str(), hub.port), ("hub", "hub", 8444));
        std::fs::write(context.context.join("endpoints"), "hub:1\nn2:4433 # two\nn2:5\n\n[::3]:4433\n")
            .unwrap();
        assert_eq!(owner().find(&context).unwrap().others, ["n2", "[::3]"]);
        let elsewhere = HubArgs { https: Some(":9".to_owned()), ..owner() }.find(&context).unwrap();
        assert_eq!((elsewhere.port, elsewhere.others.len()), (9, 0));
        let token = SasToken::parse(&hub.credential.token()).unwrap();
        assert!(token.verify(&SasKey::from_base64("c2VjcmV0").unwrap()));
        assert_eq!((token.resource.as_str(), token.policy.as_deref()), ("hub", Some("iothubowner")));
        let device = hub.as_device("d", "a2V5").unwrap();
        let token = SasToken::parse(&device.credential.token()).unwrap();
        assert!(token.verify(&SasKey::from_base64("a2V5").unwrap()));
        assert_eq!((token.resource.as_str(), token.policy), ("hub/devices/d", None));
    }

    /// Where to connect to: the port of the name, else 443, and --https before both. Tokens and devices
    /// get the name without port.
    #[test]
    fn addresses() {
        let (_folder, context) = folder();
        for (name, https, expected) in [
            ("hub", None, Some(("hub", "hub", 443))),
            ("hub:8443", None, Some(("hub", "hub", 8443))),
            ("hub", Some(":8443"), Some(("hub", "hub", 8443))),
            ("hub:1", Some("127.0.0.1:8443"), Some(("hub", "127.0.0.1", 8443))),
            ("[::1]", Some("[::1]:8443"), Some(("[::1]", "[::1]", 8443))),
            ("hub", Some("other"), None),
            ("hub", Some("::1"), None),
            ("hub", Some("other:x"), None),
        ] {
            let text = OWNER.replace("HostName=hub", &format!("HostName={name}"));
            let args = HubArgs { connection_string: Some(text), https: https.map(str::to_owned), ..owner() };
            let found = args.find(&context).ok();
            let found = found.as_ref().map(|hub| (hub.name.as_str(), hub.host.as_str(), hub.port));
            assert_eq!(found, expected, "{name} {https:?}");
        }
    }

    /// Each obstacle says what to do.
    #[test]
    fn obstacles() {
        let (folder, context) = folder();
        let error = |args: HubArgs, context: &ContextArgs| args.find(context).err().unwrap();
        let with = |text: &str| HubArgs { connection_string: Some(text.to_owned()), ..owner() };
        for (args, part, code) in [
            (
                HubArgs { policy: Some("x".to_owned()), ..with("") },
                "policies there are iothubowner, registryRead",
                1,
            ),
            (
                with("HostName=hub;DeviceId=d;SharedAccessKey=a2V5"),
                "a policy's connection string is needed",
                2,
            ),
            (with("HostName=hub;SharedAccessKeyName=x"), "no SharedAccessKey", 2),
            (with("secret"), "HostName=…", 2),
            (HubArgs { authority: Some("/gone.pem".into()), ..owner() }, "/gone.pem", 1),
            (HubArgs { authority: Some(folder.path().join("hub.json")), ..owner() }, "no certificate", 1),
        ] {
            let error = error(args, &context);
            assert!(error.to_string().contains(part), "{error}");
            assert_eq!(error.exit_code(), code);
            assert!(!error.to_string().contains("secret"), "{error}");
        }
        let empty = tempfile::tempdir().unwrap();
        let nowhere = ContextArgs { context: empty.path().to_owned() };
        assert!(error(owner(), &nowhere).to_string().contains("fleetline serve"));
        assert!(with(OWNER).roots(empty.path(), Vec::new).unwrap_err().to_string().contains("--ca-file"));
    }

    #[test]
    fn the_system_is_trusted_only_if_no_ca_is_named() {
        let (folder, _) = folder();
        let public = rcgen::generate_simple_self_signed(["public".to_owned()]).unwrap();
        let system = || vec![public.cert.der().clone(); 2];
        let count = || owner().roots(folder.path(), system).ok().map(|roots| roots.len());
        assert_eq!(count(), Some(1));
        std::fs::remove_file(folder.path().join("hub-authority.pem")).unwrap();
        assert_eq!(count(), None);
        std::fs::write(folder.path().join("hub.json"), r#"{"connectionStrings":{}}"#).unwrap();
        assert_eq!(count(), Some(2));
    }
}
