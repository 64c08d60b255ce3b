//! The certificates of this node, from the cluster's CA or an external PKI. They are reloaded when their files change.
//!
//! They are loaded at the start, before any port is opened. `refresh` checks the files every 30 seconds and on SIGHUP. It
//! renews a certificate from the cluster's CA after two thirds of its lifetime, when a host name is missing from it, or
//! after a CA rotation. Every node has the CA's key in its control state, so it renews its own certificate, even after a
//! long absence.
//!
//! Invariants:
//! 1. New files are validated completely before they are used. Invalid files change nothing, and `FileWatch` reports them.
//! 2. `node.json` holds the cluster id and node id before certificates are loaded. So the name that an external certificate
//!    must have is known and fixed. A node that has lost its data directory gets a new cluster id, and can't create an empty
//!    cluster under the old one.
//!
//! Device certificates are handled in `broker/hub`.

mod app_hosts;
mod expiry;
mod files;
pub(crate) mod refresh;
mod rsa;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use fleetline_config::NodeConfig;
use fleetline_outbound::reload::FileWatch;
use fleetline_pki::{
    AuthError, Authority, CertFolder, DataCerts, Lifetime, LiveKey, LiveTls, Role, RsaPair, TlsBundle,
    hosts_of,
};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::app_hosts::AppCertificates;
use self::files::{Files, PemFiles};
use crate::error::NodeError;
use crate::pki::ca_rotation::{Authorities, is_signed_by};
use crate::storage::data_dir::Identity;

/// The maximum size of a TLS record.
const TLS_RECORD_MAX: usize = 16 << 10;

/// The certificates in use.
pub(crate) struct Certificates {
    files: Files,
    file_watch: FileWatch,
    cluster: String,
    node: NodeId,
    /// The host names that the node's certificate must contain.
    hosts: Mutex<Vec<String>>,
    live: LiveTls,
    front: Arc<LiveKey>,
    /// Chooses between `front` and the certificate of a function app.
    apps: Arc<AppCertificates>,
    /// The additional certificate for clients that support only RSA.
    rsa: Mutex<Option<RsaPair>>,
    /// Notified when the first RSA-only client connects before that certificate exists.
    rsa_wanted: Arc<Notify>,
    /// Changes after each attempt to create the RSA certificate.
    rsa_attempted: watch::Sender<()>,
    /// The maximum size of the TLS records that the front ends send. `None` means the default of TLS.
    record_max: Option<usize>,
    /// Set on the node that created the cluster, whose data directory has the CA's key.
    authority: Option<Authority>,
    texts: Mutex<PemFiles>,
    /// The last warning that was logged.
    warning: Mutex<String>,
}

impl Certificates {
    /// Loads the files that `config` names, or those in `folder`. Missing files in `folder` are created.
    ///
    /// # Errors
    /// If a file can't be read or doesn't match this node. The message names the option and the expected content.
    pub(crate) fn open(
        config: &NodeConfig,
        folder: impl Into<CertFolder>,
        identity: &Identity,
        hosts: &[String],
    ) -> Result<Arc<Certificates>, NodeError> {
        let files = Files::new(config, folder.into());
        let cluster = identity.cluster.clone();
        let node = identity.node_id();
        let (stored, authority) = match files.own {
            Some(_) => (None, None),
            None => {
                let made = DataCerts::load_or_create(files.folder.clone(), &cluster, node, hosts);
                let made = made.map_err(|error| NodeError::Certificates(error.to_string()))?;
                (Some(made.bundle), made.authority)
            }
        };
        let texts = files.read(stored.as_ref())?;
        let front = files.check(&texts, &cluster, node, SystemTime::now())?;
        let live = LiveTls::new(&texts.bundle, texts.crl.as_deref()).map_err(|error| files.wrong(&error))?;
        let front = LiveKey::new(front);
        let rsa = files.rsa(&front).unwrap_or_else(|error| {
            tracing::warn!(%error, "the certificate for RSA-only clients is created again");
            None
        });
        let rsa_wanted = Arc::new(Notify::new());
        let tell = rsa_wanted.clone();
        front.when_unsuited(move || tell.notify_one());
        let record_max =
            usize::try_from(config.tls_record_max.0).ok().filter(|bytes| *bytes < TLS_RECORD_MAX);
        Ok(Arc::new_cyclic(|this| Certificates {
            apps: Arc::new(AppCertificates::new(front.clone(), this.clone())),
            files,
            file_watch: FileWatch::new("this node's certificates"),
            rsa: Mutex::new(rsa),
            rsa_wanted,
            rsa_attempted: watch::Sender::new(()),
            record_max,
            cluster,
            node,
            hosts: Mutex::new(hosts.to_vec()),
            live,
            front,
            authority,
            texts: Mutex::new(texts),
            warning: Mutex::default(),
        }))
    }

