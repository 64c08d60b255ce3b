//! The cluster's own certificate authority (CA).
//!
//! It is created with the cluster, and nodes that hold its key can admit other nodes. Keys are P-256. Certificates are valid
//! from an hour before they are issued, because clocks differ. A certificate that a node presents is valid from the CA's start,
//! so that its renewal doesn't lock out devices whose clocks are days behind.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
    date_time_ymd,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::identity::{DOMAIN, check_label, parse};
use crate::{AuthError, Identity, Limits, Role, TlsBundle};

const DAY: Duration = Duration::from_secs(24 * 3600);
const LIFETIME_AUTHORITY: Duration = Duration::from_secs(3653 * 24 * 3600);
/// How long certificates of nodes, administrators and clients are valid.
pub const LIFETIME_LEAF: Duration = Duration::from_secs(730 * 24 * 3600);
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(3600);
pub(crate) const ORGANIZATION: &str = "fleetline";

/// Signs the certificates of one cluster.
#[derive(derive_more::Debug)]
#[debug("Authority({cluster})")]
pub struct Authority {
    cluster: String,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A new private key, and its certificate signing request.
pub struct CertificateRequest {
    /// For [`Authority::sign_csr`]; not secret.
    pub csr_pem: String,
    /// The private key, which stays with its owner.
    pub key_pem: String,
}

impl CertificateRequest {
    /// Generates a P-256 key. The request holds only the public key, because the CA chooses the names.
    ///
    /// # Errors
    /// When the system's random source fails.
    pub fn generate() -> Result<CertificateRequest, AuthError> {
        let key = generate_key()?;
        let request = CertificateParams::default().serialize_request(&key).map_err(make)?;
        Ok(CertificateRequest { csr_pem: request.pem().map_err(make)?, key_pem: key.serialize_pem() })
    }
}

impl Authority {
    /// Creates the CA of a new cluster, valid for ten years.
    ///
    /// # Errors
    /// When the name can't be one label of a DNS name, or the system's random source fails.
    pub fn create(cluster: &str) -> Result<Authority, AuthError> {
        Self::create_at(cluster, SystemTime::now())
    }

    /// Like [`Authority::create`], at the given time.
    ///
    /// # Errors
    /// See [`Authority::create`].
    pub fn create_at(cluster: &str, now: SystemTime) -> Result<Authority, AuthError> {
        check_label(cluster)?;
        let mut params = named(cluster);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, now, LIFETIME_AUTHORITY);
        params.serial_number = Some(random_serial()?);
        let key = generate_key()?;
        let certificate_pem = params.self_signed(&key).map_err(make)?.pem();
        Ok(Authority { cluster: cluster.to_owned(), certificate_pem, issuer: Issuer::new(params, key) })
    }

