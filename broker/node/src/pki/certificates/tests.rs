//! Tests certificate files, reloading and renewal through real handshakes.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use fleetline_config::ByteSize;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

use super::*;
use crate::pki::ca_rotation::Pair;

const NODE: Role = Role::Node(NodeId(1));

fn identity() -> Identity {
    Identity { format: 1, cluster: "c0ffee".into(), node: 1, partitions: 4, peers: BTreeMap::new() }
}

/// A directory with certificate files, and the options that name them. [`Authority`] stands in for an external PKI. The
/// tests of `broker/pki` use an independent one.
struct Pki {
    folder: tempfile::TempDir,
    config: NodeConfig,
}

impl Pki {
    fn new() -> Pki {
        let folder = tempfile::tempdir().unwrap();
        let config = NodeConfig { data: folder.path().join("data"), ..NodeConfig::default() };
        Pki { folder, config }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
    }

    fn own(mut self, bundle: &TlsBundle) -> Pki {
        self.write_own(bundle);
        self.config.tls_authority = self.path("ca.pem");
        self.config.tls_certificate = self.path("own.pem");
        self.config.tls_key = self.path("own.key");
        self
    }

    fn write_own(&self, bundle: &TlsBundle) {
        self.write("ca.pem", &bundle.authority_pem);
        self.write("own.pem", &bundle.certificate_pem);
        self.write("own.key", &bundle.key_pem);
    }

    fn front(mut self, bundle: &TlsBundle) -> Pki {
        self.write("front.pem", &bundle.certificate_pem);
        self.write("front.key", &bundle.key_pem);
        self.config.front_certificate = self.path("front.pem");
        self.config.front_key = self.path("front.key");
        self
    }

    fn open(&self) -> Result<Arc<Certificates>, NodeError> {
        let hosts = ["hub.example".to_owned()];
        Certificates::open(&self.config, self.path("certs"), &identity(), &hosts)
    }

    fn refusal(&self) -> String {
        self.open().err().map(|error| error.to_string()).unwrap_or_default()
    }
}

fn bundle(cluster: &str, role: &Role) -> TlsBundle {
    Authority::create(cluster).unwrap().issue(role, &["hub.example".to_owned()]).unwrap()
}

/// The certificate that a client which trusts `authority` receives, if it accepts it.
fn shown(config: &Arc<ServerConfig>, authority: &TlsBundle) -> Option<Vec<u8>> {
    shown_to(config, fleetline_pki::front_client_anonymous(&authority.authority_pem, &[]).unwrap())
}

/// A client that accepts only RSA signatures.
fn rsa_client(
    authority: &TlsBundle,
    version: &'static rustls::SupportedProtocolVersion,
) -> Arc<ClientConfig> {
    let mut provider = fleetline_crypto::provider();
    let algorithms = &mut provider.signature_verification_algorithms;
    let is_rsa = |(scheme, _): &&(rustls::SignatureScheme, _)| format!("{scheme:?}").starts_with("RSA");
    algorithms.mapping = algorithms.mapping.iter().filter(is_rsa).copied().collect::<Vec<_>>().leak();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.authority_pem.as_bytes()).unwrap()).unwrap();
    let client = ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&[version]);
    Arc::new(client.unwrap().with_root_certificates(roots).with_no_client_auth())
}

fn shown_to(config: &Arc<ServerConfig>, client: Arc<ClientConfig>) -> Option<Vec<u8>> {
    let mut client = ClientConnection::new(client, ServerName::try_from("hub.example").unwrap()).unwrap();
    let mut server = ServerConnection::new(config.clone()).unwrap();
    for _ in 0..4 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        server.read_tls(&mut &wire[..]).unwrap();
        server.process_new_packets().ok()?;
        wire.clear();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        client.read_tls(&mut &wire[..]).unwrap();
        client.process_new_packets().ok()?;
    }
    client.peer_certificates().map(|chain| chain[0].to_vec())
}

/// The cluster's CA, with additional trusted CAs.
fn authorities((certificate, key): (String, String), others: &[&Authority]) -> Authorities {
    let others = others.iter().map(|other| other.certificate_pem());
    let trusted = std::iter::once(certificate.as_str()).chain(others).collect::<Vec<_>>().join("\n");
    Authorities { signing: Pair { certificate, key }, trusted, is_moving: false }
}

/// The TLS configuration that `wiring/frontends.rs` builds.
fn front_of(certs: &Certificates) -> Arc<ServerConfig> {
    let (chain, key) = certs.front_pem();
    certs.of_front(&fleetline_listener::tls::server_config(&chain, &key, &[]).unwrap())
}

