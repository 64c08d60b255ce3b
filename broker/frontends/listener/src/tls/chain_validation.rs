//! Validates a device's certificate chain against the CAs and revocation lists of the setting `authorities`.
//!
//! Every certificate on the path is checked against the lists, so revoking an intermediate CA locks out all devices below it.
//! A root CA and its intermediate CA can both have an entry in the setting. The lists of both then apply to the path.

use std::cell::Cell;
use std::time::Duration;

use fleetline_access::device_ca::DeviceAuthority;
use fleetline_access::login::ShownCertificate;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::provisioning::ChainVerdict;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::trusted_ca::{RevocationLists, TrustedCa};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::old_versions::Upgraded;

/// Validates chains for one CA.
struct Validator {
    name: String,
    authority: DeviceAuthority,
    ca: TrustedCa,
}

impl Validator {
    /// `None` if the CA is unusable, which only an upgraded hub can have. Such a CA admits no device.
    fn new(name: &str, authority: &DeviceAuthority) -> Option<Validator> {
        let ca = TrustedCa::new(&authority.pem, &authority.crl)
            .inspect_err(|error| {
                tracing::error!(name, error, "a device CA is unusable, so its devices are refused")
            })
            .ok()?;
        Some(Validator { name: name.to_owned(), authority: authority.clone(), ca })
    }

    /// Whether this CA's lists revoke a certificate on a path that ends at the CA of `other`. Unrelated CAs can use the same
    /// names and serial numbers, so the path must lead to this CA too.
    fn revokes(&self, path: &[Vec<u8>], other: &Validator, now_secs: u64) -> bool {
        if !path.iter().any(|der| self.ca.revoked.revokes(der)) {
            return false;
        }
        let above = CertificateDer::pem_slice_iter(other.authority.pem.as_bytes()).filter_map(Result::ok);
        let mut chain = path.to_vec();
        chain.extend(above.map(|der| der.to_vec()));
        find_path(&self.ca.anchors, &RevocationLists::default(), &chain, now_secs).is_ok()
    }

    /// The login's own message only says that no CA has issued the certificate.
    fn log_refusal(&self, device: &str, error: &webpki::Error) {
        static LOG: LogLimit = LogLimit::new();
        if *error != webpki::Error::UnknownIssuer
            && let Some(suppressed) = LOG.allow(device)
        {
            let reason = match error {
                webpki::Error::CertRevoked => "the certificate or its intermediate CA is revoked".to_owned(),
                error => error.to_string(),
            };
            tracing::warn!(
                device,
                ca = self.name,
                reason,
                suppressed,
                "a client certificate failed validation"
            );
        }
    }
}

/// Looks for a valid path from the client's certificate to a CA. Returns that certificate, followed by the intermediate CAs
/// on the path.
fn find_path(
    anchors: &[TrustAnchor<'static>],
    revoked: &RevocationLists,
    presented: &[Vec<u8>],
    now_secs: u64,
) -> Result<Vec<Vec<u8>>, webpki::Error> {
    let mut chain = presented.iter().map(|der| CertificateDer::from(der.as_slice()));
    let leaf = chain.next().ok_or(webpki::Error::BadDer)?;
    let intermediates: Vec<CertificateDer<'_>> = chain.collect();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now_secs));
    let usual = fleetline_crypto::provider().signature_verification_algorithms.all;
    let upgraded = Upgraded::new(&leaf);
    let adapted = upgraded.as_ref().map(|upgraded| upgraded.algorithms(usual));
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> = match &adapted {
        Some(adapted) => adapted.iter().map(|algorithm| algorithm as _).collect(),
        None => usual.to_vec(),
    };
    let leaf = EndEntityCert::try_from(upgraded.as_ref().map_or(&leaf, |upgraded| &upgraded.certificate))?;
    // webpki reports one error for all paths. A client could hide its revocation by adding an expired certificate.
    let is_revoked = Cell::new(false);
    let check_revocation = |path: &VerifiedPath<'_>| {
        let mut certificates = path.intermediate_certificates().map(|ca| ca.der()).chain([leaf.der()]);
        if certificates.any(|der| revoked.revokes(&der)) {
            is_revoked.set(true);
            Err(webpki::Error::CertRevoked)
        } else {
            Ok(())
        }
    };
    let usage = KeyUsage::client_auth();
    let path = leaf
        .verify_for_usage(&algorithms, anchors, &intermediates, now, usage, None, Some(&check_revocation))
        .map_err(|error| if is_revoked.get() { webpki::Error::CertRevoked } else { error })?;
    let mut found: Vec<Vec<u8>> = presented[..1].to_vec();
    found.extend(path.intermediate_certificates().map(|ca| ca.der().to_vec()));
    Ok(found)
}

