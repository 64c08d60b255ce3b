//! Device certificates of X.509 version 1 and 2, which `openssl x509 -req` makes up to OpenSSL 3.1.
//!
//! webpki parses only version 3. An older certificate has the same fields without extensions, so [`Upgraded`] writes it again with
//! the version set to 3. The issuer has signed the original bytes, so [`Upgraded::algorithms`] checks the signature against
//! those. Every other check (path, validity, name constraints, revocation) is the same as for any certificate.
//!
//! Not here: intermediate authorities of an old version. They can't say that they are authorities, and are refused.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::x509::X509Version;

const SEQUENCE: u8 = 0x30;
/// The optional first field of the signed part, with the value for version 3.
const VERSION_3: [u8; 5] = [0xa0, 3, 2, 1, 2];

/// A certificate of an old version, written as version 3.
#[derive(Debug)]
pub(super) struct Upgraded<'a> {
    pub(super) certificate: CertificateDer<'static>,
    /// The signed part of `certificate`.
    rewritten: Vec<u8>,
    /// The signed part as its issuer wrote it.
    original: &'a [u8],
}

impl<'a> Upgraded<'a> {
    /// `None` for a certificate of version 3, and for one that can't be read.
    pub(super) fn new(der: &'a [u8]) -> Option<Upgraded<'a>> {
        let ([], parsed) = x509_parser::parse_x509_certificate(der).ok()? else { return None };
        if ![X509Version::V1, X509Version::V2].contains(&parsed.version()) {
            return None;
        }
        let (_, whole) = Any::from_der(der).ok()?;
        let (signature, signed) = Any::from_der(whole.data).ok()?;
        let original = &whole.data[..whole.data.len() - signature.len()];
        let mut fields = signed.data;
        if fields.first() == VERSION_3.first() {
            (fields, _) = Any::from_der(fields).ok()?;
        }
        let rewritten = element(SEQUENCE, &[&VERSION_3, fields].concat());
        let certificate = element(SEQUENCE, &[&rewritten, signature].concat()).into();
        Some(Upgraded { certificate, rewritten, original })
    }

    /// The algorithms with which webpki can verify a path that ends in this certificate.
    pub(super) fn algorithms(
        &self,
        all: &[&'static dyn SignatureVerificationAlgorithm],
    ) -> Vec<OverOriginal<'_>> {
        all.iter().map(|algorithm| OverOriginal { algorithm: *algorithm, upgraded: self }).collect()
    }
}

/// Verifies the signature of an [`Upgraded`] certificate over its original bytes, and any other signature as usual.
#[derive(Debug)]
pub(super) struct OverOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    upgraded: &'a Upgraded<'a>,
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let signed = if message == self.upgraded.rewritten { self.upgraded.original } else { message };
        self.algorithm.verify_signature(key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// A DER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let digits = &length[content.len().max(1).leading_zeros() as usize / 8..];
    let mut out = vec![tag];
    if content.len() >= 0x80 {
        out.push(0x80 | digits.len() as u8);
    }
    out.extend_from_slice(digits);
    out.extend_from_slice(content);
    out
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use fleetline_access::device_ca::DeviceAuthority;
    use fleetline_hub::settings::HubSettings;
    use rcgen::{CertificateParams, CertifiedIssuer, KeyPair, SigningKey};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::super::chain_validation::tests::{authority, revocation_list};
    use super::super::{is_chained, server_config, shown};
    use super::*;

    type Issuer = CertifiedIssuer<'static, KeyPair>;

    /// A certificate of version 1 for the device `d1`, valid until 2030.
    fn version_1(key: &KeyPair, serial: u64, issuer: &Issuer) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "d1");
        params.serial_number = Some(serial.into());
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        let new = params.signed_by(key, issuer).unwrap();
        let (rest, signed) = Any::from_der(Any::from_der(new.der()).unwrap().1.data).unwrap();
        let algorithm = &rest[..rest.len() - Any::from_der(rest).unwrap().0.len()];
        let signed = element(SEQUENCE, signed.data.strip_prefix(&VERSION_3).unwrap());
        let signature = element(3, &[vec![0], issuer.key().sign(&signed).unwrap()].concat());
        let old = element(SEQUENCE, &[&signed, algorithm, &signature].concat());
        assert_eq!(x509_parser::parse_x509_certificate(&old).unwrap().1.version(), X509Version::V1);
        old.into()
    }

    #[test]
    fn chains_of_version_1_get_all_checks() {
        let ((root, pem), (impostor, _)) = (authority("root"), authority("root"));
        let mut params = CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let middle = CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root).unwrap();
        let accepts = |chain: &[CertificateDer<'_>], crl: &str, now| {
            let authority = DeviceAuthority { pem: pem.clone(), crl: crl.into(), ..Default::default() };
            let authorities = BTreeMap::from([("root".to_owned(), authority)]);
            is_chained(&HubSettings { authorities, ..Default::default() }, &shown(Some(chain)).unwrap(), now)
        };
        let key = KeyPair::generate().unwrap();
        let now = 1_800_000_000;
        let direct = [version_1(&key, 7, &root)];
        assert!(accepts(&direct, "", now));
        assert!(accepts(&[version_1(&key, 7, &middle), middle.der().clone()], "", now));
        assert!(accepts(&direct, &revocation_list(&root, &[8]), now));
        assert!(!accepts(&direct, &revocation_list(&root, &[7]), now), "revoked");
        assert!(!accepts(&direct, "", 2_000_000_000), "expired");
        assert!(!accepts(&[version_1(&key, 7, &impostor)], "", now), "signed with another key");
        assert!(!accepts(&[version_1(&key, 7, &middle)], "", now), "no path");
        let mut renamed = direct[0].to_vec();
        let name = renamed.windows(4).position(|bytes| bytes == b"\x0c\x02d1").unwrap();
        renamed[name + 3] = b'2';
        assert!(!accepts(&[renamed.into()], "", now), "changed after signing");
    }

    /// Whether the server completes a handshake with a client that shows `certificate` and signs with `key`.
    async fn handshake(
        version: &'static SupportedProtocolVersion,
        certificate: &CertificateDer<'static>,
        key: &KeyPair,
    ) -> bool {
        let own = rcgen::generate_simple_self_signed(["hub".to_owned()]).unwrap();
        let server = server_config(&own.cert.pem(), &own.signing_key.serialize_pem(), &[]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(own.cert.der().clone()).unwrap();
        let provider = Arc::new(fleetline_crypto::provider());
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let key = provider.key_provider.load_private_key(key).unwrap();
        let identity = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.clone()], key));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(identity));
        let (near, far) = tokio::io::duplex(64 << 10);
        let connecting = TlsConnector::from(Arc::new(client)).connect("hub".try_into().unwrap(), near);
        let (_client, accepted) = tokio::join!(connecting, TlsAcceptor::from(server).accept(far));
        accepted.is_ok_and(|tls| tls.get_ref().1.peer_certificates().is_some())
    }

    #[tokio::test]
    async fn the_client_must_have_the_private_key() {
        for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384] {
            let [key, other] = [(); 2].map(|()| KeyPair::generate_for(algorithm).unwrap());
            let certificate = version_1(&key, 1, &authority("root").0);
            for version in rustls::ALL_VERSIONS {
                assert!(handshake(version, &certificate, &key).await, "{version:?}");
                assert!(!handshake(version, &certificate, &other).await, "{version:?}");
            }
        }
    }
}