/// Without options, the cluster's CA is created. With an external PKI the directory stays empty, and a new cluster has no CA
/// key.
#[test]
fn where_certificates_come_from() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    assert!(
        certs.own_authority().is_none()
            && certs.authority_for_new_cluster().unwrap().1.contains("PRIVATE KEY")
    );
    assert!(pki.path("certs/node.pem").exists());

    let own = bundle("c0ffee", &NODE);
    let pki = Pki::new().own(&own);
    let certs = pki.open().unwrap();
    assert_eq!(certs.own_authority(), Some(own.authority_pem.clone()));
    assert_eq!(certs.authority_for_new_cluster(), Some((own.authority_pem.clone(), String::new())));
    assert!(!pki.path("certs").exists());
    assert!(shown(&front_of(&certs), &own).is_some());
}

/// Every error names the option. The error for a wrong name gives the right name.
#[test]
fn refusals_name_option_and_fix() {
    let own = bundle("c0ffee", &NODE);
    for wrong in [
        bundle("c0ffee", &Role::Node(NodeId(2))),
        bundle("other", &NODE),
        bundle("c0ffee", &Role::Admin),
        TlsBundle { key_pem: bundle("c0ffee", &NODE).key_pem, ..own.clone() },
    ] {
        let text = Pki::new().own(&wrong).refusal();
        assert!(text.contains("tls_certificate = ") && text.contains("node-1.c0ffee.fleetline"), "{text}");
    }
    let unsigned = TlsBundle { authority_pem: bundle("c0ffee", &NODE).authority_pem, ..own.clone() };
    let text = Pki::new().own(&unsigned).refusal();
    assert!(text.contains("tls_authority = ") && text.contains("refused by others"), "{text}");

    let pki = Pki::new().own(&own);
    std::fs::set_permissions(pki.path("own.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
    assert!(pki.open().is_ok(), "secrets are mounted with this mode");
    std::fs::write(pki.path("own.key"), "-----BEGIN ENCRYPTED PRIVATE KEY-----\n").unwrap();
    let text = pki.refusal();
    assert!(text.contains("tls_key: ") && text.contains("is encrypted"), "{text}");
    std::fs::remove_file(pki.path("own.key")).unwrap();
    assert!(pki.refusal().contains("tls_key: "), "{}", pki.refusal());

    let mut pki = Pki::new().own(&own);
    pki.write("crl.pem", "nothing");
    pki.config.tls_crl = pki.path("crl.pem");
    assert!(pki.refusal().contains("tls_crl = "), "{}", pki.refusal());
    let mixed = TlsBundle { key_pem: own.key_pem.clone(), ..bundle("c0ffee", &NODE) };
    let text = Pki::new().front(&mixed).refusal();
    assert!(text.contains("front_certificate, front_key: "), "{text}");
}

/// Existing TLS configurations pick up new files, but not incomplete or invalid changes.
#[test]
fn files_are_read_again() {
    let own = bundle("c0ffee", &NODE);
    let front = bundle("public", &NODE);
    let pki = Pki::new().own(&own).front(&front);
    let certs = pki.open().unwrap();
    let in_use = front_of(&certs);
    let native = certs.live().front_server(&[], fleetline_pki::ClientAuth::Optional).unwrap();
    assert!(certs.has_own_front());
    let now = SystemTime::now();
    let seen =
        |authority: &TlsBundle| (shown(&in_use, authority).is_some(), shown(&native, authority).is_some());
    assert_eq!((seen(&front), seen(&own)), ((true, false), (false, true)));
    assert!(!certs.reload(now).unwrap(), "nothing has changed");

    let next_own = bundle("c0ffee", &NODE);
    let next_front = bundle("public", &NODE);
    pki.write("front.pem", &next_front.certificate_pem);
    certs.reload(now).unwrap_err();
    assert_eq!((seen(&front), seen(&next_front)), ((true, false), (false, false)));
    pki.write("front.key", &next_front.key_pem);
    pki.write_own(&bundle("other", &NODE));
    certs.reload(now).unwrap_err();
    assert_eq!((seen(&front), seen(&own)), ((true, false), (false, true)), "all or nothing");
    pki.write_own(&next_own);
    assert!(certs.reload(now).unwrap());
    assert_eq!((seen(&next_front), seen(&next_own)), ((true, false), (false, true)));
    assert_eq!((seen(&front), seen(&own)), ((false, false), (false, false)));
}

/// Certificates from the cluster's CA are renewed after two thirds of their lifetime, for the same hosts, on disk and in
/// memory. Certificates from an external PKI are not renewed.
#[test]
fn renewal() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    let authority = authorities(certs.authority_for_new_cluster().unwrap(), &[]);
    let in_use = front_of(&certs);
    let trusted = certs.texts.lock().bundle.clone();
    let before = shown(&in_use, &trusted).unwrap();
    let now = SystemTime::now();
    let due = now + fleetline_pki::LIFETIME_LEAF * 7 / 10;
    assert!(!certs.renew(&authority, now).unwrap());
    assert_eq!(shown(&in_use, &trusted), Some(before.clone()));
    assert!(certs.renew(&authority, due).unwrap());
    assert_ne!(shown(&in_use, &trusted), Some(before));
    let stored = DataCerts::load(pki.path("certs"), "c0ffee", NodeId(1)).unwrap().unwrap().bundle;
    assert!(stored == certs.texts.lock().bundle && stored != trusted);
    let hosts = |bundle: &TlsBundle| hosts_of(&bundle.certificate_pem).unwrap();
    assert_eq!(hosts(&stored), hosts(&trusted));
    assert!(!certs.reload(due).unwrap(), "what was renewed is what is there");

    let certs = Pki::new().own(&bundle("c0ffee", &NODE)).open().unwrap();
    assert!(!certs.renew(&authority, due).unwrap());
}

/// Each step of a rotation needs a current control state. A renewal doesn't, because an expired certificate reaches no peer.
#[test]
fn only_a_rotation_changes_the_authorities() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    let first = certs.authority_for_new_cluster().unwrap();
    let next = Authority::create("c0ffee").unwrap();
    let before = authorities(first.clone(), &[]);
    let begun = authorities(first, &[&next]);
    assert!(!certs.would_change_authorities(&before) && certs.would_change_authorities(&begun));
    assert!(certs.renew(&begun, SystemTime::now()).unwrap());
    assert!(certs.would_change_authorities(&before) && !certs.would_change_authorities(&begun));
}

