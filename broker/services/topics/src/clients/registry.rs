//! Reads and writes MQTT clients, and authenticates their logins.

use std::sync::Arc;

use fleetline_access::oidc::ClientIdentity;
use fleetline_acl::hash::PasswordHash;
use fleetline_devices::CertificateProof;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Link;
use fleetline_hub::stream::HubError;
use fleetline_iothub::model::format_etag;
use fleetline_runtime::health::Finding;
use fleetline_types::PartitionId;
use tokio::time::Instant;

use super::admission::Credentials;
use super::admitted::Admitted;
use super::auth_service::{AuthService, LoginError};
use super::passwords;
use super::passwords::Passwords;
use super::permissions::{Origin, Rights};
use super::revocation::Revocations;
use super::rows::{CLIENT, CLIENTS, Client, ClientRow};
use crate::document_store::DocumentStore;
use crate::error::TopicsError;

/// The credentials that a client presents.
#[derive(Clone, Copy, Default)]
pub struct Proof<'a> {
    /// Its password, or empty.
    pub password: &'a [u8],
    /// The certificate of its connection.
    pub certificate: Option<&'a CertificateProof>,
    /// The claims of a valid token from the hub's identity provider.
    pub vouched: Option<&'a ClientIdentity>,
}

fleetline_types::debug_without_secrets!(Proof<'_> { certificate, vouched });

/// A client before and after a request.
pub(crate) struct Changed {
    pub(crate) existed: bool,
    pub(crate) before: Option<Client>,
    pub(crate) now: Option<Client>,
}

/// The clients of the hub, as this node serves them.
pub struct Clients {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) documents: DocumentStore,
    passwords: Passwords,
    pub(super) revocations: Arc<Revocations>,
    pub(super) auth_service: Arc<AuthService>,
}