    /// The TLS configuration for peers and the native front end.
    pub(crate) fn live(&self) -> &LiveTls {
        &self.live
    }

    /// `config`, with the device front ends' certificate that is current at each handshake.
    pub(crate) fn of_front(&self, config: &rustls::ServerConfig) -> Arc<rustls::ServerConfig> {
        let mut config = config.clone();
        config.cert_resolver = self.apps.clone();
        config.max_fragment_size = self.record_max;
        Arc::new(config)
    }

    /// The current certificate and key of the device front ends, as PEM.
    pub(crate) fn front_pem(&self) -> (String, String) {
        let texts = self.texts.lock();
        let of_node = || (texts.bundle.certificate_pem.clone(), texts.bundle.key_pem.clone());
        texts.front.clone().unwrap_or_else(of_node)
    }

    /// Whether the device front ends use a certificate that doesn't come from the node's CA.
    pub(crate) fn has_own_front(&self) -> bool {
        self.files.front.is_some()
    }

    /// The CAs of an external PKI. `None` if the cluster has its own CA.
    pub(crate) fn own_authority(&self) -> Option<String> {
        self.files.own.as_ref().map(|_| self.texts.lock().bundle.authority_pem.clone())
    }

    /// The CA's certificate and key for a new cluster, if this node may create one. The key is empty with an external PKI.
    pub(crate) fn authority_for_new_cluster(&self) -> Option<(String, String)> {
        let made = || self.authority.as_ref().map(|made| (made.certificate_pem().to_owned(), made.key_pem()));
        self.own_authority().map(|authority| (authority, String::new())).or_else(made)
    }

    /// Adds host names that the certificate must contain.
    pub(crate) fn add_host_names(&self, names: impl IntoIterator<Item = String>) {
        let mut hosts = self.hosts.lock();
        for name in names {
            if !hosts.contains(&name) {
                hosts.push(name);
            }
        }
    }

    /// The first of this node's host names that a certificate lacks.
    fn lacks(&self, certificate_pem: &str) -> Option<String> {
        let named = hosts_of(certificate_pem).ok()?;
        let is = |one: &str, other: &str| match (one.parse::<IpAddr>(), other.parse::<IpAddr>()) {
            (Ok(one), Ok(other)) => one == other,
            _ => one.eq_ignore_ascii_case(other),
        };
        let hosts = self.hosts.lock();
        hosts.iter().find(|host| !named.iter().any(|name| is(name, host))).cloned()
    }

    /// Reloads the files. Returns whether they have changed. This call blocks.
    ///
    /// # Errors
    /// If the files are invalid. The previous certificates stay in use.
    pub(crate) fn reload(&self, now: SystemTime) -> Result<bool, NodeError> {
        let in_use = self.texts.lock().clone();
        let read = || self.files.read(self.files.own.is_none().then_some(&in_use.bundle));
        self.file_watch.check(&in_use, read, |mut found| {
            let mut texts = self.texts.lock();
            if self.files.own.is_none() {
                // It may have been renewed meanwhile.
                found.bundle = texts.bundle.clone();
            }
            self.take(&found, now)?;
            *texts = found;
            Ok(())
        })
    }