/// A new host name is added to the certificate at the next check, and the former names stay.
#[test]
fn another_name() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    let authorities = authorities(certs.authority_for_new_cluster().unwrap(), &[]);
    let hosts = || hosts_of(&certs.texts.lock().bundle.certificate_pem).unwrap();
    let before = hosts();
    certs.add_host_names(["node-9.example".to_owned(), "10.0.0.9".to_owned()]);
    certs.refresh(Some(&authorities), SystemTime::now());
    let after = hosts();
    assert!(before.iter().all(|host| after.contains(host)), "{after:?}");
    assert!(
        ["node-9.example", "10.0.0.9"].iter().all(|host| after.iter().any(|name| name == host)),
        "{after:?}"
    );
    let bundle = certs.texts.lock().bundle.clone();
    certs.refresh(Some(&authorities), SystemTime::now());
    assert!(certs.texts.lock().bundle == bundle, "once is enough");
}

/// A check renews with the key from the control state, and warns only once about a lasting problem.
#[test]
fn a_check_renews_and_warns_once() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    let authorities = authorities(certs.authority_for_new_cluster().unwrap(), &[]);
    let former = certs.texts.lock().bundle.clone();
    let late = SystemTime::now() + fleetline_pki::LIFETIME_LEAF * 19 / 20;
    certs.refresh(None, late);
    assert!(certs.warning.lock().contains("ends soon"));
    certs.refresh(Some(&authorities), SystemTime::now());
    assert!(certs.warning.lock().is_empty() && certs.texts.lock().bundle == former);
    certs.refresh(Some(&authorities), late);
    assert!(certs.texts.lock().bundle != former);
}