    /// Loads a CA from its certificate and key.
    ///
    /// # Errors
    /// If either can't be read, they don't match, or the certificate is not that of a cluster's CA.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Authority, AuthError> {
        let der = certificate_of_pem(certificate_pem)?;
        let cluster = authority_cluster(&der)?;
        let key = key_of_pem(key_pem)?;
        check_key(&der, &key, "authority")?;
        let issuer =
            Issuer::from_ca_cert_der(&der, key).map_err(|error| AuthError::malformed("authority", error))?;
        Ok(Authority { cluster, certificate_pem: certificate_pem.to_owned(), issuer })
    }

    /// The cluster that it signs for.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Its certificate; not secret.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Its private key, for its file.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate (PEM) for `role` and the key in `csr_pem`. `hosts` are a node's host names and IP addresses, and
    /// `localhost` and 127.0.0.1 are always added. Everything else in the request is ignored.
    ///
    /// # Errors
    /// When the request or its own signature is bad, or a name can't be put into a certificate.
    pub fn sign_csr(&self, csr_pem: &str, role: &Role, hosts: &[String]) -> Result<String, AuthError> {
        self.sign_csr_at(csr_pem, role, hosts, SystemTime::now())
    }

    /// Like [`Authority::sign_csr`], at the given time.
    ///
    /// # Errors
    /// See [`Authority::sign_csr`].
    pub fn sign_csr_at(
        &self,
        csr_pem: &str,
        role: &Role,
        hosts: &[String],
        now: SystemTime,
    ) -> Result<String, AuthError> {
        // The parser verifies the request's signature, which proves that the requester has the key.
        self.sign(&parse_request(csr_pem)?.public_key, role, hosts, now, &Limits::none())
    }

    /// Issues a certificate for the key in `csr_pem`: for a client with these `limits`, or for an administrator, who has
    /// none.
    ///
    /// # Errors
    /// See [`Authority::sign_csr`]; when `role` is a node's.
    pub fn sign_client(&self, csr_pem: &str, role: &Role, limits: &Limits) -> Result<String, AuthError> {
        check_no_node(role)?;
        self.sign(&parse_request(csr_pem)?.public_key, role, &[], SystemTime::now(), limits)
    }

    /// A key and certificate for a client or an administrator.
    ///
    /// # Errors
    /// When the client's name can't be one label of a DNS name, or the random source fails.
    pub fn issue_client(&self, role: &Role) -> Result<TlsBundle, AuthError> {
        check_no_node(role)?;
        self.issue(role, &[])
    }

    /// A key and certificate for any role, including a node.
    ///
    /// # Errors
    /// When a name can't be put into a certificate, or the random source fails.
    pub fn issue(&self, role: &Role, hosts: &[String]) -> Result<TlsBundle, AuthError> {
        let key = generate_key()?;
        let certificate_pem = self.sign(&key, role, hosts, SystemTime::now(), &Limits::none())?;
        Ok(TlsBundle {
            authority_pem: self.certificate_pem.clone(),
            certificate_pem,
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a certificate (PEM) for the front ends of a node with these `hosts`. The key is RSA or P-256, as PEM. The
    /// certificate has no Fleetline name, so it doesn't authenticate a node.
    ///
    /// # Errors
    /// When the key can't be read, or a host can't be put into a certificate.
    pub fn certify_front(
        &self,
        key_pem: &str,
        hosts: &[String],
        now: SystemTime,
    ) -> Result<String, AuthError> {
        let mut params = named(&self.cluster);
        params.subject_alt_names = host_names(hosts)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.finish(params, &key_of_pem(key_pem)?, now)
    }

    fn sign(
        &self,
        key: &impl PublicKeyData,
        role: &Role,
        hosts: &[String],
        now: SystemTime,
        limits: &Limits,
    ) -> Result<String, AuthError> {
        if let Role::Client(name) = role {
            check_label(name)?;
        }
        let name = Identity { cluster: self.cluster.clone(), role: role.clone() }.name();
        let mut params = named(&name);
        if let Some(limits) = limits.text() {
            params.distinguished_name.push(DnType::OrganizationalUnitName, limits);
        }
        params.subject_alt_names = vec![dns(&name)?];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(role, Role::Node(_)) {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            params.subject_alt_names.extend(host_names(hosts)?);
        }
        self.finish(params, key, now)
    }

    /// Adds the fields that all leaf certificates have, and signs.
    fn finish(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
        now: SystemTime,
    ) -> Result<String, AuthError> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, LIFETIME_LEAF);
        if params.extended_key_usages.contains(&ExtendedKeyUsagePurpose::ServerAuth) {
            let own = certificate_of_pem(&self.certificate_pem)?;
            params.not_before = params.not_before.min(parse(&own)?.validity().not_before.to_datetime());
        }
        params.serial_number = Some(random_serial()?);
        Ok(params.signed_by(key, &self.issuer).map_err(make)?.pem())
    }
}

impl std::fmt::Debug for CertificateRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateRequest")
    }
}

/// Parameters whose subject is our organization and `common_name`.
fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn parse_request(pem: &str) -> Result<CertificateSigningRequestParams, AuthError> {
    CertificateSigningRequestParams::from_pem(pem)
        .map_err(|error| AuthError::malformed("signing request", error))
}

fn check_no_node(role: &Role) -> Result<(), AuthError> {
    match role {
        Role::Node(_) => {
            let expected = "admin or client".to_owned();
            Err(AuthError::WrongRole { found: role.to_string(), expected })
        }
        Role::Admin | Role::Client(_) => Ok(()),
    }
}