/// Validates a chain against one CA, for the provisioning service.
pub fn validate_chain(ca: &TrustedCa, shown: &ShownCertificate, now_secs: u64) -> ChainVerdict {
    match find_path(&ca.anchors, &ca.revoked, &shown.chain, now_secs) {
        Ok(path) => ChainVerdict::Valid(path.len() - 1),
        Err(webpki::Error::UnknownIssuer) => ChainVerdict::OtherIssuer,
        Err(webpki::Error::CertRevoked) => ChainVerdict::Revoked,
        Err(error) => ChainVerdict::Invalid(error.to_string()),
    }
}

/// Whether a certificate has a valid, unrevoked path to an active CA that may issue certificates for its device.
pub fn is_chained(settings: &HubSettings, shown: &ShownCertificate, now_secs: u64) -> bool {
    let validators = settings.cache.verifiers(|| {
        let active = settings.authorities.iter().filter(|(_, authority)| !authority.inactive);
        active.filter_map(|(name, authority)| Validator::new(name, authority)).collect::<Vec<Validator>>()
    });
    // The common name of a module is `device/module`.
    let device = shown.proof.common_name.split('/').next().unwrap_or_default();
    let Some(validators) = validators else { return false };
    let mut refusals = Vec::new();
    for validator in validators.iter().filter(|validator| validator.authority.covers_device(device)) {
        match find_path(&validator.ca.anchors, &validator.ca.revoked, &shown.chain, now_secs) {
            Ok(path) => {
                let mut others = validators.iter().filter(|other| other.name != validator.name);
                match others.find(|other| other.revokes(&path, validator, now_secs)) {
                    Some(other) => refusals.push((other, webpki::Error::CertRevoked)),
                    None => return true,
                }
            }
            Err(error) => refusals.push((validator, error)),
        }
    }
    refusals.iter().for_each(|(validator, error)| validator.log_refusal(device, error));
    false
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use super::super::shown;
    use super::*;

    pub(in crate::tls) fn authority(name: &str) -> (rcgen::CertifiedIssuer<'static, rcgen::KeyPair>, String) {
        let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let issuer =
            rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
        let pem = issuer.pem();
        (issuer, pem)
    }

    pub(in crate::tls) fn revocation_list(
        issuer: &rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
        revoked: &[u64],
    ) -> String {
        let time = |year| rcgen::date_time_ymd(year, 1, 1);
        let revoked = revoked.iter().map(|serial| rcgen::RevokedCertParams {
            serial_number: rcgen::SerialNumber::from(*serial),
            revocation_time: time(2026),
            reason_code: None,
            invalidity_date: None,
        });
        let params = rcgen::CertificateRevocationListParams {
            this_update: time(2026),
            next_update: time(2027),
            crl_number: rcgen::SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(issuer).unwrap().pem().unwrap()
    }

    fn device(issuer: &rcgen::CertifiedIssuer<'static, rcgen::KeyPair>, id: &str) -> ShownCertificate {
        let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, id);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, issuer).unwrap();
        let chain = [certificate.der().clone()];
        (*shown(Some(&chain)).unwrap()).clone()
    }

    /// Only an active CA counts, and not another CA with the same name.
    #[test]
    fn chains() {
        let (issuer, pem) = authority("hub ca");
        let (other, _) = authority("hub ca");
        let settings = |is_active: bool| HubSettings {
            authorities: BTreeMap::from([(
                "ca".to_owned(),
                DeviceAuthority { pem: pem.clone(), inactive: !is_active, ..DeviceAuthority::default() },
            )]),
            ..HubSettings::default()
        };
        let now = 1_800_000_000;
        let good = device(&issuer, "d");
        let bad = device(&other, "d");
        assert_eq!(good.proof.common_name, "d");
        assert!(is_chained(&settings(true), &good, now));
        assert!(!is_chained(&settings(true), &bad, now));
        assert!(!is_chained(&settings(false), &good, now));
        assert!(!is_chained(&HubSettings::default(), &good, now));
    }

    /// A CA covers the devices that it is limited to, with their modules, except for revoked certificates. Another CA's list
    /// has no effect, and a malformed list admits no device.
    #[test]
    fn limits_of_authorities() {
        let (issuer, pem) = authority("supplier");
        let (other, _) = authority("other");
        let certified = |id: &str, serial: u64| {
            let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, id);
            params.serial_number = Some(rcgen::SerialNumber::from(serial));
            let certificate = params.signed_by(&rcgen::KeyPair::generate().unwrap(), &issuer).unwrap();
            shown(Some(&[certificate.der().clone()])).unwrap()
        };
        let admits = |devices: &[&str], crl: &str, id: &str, serial| {
            let devices = devices.iter().map(|id| (*id).to_owned()).collect();
            let authority = DeviceAuthority { pem: pem.clone(), inactive: false, devices, crl: crl.into() };
            let authorities = BTreeMap::from([("supplier".to_owned(), authority)]);
            let settings = HubSettings { authorities, ..HubSettings::default() };
            is_chained(&settings, &certified(id, serial), 1_800_000_000)
        };
        let revoked = revocation_list(&issuer, &[7]);
        assert!(admits(&["a-*"], "", "a-1", 1) && admits(&["a-*"], "", "a-1/m", 1));
        assert!(!admits(&["a-*"], "", "b-1", 1) && !admits(&["a-1"], "", "a-10", 1));
        assert!(admits(&[], &revoked, "a-1", 1) && !admits(&[], &revoked, "a-1", 7));
        assert!(admits(&[], &revocation_list(&other, &[7]), "a-1", 7));
        let broken = revoked.replace("CRL-----\n", "CRL-----\n!!!!");
        assert!(!admits(&[], &broken, "a-1", 1));
    }

    type Issuer = rcgen::CertifiedIssuer<'static, rcgen::KeyPair>;

    fn issue(name: &str, serial: u64, is_ca: bool, issuer: &Issuer) -> Issuer {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        if is_ca {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        Issuer::signed_by(params, rcgen::KeyPair::generate().unwrap(), issuer).unwrap()
    }

    /// The devices `a` and `b` are below the root, and `m` is below an intermediate CA. `b` and `m` have the same serial number.
    #[test]
    fn lists_lock_out_exactly_what_they_name() {
        let (root, root_pem) = authority("root");
        let middle = issue("middle", 3, true, &root);
        let chains = [
            ("a", vec![issue("a", 1, false, &root).der().clone()]),
            ("b", vec![issue("b", 200, false, &root).der().clone()]),
            ("m", vec![issue("m", 200, false, &middle).der().clone(), middle.der().clone()]),
        ];
        for (lists, expected) in [
            (vec![revocation_list(&root, &[200]), revocation_list(&middle, &[])], "am"),
            (vec![revocation_list(&root, &[200])], "am"),
            (vec![revocation_list(&middle, &[200])], "ab"),
            (vec![revocation_list(&root, &[3]), revocation_list(&middle, &[])], "ab"),
            (vec![revocation_list(&root, &[]), revocation_list(&root, &[1])], "bm"),
            (vec![revocation_list(&root, &[1]), revocation_list(&root, &[200])], "m"),
        ] {
            for pem in [root_pem.clone(), format!("{root_pem}{}", middle.pem())] {
                assert_eq!(TrustedCa::check(&pem, &lists.concat()), Ok(()));
                let authority = DeviceAuthority { pem, crl: lists.concat(), ..Default::default() };
                let authorities = BTreeMap::from([("root".to_owned(), authority)]);
                let settings = HubSettings { authorities, ..HubSettings::default() };
                let admitted = chains.iter().filter(|(_, chain)| {
                    is_chained(&settings, &shown(Some(chain.as_slice())).unwrap(), 1_800_000_000)
                });
                assert_eq!(admitted.map(|(name, _)| *name).collect::<String>(), expected);
            }
        }
        let error = TrustedCa::check(&root_pem, &revocation_list(&authority("root").0, &[1])).unwrap_err();
        assert!(error.contains("not signed with this CA's key"), "{error}");
    }

    #[test]
    fn a_list_counts_in_the_entry_of_the_root_and_of_the_intermediate_ca() {
        let (root, root_pem) = authority("root");
        let middle = issue("middle", 3, true, &root);
        let (namesake, namesake_pem) = authority("middle");
        let chain = [issue("m", 7, false, &middle).der().clone(), middle.der().clone()];
        let entries = [("root", root_pem), ("middle", middle.pem()), ("namesake", namesake_pem)];
        for (owner, crl, is_admitted) in [
            ("root", revocation_list(&middle, &[7]), false),
            ("middle", revocation_list(&middle, &[7]), false),
            ("middle", revocation_list(&middle, &[8]), true),
            ("namesake", revocation_list(&namesake, &[7]), true),
            // The intermediate CA is trusted by itself.
            ("root", revocation_list(&root, &[3]), true),
        ] {
            let mut settings = HubSettings::default();
            for (name, pem) in &entries {
                let crl = if *name == owner { crl.clone() } else { String::new() };
                let entry = DeviceAuthority { pem: pem.clone(), crl, ..Default::default() };
                settings.authorities.insert((*name).to_owned(), entry);
            }
            for presented in [&chain[..1], &chain[..]] {
                let presented = shown(Some(presented)).unwrap();
                assert_eq!(is_chained(&settings, &presented, 1_800_000_000), is_admitted, "{owner}");
            }
        }
    }

    #[test]
    fn an_expired_certificate_in_the_chain_hides_no_revocation() {
        let (root, pem) = authority("root");
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "root");
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let expired = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let chain = [issue("a", 7, false, &root).der().clone(), expired.der().clone()];
        let ca = TrustedCa::new(&pem, &revocation_list(&root, &[7])).unwrap();
        let verdict = validate_chain(&ca, &shown(Some(&chain[..])).unwrap(), 1_800_000_000);
        assert!(matches!(verdict, ChainVerdict::Revoked));
    }
}