/// The front certificate and the administrator's certificate are watched like the node's own.
#[test]
fn every_certificate_reports_its_expiry() {
    let pki = Pki::new().front(&bundle("public", &NODE));
    let certs = pki.open().unwrap();
    let now = SystemTime::now();
    assert!(!certs.is_administrator_due(now + fleetline_pki::LIFETIME_LEAF), "there is none yet");
    std::fs::create_dir_all(pki.path("data/client")).unwrap();
    pki.write("data/client/client.pem", &bundle("c0ffee", &Role::Admin).certificate_pem);
    let names: Vec<_> = certs.expiries().iter().map(|(certificate, _)| certificate.name()).collect();
    assert_eq!(names, ["node", "authority", "front", "administrator"]);

    let ids = |at: SystemTime| {
        let now_s = at.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs() as i64;
        certs.findings(now_s).into_iter().map(|finding| finding.id).collect::<Vec<_>>()
    };
    let day = Duration::from_secs(24 * 60 * 60);
    let last_week = now + fleetline_pki::LIFETIME_LEAF - 7 * day;
    assert!(ids(now).is_empty() && !certs.is_administrator_due(now));
    assert_eq!(
        ids(last_week),
        ["certificate-ends", "front-certificate-ends", "administrator-certificate-ends"]
    );
    assert!(certs.is_administrator_due(last_week));
    certs.refresh(None, last_week);
    assert!(certs.warning.lock().starts_with("front_certificate ends soon"));
    certs.refresh(None, last_week + 10 * day);
    assert!(certs.warning.lock().starts_with("front_certificate has expired"));
}

/// Seen from a corrected clock, the certificate was issued in the future.
#[test]
fn an_administrator_certificate_from_the_future_is_due() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    std::fs::create_dir_all(pki.path("data/client")).unwrap();
    pki.write("data/client/client.pem", &bundle("c0ffee", &Role::Admin).certificate_pem);
    let now = SystemTime::now();
    assert!(!certs.is_administrator_due(now));
    assert!(certs.is_administrator_due(now - Duration::from_secs(24 * 60 * 60)));
}

/// An expired certificate is reported wherever it is in the `pem` of a device CA.
#[test]
fn expired_device_authorities_are_reported() {
    let now = SystemTime::now();
    let valid = Authority::create("root").unwrap().certificate_pem().to_owned();
    let expired = Authority::create_at("line", now - 6 * fleetline_pki::LIFETIME_LEAF).unwrap();
    let chain = format!("{valid}{}", expired.certificate_pem());
    let value = serde_json::json!({ "good": { "pem": valid }, "plant": { "pem": chain } });
    let setting = fleetline_cluster::HubSetting { version: 1, value: value.to_string().into_bytes().into() };
    let hub = BTreeMap::from([("authorities".to_owned(), setting)]);
    let state = fleetline_cluster::ControlState { hub, ..Default::default() };
    let now_s = now.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs() as i64;
    let found = expiry::device_authority_findings(&state, now_s);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].what.ends_with("CN=line of the device CA plant has ended"), "{found:?}");
}

/// A chain expires with its first certificate to expire, which need not be the first in the file.
#[test]
fn a_chain_expires_with_any_of_its_certificates() {
    let issued = bundle("public", &NODE);
    let until = Lifetime::of(&issued.certificate_pem).unwrap().until;
    let chain = format!("{}{}", issued.authority_pem, issued.certificate_pem);
    assert!(Lifetime::of(&chain).unwrap().until > until);
    assert_eq!(expiry::first_to_expire(&chain).unwrap().until, until);
}

/// RSA-only clients get an RSA certificate from the same CA. Its key is generated once, and it is renewed for a new host
/// name. It doesn't authenticate a node.
#[test]
fn rsa_only_clients() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    let authorities = authorities(certs.authority_for_new_cluster().unwrap(), &[]);
    let in_use = front_of(&certs);
    let trusted = certs.texts.lock().bundle.clone();
    let versions = [&rustls::version::TLS12, &rustls::version::TLS13];
    let seen =
        |config: &Arc<ServerConfig>| versions.map(|version| shown_to(config, rsa_client(&trusted, version)));
    let usual = shown(&in_use, &trusted);
    let is_wanted = || std::pin::pin!(certs.rsa_wanted.notified()).as_mut().enable();
    assert!(!is_wanted());
    assert_eq!(seen(&in_use), [None, None]);
    assert!(is_wanted());
    let wait = certs.wait_for_rsa().unwrap();
    let mut waiting = wait();
    assert!(futures::FutureExt::now_or_never(&mut waiting).is_none() && is_wanted());
    let now = SystemTime::now();
    certs.maintain_rsa(&authorities, now).unwrap();
    certs.rsa_attempted.send_replace(());
    assert!(
        [waiting, wait()].into_iter().all(|handshake| futures::FutureExt::now_or_never(handshake).is_some())
    );
    let [Some(first), other] = seen(&in_use) else { panic!("no certificate") };
    assert!(other.as_ref() == Some(&first) && usual.is_some() && shown(&in_use, &trusted) == usual);
    assert_ne!(usual.as_ref(), Some(&first));
    fleetline_pki::identity_of(&CertificateDer::from(first.clone())).unwrap_err();
    certs.maintain_rsa(&authorities, now).unwrap();
    let restarted = pki.open().unwrap();
    assert_eq!(
        (&seen(&in_use)[0], &seen(&front_of(&restarted))[0]),
        (&Some(first.clone()), &Some(first.clone()))
    );
    let key = certs.rsa.lock().clone().unwrap().key_pem;
    certs.add_host_names(["node-9.example".to_owned()]);
    certs.maintain_rsa(&authorities, now).unwrap();
    let renewed = certs.rsa.lock().clone().unwrap();
    assert!(renewed.key_pem == key && seen(&in_use)[0].as_ref() != Some(&first));
    assert!(hosts_of(&renewed.certificate_pem).unwrap().contains(&"node-9.example".to_owned()));
    // A configured certificate is the only one that is presented.
    let own = Pki::new().front(&bundle("public", &NODE)).open().unwrap();
    own.maintain_rsa(&authorities, now).unwrap();
    assert_eq!(*own.rsa.lock(), None);
}

