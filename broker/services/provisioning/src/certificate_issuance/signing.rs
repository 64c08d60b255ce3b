//! Parses a device's certificate signing request, and signs a certificate for it.
//!
//! Only the public key comes from the request. Its other names and its extensions are ignored, so a device can't obtain a
//! CA certificate or a server certificate.

use std::time::Duration;

use data_encoding::BASE64;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SerialNumber, SubjectPublicKeyInfo, date_time_ymd,
};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer as _;

/// A certificate is valid from this long ago, because the clocks of nodes and devices differ.
const BACKDATED_SECS: u64 = 300;
const DAY_SECS: u64 = 86_400;
/// The embedded C SDK has room for this many certificates, and doesn't check their number.
const CHAIN_MAX: usize = 3;

/// Checks a request in Base64 or PEM, and returns its public key.
pub(crate) fn requested_key(csr: &str, registration_id: &str) -> Result<SubjectPublicKeyInfo, String> {
    let text: String = csr.lines().map(str::trim).filter(|line| !line.starts_with("-----")).collect();
    let der = BASE64.decode(text.as_bytes()).map_err(|_| "it is not Base64")?;
    let Ok(([], request)) = X509CertificationRequest::from_der(&der) else {
        return Err("it is not a PKCS #10 request".to_owned());
    };
    let unsupported = "its key must be P-256, P-384, Ed25519, or RSA with at least 2048 bits";
    request.verify_signature().map_err(|_| format!("its signature can't be verified ({unsupported})"))?;
    let info = &request.certification_request_info;
    let name = info.subject.iter_common_name().next().and_then(|name| name.as_str().ok());
    if !name.is_some_and(|name| name.eq_ignore_ascii_case(registration_id)) {
        return Err(format!("its common name must be the registration ID {registration_id}"));
    }
    SubjectPublicKeyInfo::from_der(info.subject_pki.raw).map_err(|_| unsupported.to_owned())
}

/// A CA with its private key.
pub(crate) struct Signer {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's certificate, followed by the certificates that follow it in its PEM text.
    chain: Vec<Vec<u8>>,
    expires_secs: u64,
}

impl Signer {
    /// `certificates` is a PEM text that contains the certificate of `key`.
    pub(crate) fn new(certificates: &str, key: &str, now_secs: u64) -> Result<Signer, String> {
        let key = KeyPair::from_pem(key).map_err(|_| "its key is missing, or of an unsupported type")?;
        let all: Vec<Pem> = Pem::iter_from_buffer(certificates.as_bytes()).map_while(Result::ok).collect();
        let own = all.iter().enumerate().find_map(|(position, pem)| {
            let certificate = pem.parse_x509().ok()?;
            let has_key = *certificate.public_key().subject_public_key.data == *key.public_key_raw();
            has_key.then(|| (position, certificate.validity().not_after.timestamp()))
        });
        let (position, expires) =
            own.ok_or("its key doesn't belong to its certificate in the setting authorities")?;
        let expires_secs = u64::try_from(expires)
            .ok()
            .filter(|secs| *secs > now_secs)
            .ok_or("its certificate has expired")?;
        let issuer = Issuer::from_ca_cert_der(&all[position].contents.as_slice().into(), key)
            .map_err(|error| format!("its certificate can't be used: {error}"))?;
        let chain = all.into_iter().skip(position).take(CHAIN_MAX - 1).map(|pem| pem.contents).collect();
        Ok(Signer { issuer, chain, expires_secs })
    }

    /// Returns the new certificate and its issuers, each in DER and Base64. It expires with the CA at the latest.
    pub(crate) fn sign(&self, leaf: &Leaf<'_>, now_secs: u64) -> Result<Vec<String>, rcgen::Error> {
        let time = |secs: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(secs);
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, leaf.device_id);
        params.serial_number = Some(SerialNumber::from_slice(&leaf.serial));
        params.not_before = time(now_secs.saturating_sub(BACKDATED_SECS));
        params.not_after = time(self.expires_secs.min(now_secs + leaf.valid_days * DAY_SECS));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(leaf.key, &self.issuer)?;
        let issuers = self.chain.iter().map(|der| BASE64.encode(der));
        Ok(std::iter::once(BASE64.encode(certificate.der())).chain(issuers).collect())
    }
}

/// The contents of a device's certificate.
pub(crate) struct Leaf<'a> {
    /// The common name. The hub compares it with the device ID at each login.
    pub(crate) device_id: &'a str,
    pub(crate) key: &'a SubjectPublicKeyInfo,
    pub(crate) serial: [u8; 16],
    pub(crate) valid_days: u64,
}