impl Clients {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, documents: DocumentStore) -> Clients {
        let mut secret = [0; 32];
        documents.devices.random(&mut secret);
        Clients {
            passwords: Passwords::new(&secret),
            revocations: Arc::new(Revocations::new(documents.clone())),
            auth_service: Arc::new(AuthService::new(cluster.clone())),
            cluster,
            documents,
        }
    }

    /// The task that follows the changes of clients and settings.
    pub(crate) fn follow(&self) -> impl Future<Output = ()> + Send + use<> {
        let both = futures::future::join(self.revocations.clone().run(), self.auth_service.clone().run());
        async move {
            both.await;
        }
    }

    pub(crate) fn health_issues(&self) -> Vec<Finding> {
        self.auth_service.health_issues(self.cluster.node())
    }

    /// Makes a connection follow the changes of its login for as long as it keeps the result. Its link gets [`Admitted::GAINED`]
    /// when it only gains permissions, and [`Link::LAPSED`] after any other change. `None` if its permissions never change.
    pub async fn stay(&self, rights: &Rights, client: &str, link: &Arc<Link>) -> Option<Arc<Admitted>> {
        if rights.origin == Origin::Open {
            return None;
        }
        let admitted = Admitted::new(rights, client, link);
        if let Some(admission) = &rights.admission {
            admission.attach(&admitted);
            self.auth_service.follow(admission);
        }
        self.revocations.add(&rights.origin, &admitted).await;
        Some(admitted)
    }

    /// Waits until permissions that are [stale](Rights::is_stale) are up to date. If the connection has to end, its link has
    /// [`Link::LAPSED`] afterwards.
    pub async fn renew(&self, rights: &mut Rights) {
        if let Origin::Client { lease, .. } = &mut rights.origin {
            *lease = self.revocations.lease().await;
            if let Some(admission) = &rights.admission {
                let until = admission.consent().until();
                *lease = until.min(*lease);
                if until <= Instant::now() {
                    admission.close();
                }
            }
        }
    }

    /// The permissions that a connection would get now. `None` if its credentials have changed, or it wouldn't be admitted.
    ///
    /// # Errors
    /// When the client can't be read.
    pub async fn current(&self, rights: &Rights, client_id: &str) -> Result<Option<Rights>, TopicsError> {
        let settings = || self.documents.devices.settings();
        let now = match &rights.origin {
            Origin::Open => Some(rights.clone()),
            Origin::Anonymous(address) => Rights::anonymous(&settings(), *address, client_id),
            Origin::Client { name, .. } => {
                let stored = self.find_whole(name).await?;
                Rights::of_login(stored.as_ref(), rights.grant().as_deref(), name, client_id, &settings())
            }
        };
        Ok(now.filter(|now| now.credentials == rights.credentials))
    }

    /// Applies the changes of a client to its connections at this node.
    ///
    /// # Errors
    /// When the client can't be read.
    pub async fn review(&self, name: &str) -> Result<(), TopicsError> {
        self.revocations.on_changed(name).await
    }

    /// Reads a client.
    ///
    /// # Errors
    /// When its partition doesn't answer.
    pub async fn find(&self, name: &str) -> Result<Option<ClientRow>, TopicsError> {
        Ok(self.find_whole(name).await?.map(|client| client.row))
    }

    pub(crate) async fn find_whole(&self, name: &str) -> Result<Option<Client>, TopicsError> {
        Ok(self.documents.get(CLIENTS, name).await?.value)
    }

    /// Reads a client with its ETag. That is made of the document's version, so it says nothing about the password.
    pub(crate) async fn find_with_etag(&self, name: &str) -> Result<Option<(Client, String)>, TopicsError> {
        let found = self.documents.get(CLIENTS, name).await?;
        Ok(found.value.map(|client| (client, format_etag(found.version))))
    }

    /// The names of all clients, in order.
    ///
    /// # Errors
    /// When a partition doesn't answer.
    pub async fn names(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Result<Vec<String>, TopicsError> {
        let mut names = Vec::new();
        for partition in partitions {
            names.extend(self.documents.keys(partition, CLIENT).await?);
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Creates or changes a client, which keeps its deny rules; `None` deletes it. Returns whether it existed.
    ///
    /// # Errors
    /// When its partition doesn't answer.
    pub async fn put(&self, name: &str, row: Option<&ClientRow>) -> Result<bool, TopicsError> {
        let replace = |before: Option<&Client>| {
            Ok(row.map(|row| Client { row: row.clone(), ..before.cloned().unwrap_or_default() }))
        };
        Ok(self.update(name, replace).await?.existed)
    }

    /// Replaces a client with the result of `change`, atomically.
    pub(super) async fn update(
        &self,
        name: &str,
        change: impl Fn(Option<&Client>) -> Result<Option<Client>, TopicsError>,
    ) -> Result<Changed, TopicsError> {
        let updated =
            CLIENTS.update(&*self.documents.devices, self.documents.home(name), name, change).await?;
        Ok(Changed { existed: updated.before.is_some(), before: updated.before, now: updated.after })
    }

    /// The permissions of a login; `None` if there is no such client, it is disabled, or its credentials are wrong.
    ///
    /// # Errors
    /// When the client's partition doesn't answer.
    pub async fn login(
        &self,
        name: &str,
        client: &str,
        proof: Proof<'_>,
    ) -> Result<Option<Rights>, TopicsError> {
        let origin = self.revocations.origin(name);
        let found = self.find_whole(name).await?.filter(|stored| !stored.row.disabled);
        let Some(stored) = found else { return Ok(None) };
        let mut rights = Rights::of(&stored, name, client, &self.documents.devices.settings());
        let row = &stored.row;
        rights.origin = origin;
        if let Some(shown) = proof.certificate.filter(|shown| row.takes(name, shown)) {
            rights.by_authority = !row.thumbprints.contains(&shown.sha256);
        } else if let Some(vouched) = proof.vouched.filter(|vouched| row.by_token && vouched.name == name) {
            rights.until_secs = Some(vouched.until_secs);
        } else if !self.passwords.verify(&row.password, proof.password).await {
            return Ok(None);
        }
        Ok(Some(rights))
    }

    /// The permissions of a login through the authentication service; `None` if the name is that of a stored client, for which
    /// the service is never asked.
    ///
    /// # Errors
    /// When the client is refused, or no decision is possible now.
    pub async fn login_by_service(&self, credentials: Credentials) -> Result<Option<Rights>, LoginError> {
        let mut origin = self.revocations.origin(&credentials.name);
        if self.find_whole(&credentials.name).await?.is_some() {
            return Ok(None);
        }
        // In `%u`, such a name would reach the topics of another name.
        let is_ambiguous =
            credentials.name.contains(|c: char| matches!(c, '+' | '#' | '/') || c.is_control());
        if is_ambiguous {
            let reason =
                "a user name for the authentication service can't contain + # / or a control character";
            return Err(LoginError::Denied(reason.to_owned()));
        }
        let admission = self.auth_service.admit(credentials).await?;
        let consent = admission.consent();
        if let Origin::Client { lease, .. } = &mut origin {
            *lease = consent.until().min(*lease);
        }
        let Credentials { name, client_id, .. } = &admission.credentials;
        let rights = Rights::granted(&consent.grant, name, client_id, &self.documents.devices.settings());
        let mut rights = rights.ok_or_else(|| LoginError::Failed("its setting was removed".to_owned()))?;
        rights.origin = origin;
        // Each renewal repeats the common name, so only the hub can notice that the certificate is no longer valid.
        rights.by_authority = !admission.credentials.common_name.is_empty();
        rights.admission = Some(admission);
        Ok(Some(rights))
    }

    /// Whether a stored hash was made from this password.
    pub(crate) async fn is_password(&self, hash: &str, password: &str) -> bool {
        self.passwords.verify(hash, password.as_bytes()).await
    }

    /// The hash of a password. This blocks the thread for about 20 ms.
    pub fn hash(&self, password: &[u8]) -> String {
        passwords::hash(password, &self.salt())
    }

    /// Like [`Clients::hash`], without blocking.
    pub(super) async fn hash_in_background(&self, password: &str) -> Result<String, HubError> {
        let hashed = self.passwords.hash_in_background(password.as_bytes(), &self.salt()).await;
        hashed.map_err(|error| HubError::Internal(format!("the password can't be hashed: {error}")))
    }

    fn salt(&self) -> [u8; 12] {
        let mut salt = [0; 12];
        self.documents.devices.random(&mut salt);
        salt
    }
}

/// Whether a text is a password hash that the hub can verify.
pub fn is_hash(text: &str) -> bool {
    PasswordHash::parse(text).is_ok()
}