/// The lengths of the TLS records in which a front end sends this many bytes.
fn records(certs: &Certificates, bytes: usize) -> Vec<usize> {
    let trusted = certs.texts.lock().bundle.clone();
    let client = fleetline_pki::front_client_anonymous(&trusted.authority_pem, &[]).unwrap();
    let mut client = ClientConnection::new(client, ServerName::try_from("hub.example").unwrap()).unwrap();
    let mut server = ServerConnection::new(front_of(certs)).unwrap();
    let mut all = Vec::new();
    for round in 0..4 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        server.read_tls(&mut &wire[..]).unwrap();
        server.process_new_packets().unwrap();
        if round == 3 {
            std::io::Write::write_all(&mut server.writer(), &vec![7; bytes]).unwrap();
        }
        wire.clear();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        let mut rest = &wire[..];
        while let [_, _, _, high, low, ..] = *rest {
            all.push(usize::from(high) << 8 | usize::from(low));
            rest = &rest[5 + all[all.len() - 1]..];
        }
        let mut rest = &wire[..];
        while !rest.is_empty() {
            client.read_tls(&mut rest).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    all
}

/// Devices with small buffers get records that fit, including those of the handshake.
#[test]
fn short_records() {
    let mut pki = Pki::new();
    assert!(records(&pki.open().unwrap(), 5000).iter().any(|len| *len > 5000));
    pki.config.tls_record_max = ByteSize(512);
    let found = records(&pki.open().unwrap(), 5000);
    // Encryption adds 17 bytes to the 512.
    assert!(found.len() > 10 && found.iter().all(|len| *len <= 512 + 17), "{found:?}");
}

/// A new CA is first trusted and then signs, while the node runs and across restarts. Finally the old CA is no longer
/// trusted, and the first node deletes its key.
#[test]
fn another_authority() {
    let pki = Pki::new();
    let certs = pki.open().unwrap();
    let old = certs.authority_for_new_cluster().unwrap();
    let next = Authority::create("c0ffee").unwrap();
    let next_pair = (next.certificate_pem().to_owned(), next.key_pem());
    let in_use = front_of(&certs);
    let of = |pem: &str| TlsBundle { authority_pem: pem.to_owned(), ..bundle("c0ffee", &NODE) };
    let to_old = of(&old.0);
    let to_next = of(&next_pair.0);
    let seen = || (shown(&in_use, &to_old).is_some(), shown(&in_use, &to_next).is_some());
    let former = Authority::from_pem(&old.0, &old.1).unwrap();
    let steps = [
        (authorities(old.clone(), &[&next]), (true, false), 2),
        (authorities(next_pair.clone(), &[&former]), (false, true), 2),
        (authorities(next_pair.clone(), &[]), (false, true), 1),
    ];
    let now = SystemTime::now();
    assert_eq!(seen(), (true, false));
    for (authorities, expected, trusted) in steps {
        assert!(!certs.follows(&authorities, now) && certs.renew(&authorities, now).unwrap());
        assert!(certs.follows(&authorities, now) && !certs.renew(&authorities, now).unwrap());
        assert_eq!(seen(), expected);
        let again = pki.open().unwrap();
        assert!(again.follows(&authorities, now));
        let pem = &again.texts.lock().bundle.authority_pem;
        assert_eq!(pem.matches("BEGIN CERTIFICATE").count(), trusted);
    }
    assert!(!pki.path("certs/authority.key").exists());
}
