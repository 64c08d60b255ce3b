//! The files in `client/`, from which the CLI and other programs on this machine learn how to reach the hub.
//!
//! `wiring/client_context.rs` keeps them up to date.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use fleetline_access::policy::Policy;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::migration;

use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, FrontPorts};
use crate::storage::files::{remove_if_present, write_atomically};

/// The file in `certs` with the administrator's certificate and key, for when `client` isn't on the disk.
const ADMINISTRATOR: &str = "administrator.pem";
/// The inputs for `client/hub.json`.
pub(crate) struct HubContext {
    /// The hub's name.
    pub(crate) host: String,
    /// The ports of this node's front ends.
    pub(crate) ports: FrontPorts,
    /// The same ports as clients outside a container see them.
    pub(crate) public_ports: FrontPorts,
    /// The address of the HTTPS port, if no host in `endpoints` leads there without DNS.
    pub(crate) https_address: Option<SocketAddr>,
    /// The address of the operations port.
    pub(crate) operations: SocketAddr,
    /// The value of the setting `policies`. Empty if there are none.
    pub(crate) policies: Bytes,
    /// The connection string of the SignalR hubs. `None` until their keys exist.
    pub(crate) realtime: Option<String>,
    /// The CA to trust. `None` for an external CA, for which no file is written.
    pub(crate) authority_pem: Option<String>,
}

fleetline_types::debug_without_secrets!(HubContext { host, ports, public_ports, operations });

impl DataDir {
    /// The stored administrator's certificate and key, for when `client` isn't on the disk.
    pub(crate) fn administrator(&self) -> Option<(String, String)> {
        self.sealer()?;
        self.certs().load_pair(ADMINISTRATOR).ok().flatten()
    }

    /// Writes what a client on this machine needs to connect.
    ///
    /// # Errors
    /// When it can't be written.
    pub fn write_client_context(
        &self,
        endpoints: &[String],
        authority_pem: &str,
        certificate_pem: &str,
        key_pem: &str,
    ) -> Result<(), NodeError> {
        self.write_endpoints(endpoints, authority_pem)?;
        if self.sealer().is_some() {
            let stored = self.certs().store_pair(ADMINISTRATOR, certificate_pem, key_pem);
            stored.map_err(|error| NodeError::Certificates(error.to_string()))?;
        }
        write_atomically(&self.path("client/client.pem"), certificate_pem.as_bytes(), 0o644)?;
        write_atomically(&self.path("client/client.key"), key_pem.as_bytes(), 0o600)
    }

    /// Writes the endpoints and the CA for local clients. With an external PKI, clients bring their own certificate.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write_endpoints(&self, endpoints: &[String], authority_pem: &str) -> Result<(), NodeError> {
        self.write_addresses(endpoints)?;
        self.write_authority(authority_pem)
    }

    /// Writes the CA that local clients trust.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write_authority(&self, authority_pem: &str) -> Result<(), NodeError> {
        write_atomically(&self.path("client/authority.pem"), authority_pem.as_bytes(), 0o644)
    }

    /// Writes the endpoints for local clients as `host:port`, in order of preference.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write_addresses(&self, endpoints: &[String]) -> Result<(), NodeError> {
        // Several tasks write this file, and would share its temporary file.
        static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _writing = WRITING.lock();
        write_atomically(&self.path("client/endpoints"), (endpoints.join("\n") + "\n").as_bytes(), 0o644)
    }

    /// Writes what a local device or service needs: the hub's name and ports, the CA, and a connection string for each
    /// policy.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write_hub_context(&self, hub: &HubContext) -> Result<(), NodeError> {
        let path = self.path("client/hub.json");
        let host = &hub.host;
        let policies: BTreeMap<String, Policy> = if hub.policies.is_empty() {
            BTreeMap::new()
        } else {
            serde_json::from_slice(&migration::current(POLICIES.name, &hub.policies))
                .map_err(|error| NodeError::data(&path, error))?
        };
        let string = |(name, policy): (&String, &Policy)| {
            let key = &policy.primary_key;
            let text = format!("HostName={host};SharedAccessKeyName={name};SharedAccessKey={key}");
            (name.clone(), serde_json::Value::from(text))
        };
        let strings: serde_json::Map<String, serde_json::Value> = policies.iter().map(string).collect();
        let authority = self.path("client/hub-authority.pem");
        let mut context =
            serde_json::json!({ "hostName": host, "ports": hub.ports, "connectionStrings": strings });
        context["publicPorts"] = serde_json::json!(hub.public_ports);
        context["operations"] = hub.operations.to_string().into();
        if let Some(address) = hub.https_address {
            context["httpsAddress"] = address.to_string().into();
        }
        if let Some(realtime) = &hub.realtime {
            context["realtime"] = realtime.as_str().into();
        }
        match &hub.authority_pem {
            Some(pem) => {
                write_atomically(&authority, pem.as_bytes(), 0o644)?;
                let authority = std::path::absolute(&authority).unwrap_or(authority);
                context["authority"] = authority.display().to_string().into();
            }
            // Remove an outdated file.
            None => remove_if_present(&authority).map_err(|error| NodeError::data(&authority, error))?,
        }
        let text = serde_json::to_vec_pretty(&context).map_err(|error| NodeError::data(&path, error))?;
        write_atomically(&path, &text, 0o600)
    }
}

#[cfg(test)]
mod tests {
    use fleetline_access::policy::default_policies;
    use fleetline_env::memory::SeededEntropy;

    use super::*;

    /// Clients find the ports, the connection strings and the CA. Disabled ports and deleted policies are no longer listed.
    #[test]
    fn hub_contexts() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let read = || -> serde_json::Value {
            serde_json::from_slice(&std::fs::read(data.path("client/hub.json")).unwrap()).unwrap()
        };
        let policies = |key: &str| Bytes::from(serde_json::to_vec(&default_policies(|| key.into())).unwrap());
        let mut hub = HubContext {
            host: "hub.example".into(),
            ports: FrontPorts { mqtt: Some(8883), https: Some(8443), ..FrontPorts::default() },
            public_ports: FrontPorts::default(),
            https_address: None,
            operations: ([127, 0, 0, 1], 4480).into(),
            policies: policies("a2V5"),
            realtime: None,
            authority_pem: Some("pem".into()),
        };
        data.write_hub_context(&hub).unwrap();
        let first = read();
        assert_eq!(first["ports"], serde_json::json!({ "mqtt": 8883, "https": 8443 }));
        assert_eq!(std::fs::read(first["authority"].as_str().unwrap()).unwrap(), b"pem");
        let service =
            |key: &str| format!("HostName=hub.example;SharedAccessKeyName=service;SharedAccessKey={key}");
        assert_eq!(first["connectionStrings"]["service"], service("a2V5"));
        (hub.policies, hub.authority_pem) = (policies("bmV3"), None);
        data.write_hub_context(&hub).unwrap();
        assert_eq!(read()["connectionStrings"]["service"], service("bmV3"));
        assert!(read().get("authority").is_none() && !data.path("client/hub-authority.pem").exists());
        hub.policies = Bytes::from_static(b"[]");
        assert!(data.write_hub_context(&hub).is_err());
        assert_eq!(read()["connectionStrings"]["service"], service("bmV3"));
    }
}