    /// Adopts the cluster's trusted CAs, and renews the node's certificate if it is due or the signing CA has changed. Does
    /// nothing with an external PKI. Returns whether anything changed.
    ///
    /// # Errors
    /// If the certificate can't be created or stored.
    pub(crate) fn renew(&self, authorities: &Authorities, now: SystemTime) -> Result<bool, NodeError> {
        let wrong = |error: AuthError| NodeError::Certificates(format!("renewal: {error}"));
        let mut texts = self.texts.lock();
        let former = &texts.bundle;
        let due = expiry::needs_renewal(&Lifetime::of(&former.certificate_pem).map_err(wrong)?, now)
            || self.lacks(&former.certificate_pem).is_some()
            || !is_signed_by(&authorities.signing, former, now);
        let trusts = former.authority_pem.trim() == authorities.trusted.trim();
        if self.files.own.is_some() || (trusts && !due) {
            return Ok(false);
        }
        let own = if due {
            let mut hosts = hosts_of(&former.certificate_pem).map_err(wrong)?;
            hosts.extend(self.hosts.lock().iter().cloned());
            authorities
                .signer()
                .and_then(|signer| signer.issue(&Role::Node(self.node), &hosts))
                .map_err(wrong)?
        } else {
            former.clone()
        };
        let bundle = TlsBundle { authority_pem: authorities.trusted.clone(), ..own };
        let renewed = PemFiles { bundle, ..texts.clone() };
        self.files.check(&renewed, &self.cluster, self.node, now)?;
        DataCerts::store(self.files.folder.clone(), &renewed.bundle, None).map_err(wrong)?;
        self.take(&renewed, now)?;
        *texts = renewed;
        Ok(true)
    }

    /// Validates the contents of the files, and starts using them.
    fn take(&self, texts: &PemFiles, now: SystemTime) -> Result<(), NodeError> {
        let front = self.files.check(texts, &self.cluster, self.node, now)?;
        let replaced = self.live.replace(&texts.bundle, texts.crl.as_deref());
        replaced.map_err(|error| self.files.wrong(&error))?;
        self.front.set(front);
        self.apps.clear();
        Ok(())
    }

    /// Whether adopting `authorities` would change which CAs this node trusts, or which of them signs.
    fn would_change_authorities(&self, authorities: &Authorities) -> bool {
        self.files.own.is_none()
            && !authorities.signing.key.is_empty()
            && self.texts.lock().bundle.authority_pem.trim() != authorities.trusted.trim()
    }

    /// Whether this node trusts and presents the certificates that `authorities` requires.
    fn follows(&self, authorities: &Authorities, now: SystemTime) -> bool {
        let bundle = &self.texts.lock().bundle;
        bundle.authority_pem.trim() == authorities.trusted.trim()
            && is_signed_by(&authorities.signing, bundle, now)
    }

    /// Checks the files and the expiry once. `authorities` are the cluster's CAs, if they are known yet.
    pub(crate) fn refresh(&self, authorities: Option<&Authorities>, now: SystemTime) {
        self.apps.forget_due(now);
        let mut warning = String::new();
        drop(self.reload(now));
        let ours = authorities.filter(|found| !found.signing.key.is_empty() && self.files.own.is_none());
        if let Some(authorities) = ours {
            match self.renew(authorities, now) {
                Ok(true) => tracing::info!("this node's certificates were renewed"),
                Ok(false) => {}
                Err(error) => warning = error.to_string(),
            }
        }
        if warning.is_empty() && self.files.own.is_some() {
            let certificate = self.texts.lock().bundle.certificate_pem.clone();
            // Native clients need the first name. The other names are for devices.
            let first = self.hosts.lock().first().cloned();
            if let Some(host) = self.lacks(&certificate).filter(|host| Some(host) == first.as_ref()) {
                warning = format!("tls_certificate doesn't name {host}, by which clients reach this node");
            }
        }
        if warning.is_empty() {
            warning = self.expiry_warning(now).unwrap_or_default();
        }
        self.warn_once(warning);
    }

    /// Logs a warning, unless it equals the last one.
    fn warn_once(&self, warning: String) {
        let mut last = self.warning.lock();
        if !warning.is_empty() && warning != *last {
            tracing::warn!("{warning}");
        }
        *last = warning;
    }
}

#[cfg(test)]
mod tests;
