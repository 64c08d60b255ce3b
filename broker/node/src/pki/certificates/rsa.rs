//! The additional certificate for devices that support only RSA. It is created on demand, because its key is expensive.

use std::sync::Arc;
use std::time::SystemTime;

use fleetline_listener::listen::WaitForRsa;
use fleetline_pki::{AuthError, Lifetime, RsaPair, certified_key, hosts_of, is_front_of};

use super::Certificates;
use super::expiry::needs_renewal;
use crate::error::NodeError;
use crate::pki::ca_rotation::Authorities;

impl Certificates {
    /// Lets the handshake of an RSA-only client wait for its certificate. `None` if the node creates no RSA certificate.
    pub(crate) fn wait_for_rsa(&self) -> Option<WaitForRsa> {
        let front = self.front.clone();
        let wanted = self.rsa_wanted.clone();
        let attempts = self.rsa_attempted.subscribe();
        let wait: WaitForRsa = Arc::new(move || {
            let front = front.clone();
            let wanted = wanted.clone();
            let mut attempts = attempts.clone();
            Box::pin(async move {
                attempts.mark_unchanged();
                if !front.has_beside() {
                    wanted.notify_one();
                    // This fails only when the node has stopped.
                    let _stopped = attempts.changed().await;
                }
            })
        });
        self.files.uses_node_certificate().then_some(wait)
    }

    /// Maintains the certificate for RSA-only clients, if the front ends use the node's certificate. The key is generated
    /// once. The certificate is renewed when it is due or lacks a host name.
    ///
    /// # Errors
    /// If it can't be created or stored. The previous certificate stays in use.
    pub(crate) fn maintain_rsa(&self, authorities: &Authorities, now: SystemTime) -> Result<(), NodeError> {
        if !self.files.uses_node_certificate() || authorities.signing.key.is_empty() {
            return Ok(());
        }
        let mut rsa = self.rsa.lock();
        let is_good = |pair: &RsaPair| {
            let lifetime = Lifetime::of(&pair.certificate_pem);
            lifetime.is_ok_and(|lifetime| !needs_renewal(&lifetime, now))
                && self.lacks(&pair.certificate_pem).is_none()
                && is_front_of(&pair.certificate_pem, &authorities.signing.certificate, now)
        };
        if rsa.as_ref().is_some_and(is_good) {
            return Ok(());
        }
        let made = || -> Result<RsaPair, AuthError> {
            let authority = authorities.signer()?;
            let kept = rsa.as_ref().map(|pair| Ok(pair.key_pem.clone()));
            let key_pem = kept.unwrap_or_else(RsaPair::generate_key)?;
            let mut hosts = hosts_of(&self.texts.lock().bundle.certificate_pem)?;
            hosts.extend(self.hosts.lock().iter().cloned());
            let certificate_pem = authority.certify_front(&key_pem, &hosts, now)?;
            let made = RsaPair { certificate_pem, key_pem };
            let key = certified_key(&made.certificate_pem, &made.key_pem)?;
            made.store(self.files.folder.clone())?;
            self.front.set_beside(Some(key));
            Ok(made)
        };
        let made = made().map_err(|error| NodeError::Certificates(format!("RSA certificate: {error}")))?;
        *rsa = Some(made);
        Ok(())
    }
}
