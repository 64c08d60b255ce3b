//! Reads and validates the certificate files of this node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use fleetline_config::NodeConfig;
use fleetline_pki::{
    AuthError, CertFolder, LiveKey, Role, RsaPair, TlsBundle, certified_key, node_name, read_pem,
};
use fleetline_types::NodeId;

use crate::error::NodeError;

/// The files that hold the certificates.
pub(super) struct Files {
    /// `certs` in the data directory.
    pub(super) folder: CertFolder,
    /// The CA, certificate and key from an external PKI.
    pub(super) own: Option<[PathBuf; 3]>,
    crl: Option<PathBuf>,
    /// The certificate and key of the device front ends.
    pub(super) front: Option<[PathBuf; 2]>,
    /// The administrator's certificate. `wiring/client_context.rs` writes it. Only its expiry is read here.
    pub(super) administrator: PathBuf,
}

/// The contents of the files.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFiles {
    pub(super) bundle: TlsBundle,
    pub(super) crl: Option<String>,
    pub(super) front: Option<(String, String)>,
}

impl Files {
    pub(super) fn new(config: &NodeConfig, folder: CertFolder) -> Files {
        let set = |path: &Path| (!path.as_os_str().is_empty()).then(|| path.to_owned());
        let both = |one: &Path, other: &Path| Some([set(one)?, set(other)?]);
        let pair = both(&config.tls_certificate, &config.tls_key);
        Files {
            folder,
            own: set(&config.tls_authority)
                .zip(pair)
                .map(|(authority, [certificate, key])| [authority, certificate, key]),
            crl: set(&config.tls_crl),
            front: both(&config.front_certificate, &config.front_key),
            administrator: config.data.join("client/client.pem"),
        }
    }

    /// Whether the front ends use the node's certificate from the cluster's CA.
    pub(super) fn uses_node_certificate(&self) -> bool {
        self.own.is_none() && self.front.is_none()
    }

    /// Loads the stored RSA certificate if it is still valid, and adds it to the front ends' keys.
    pub(super) fn rsa(&self, front: &LiveKey) -> Result<Option<RsaPair>, AuthError> {
        let found = if self.uses_node_certificate() { RsaPair::load(self.folder.clone())? } else { None };
        if let Some(pair) = &found {
            front.set_beside(Some(certified_key(&pair.certificate_pem, &pair.key_pem)?));
        }
        Ok(found)
    }

    /// Reads all configured files. `stored` is the node's bundle, which is used if no external one is configured.
    pub(super) fn read(&self, stored: Option<&TlsBundle>) -> Result<PemFiles, NodeError> {
        let read = |key: &str, path: &Path, secret| {
            read_pem(path, secret).map_err(|error| NodeError::Certificates(format!("{key}: {error}")))
        };
        let bundle = match (&self.own, stored) {
            (Some([authority, certificate, key]), _) => TlsBundle {
                authority_pem: read("tls_authority", authority, false)?,
                certificate_pem: read("tls_certificate", certificate, false)?,
                key_pem: read("tls_key", key, true)?,
            },
            (None, Some(stored)) => stored.clone(),
            (None, None) => return Err(NodeError::Certificates("node has none".to_owned())),
        };
        let crl = self.crl.as_ref().map(|path| read("tls_crl", path, false)).transpose()?;
        let front = match &self.front {
            Some([certificate, key]) => {
                Some((read("front_certificate", certificate, false)?, read("front_key", key, true)?))
            }
            None => None,
        };
        Ok(PemFiles { bundle, crl, front })
    }

    /// Checks that peers will accept this node's certificate. Returns the key of the device front ends.
    pub(super) fn check(
        &self,
        texts: &PemFiles,
        cluster: &str,
        node: NodeId,
        now: SystemTime,
    ) -> Result<Arc<rustls::sign::CertifiedKey>, NodeError> {
        let bundle = &texts.bundle;
        let name = node_name(node, cluster);
        bundle.check(cluster, &Role::Node(node)).map_err(|error| {
            let fix = match self.own {
                Some(_) => format!(
                    "; it must have exactly one such DNS name, {name}, and extended key usage of client and server"
                ),
                None => String::new(),
            };
            NodeError::Certificates(format!("{}{error}{fix}", self.origin()))
        })?;
        // A certificate from the cluster's CA may have expired while the node was down. It will be renewed.
        if self.own.is_some() || texts.crl.is_some() {
            bundle.verify(texts.crl.as_deref(), now).map_err(|error| self.wrong(&error))?;
        }
        match &texts.front {
            Some((certificate, key)) => certified_key(certificate, key)
                .map_err(|error| NodeError::Certificates(format!("front_certificate, front_key: {error}"))),
            None => {
                certified_key(&bundle.certificate_pem, &bundle.key_pem).map_err(|error| self.wrong(&error))
            }
        }
    }

    /// The options that may have caused an error in the node's certificate or CA.
    fn origin(&self) -> String {
        let own = self.own.as_ref().map(|[authority, certificate, _]| {
            format!("tls_certificate = {}, tls_authority = {}", certificate.display(), authority.display())
        });
        let crl = self.crl.as_ref().map(|path| format!("tls_crl = {}", path.display()));
        let options: Vec<String> = own.into_iter().chain(crl).collect();
        if options.is_empty() { String::new() } else { format!("{}: ", options.join(", ")) }
    }

    pub(super) fn wrong(&self, error: &AuthError) -> NodeError {
        NodeError::Certificates(format!("{}{error}", self.origin()))
    }
}