/// The serial number of the first certificate in a PEM text, as [`crate::serial_of`] gives it.
///
/// # Errors
/// When it has none.
pub fn serial_of_pem(certificate_pem: &str) -> Result<String, AuthError> {
    crate::serial_of(&certificate_of_pem(certificate_pem)?)
}

/// The first certificate in a PEM text.
pub(crate) fn certificate_of_pem(pem: &str) -> Result<CertificateDer<'static>, AuthError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| AuthError::malformed("certificate", error))
}

/// The cluster whose authority this certificate is.
pub(crate) fn authority_cluster(der: &CertificateDer<'_>) -> Result<String, AuthError> {
    let certificate = parse(der)?;
    let subject = certificate.subject();
    let organization = subject.iter_organization().next().and_then(|name| name.as_str().ok());
    let cluster = subject.iter_common_name().next().and_then(|name| name.as_str().ok());
    match (certificate.is_ca(), organization, cluster) {
        (true, Some(ORGANIZATION), Some(cluster)) if check_label(cluster).is_ok() => Ok(cluster.to_owned()),
        // The Helm chart generates the CA, and Helm can set only the common name.
        (true, None, Some(cluster)) if cluster.starts_with("fleetline-") && check_label(cluster).is_ok() => {
            Ok(cluster.to_owned())
        }
        _ => Err(AuthError::NotAnAuthority),
    }
}

/// The curve is explicit: small devices often support only P-256, and the default of `rcgen` is P-384.
fn generate_key() -> Result<KeyPair, AuthError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(make)
}

pub(crate) fn key_of_pem(pem: &str) -> Result<KeyPair, AuthError> {
    // The parser's message could quote the key, so it is not passed on.
    KeyPair::from_pem(pem).map_err(|_| AuthError::malformed("private key", "no PKCS#8 key in PEM form"))
}

pub(crate) fn check_key(
    der: &CertificateDer<'_>,
    key: &KeyPair,
    whose: &'static str,
) -> Result<(), AuthError> {
    let certificate = parse(der)?;
    let certified = &certificate.public_key().subject_public_key.data;
    if certified.as_ref() == key.public_key_raw() { Ok(()) } else { Err(AuthError::KeyMismatch(whose)) }
}

fn host_names(hosts: &[String]) -> Result<Vec<SanType>, AuthError> {
    let mut names = vec![dns("localhost")?, SanType::IpAddress(IpAddr::from([127, 0, 0, 1]))];
    for host in hosts {
        let lower = host.to_ascii_lowercase();
        let name = match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) if lower.trim_end_matches('.').ends_with(DOMAIN) => {
                return Err(AuthError::BadHost(host.clone()));
            }
            Err(_) if lower.split('.').all(is_host_label) => dns(&lower)?,
            Err(_) => return Err(AuthError::BadHost(host.clone())),
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Compose and Swarm put underscores into host names, and TLS libraries accept them.
fn is_host_label(label: &str) -> bool {
    check_label(&label.replace('_', "0")).is_ok()
}

fn dns(name: &str) -> Result<SanType, AuthError> {
    Ia5String::try_from(name).map(SanType::DnsName).map_err(|_| AuthError::BadHost(name.to_owned()))
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    // Even with a badly wrong clock, the year must be one that a certificate can express.
    let since_epoch = since_epoch.min(DAY * 365 * 7000);
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since_epoch.saturating_sub(CLOCK_SKEW);
    params.not_after = epoch + since_epoch + lifetime;
}

fn random_serial() -> Result<SerialNumber, AuthError> {
    let mut serial = [0u8; 16];
    SystemRandom::new()
        .fill(&mut serial)
        .map_err(|_| AuthError::Make("the random number generator failed".into()))?;
    // A serial number is positive and must not begin with a zero byte.
    serial[0] = (serial[0] & 0x7f) | 0x40;
    Ok(SerialNumber::from_slice(&serial))
}

fn make(error: rcgen::Error) -> AuthError {
    AuthError::Make(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_may_have_underscores() {
        let names = host_names(&["Stack_hub_1".to_owned()]).unwrap();
        assert!(names.contains(&dns("stack_hub_1").unwrap()));
        assert!(host_names(&["stack hub".to_owned()]).is_err());
    }
}
