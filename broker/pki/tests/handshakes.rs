//! Real TLS handshakes in memory, to test which certificates are accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use fleetline_auth::{
    AuthError, Authority, CertificateRequest, ClientAuth, Identity, LIFETIME_LEAF, LiveKey, Role, RsaPair,
    TlsBundle, certified_key, fingerprint_of, front_client, front_client_anonymous, identity_of, join_client,
    node_name,
};
use fleetline_types::NodeId;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, Error, ServerConfig, ServerConnection};

const NODE: Role = Role::Node(NodeId(1));

fn authority(cluster: &str) -> Authority {
    Authority::create(cluster).unwrap()
}

fn issue(authority: &Authority, role: Role) -> TlsBundle {
    authority.issue(&role, &["hub.example".into(), "10.1.2.3".into()]).unwrap()
}

/// Runs a handshake, and returns the server's side.
fn connect(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: &str,
) -> Result<ServerConnection, Error> {
    let mut client = ClientConnection::new(client, ServerName::try_from(name.to_owned()).unwrap())?;
    let mut server = ServerConnection::new(server)?;
    // A handshake is three flights; a few rounds more carry what follows it.
    for _ in 0..6 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        let mut bytes = &wire[..];
        while !bytes.is_empty() {
            server.read_tls(&mut bytes).unwrap();
            server.process_new_packets()?;
        }
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        let mut bytes = &wire[..];
        while !bytes.is_empty() {
            client.read_tls(&mut bytes).unwrap();
            client.process_new_packets()?;
        }
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    assert_eq!(server.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    Ok(server)
}

/// Runs a handshake and gives the client's certificate as the server saw it.
fn shake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: &str,
) -> Result<Option<Identity>, Error> {
    let server = connect(client, server, name)?;
    Ok(server.peer_certificates().map(|chain| identity_of(&chain[0]).unwrap()))
}

/// A handshake as between peers.
fn shake_as(client: &TlsBundle, server: &TlsBundle, name: &str) -> Result<Option<Identity>, Error> {
    shake(client.peer_client().unwrap(), server.peer_server().unwrap(), name)
}

/// Peers of one cluster verify each other by node name. Clients can verify a node by any of its addresses.
#[test]
fn the_right_ones_are_let_in() {
    let authority = authority("plant");
    let one = issue(&authority, NODE);
    let two = issue(&authority, Role::Node(NodeId(2)));
    let met = shake_as(&two, &one, &node_name(NodeId(1), "plant")).unwrap();
    assert_eq!(met, Some(Identity { cluster: "plant".into(), role: Role::Node(NodeId(2)) }));
    for name in ["localhost", "127.0.0.1", "hub.example", "10.1.2.3"] {
        shake_as(&two, &one, name).unwrap();
    }
    let front = one.front_server(&[b"h3"], ClientAuth::Optional).unwrap();
    for role in [Role::Admin, Role::Client("line-4".into())] {
        let client = authority.issue_client(&role).unwrap();
        let met = shake(front_client(&client, &[b"h3"]).unwrap(), front.clone(), "localhost").unwrap();
        assert_eq!(met.unwrap().role, role);
    }
    let anonymous = front_client_anonymous(authority.certificate_pem(), &[b"h3"]).unwrap();
    assert_eq!(shake(anonymous.clone(), front, "localhost").unwrap(), None);
    let none = one.front_server(&[], ClientAuth::None).unwrap();
    assert_eq!(shake(anonymous.clone(), none, "localhost").unwrap(), None);
    shake(anonymous, one.peer_server().unwrap(), "localhost").unwrap_err();
}

/// Both sides reject another CA, even with the same cluster and the same names.
#[test]
fn foreign_authority_is_refused() {
    let ours = authority("plant");
    let foreign = authority("plant");
    let name = node_name(NodeId(1), "plant");
    let our_node = issue(&ours, NODE);
    let their_node = issue(&foreign, NODE);
    shake_as(&our_node, &their_node, &name).unwrap_err();
    shake_as(&their_node, &our_node, &name).unwrap_err();
    // A client that trusts our CA, but presents a certificate of the other CA.
    let impostor = TlsBundle { authority_pem: our_node.authority_pem.clone(), ..their_node };
    shake_as(&impostor, &our_node, &name).unwrap_err();
    shake_as(&our_node, &impostor, &name).unwrap_err();
    let optional = our_node.front_server(&[], ClientAuth::Optional).unwrap();
    shake(impostor.peer_client().unwrap(), optional, "localhost").unwrap_err();
}

/// Certificates are rejected before and after their validity period.
#[test]
fn expired_and_early_are_refused() {
    let authority = authority("plant");
    let node = issue(&authority, NODE);
    let day = Duration::from_secs(24 * 3600);
    let now = SystemTime::now();
    for (made, good) in [(now - LIFETIME_LEAF - day, false), (now - day, true)] {
        let request = CertificateRequest::generate().unwrap();
        let certificate_pem =
            authority.sign_csr_at(&request.csr_pem, &Role::Node(NodeId(2)), &[], made).unwrap();
        let other = TlsBundle { certificate_pem, key_pem: request.key_pem, ..node.clone() };
        let asked = shake_as(&other, &node, &node_name(NodeId(1), "plant"));
        let answered = shake_as(&node, &other, &node_name(NodeId(2), "plant"));
        assert_eq!((asked.is_ok(), answered.is_ok()), (good, good));
    }
    // Only a client's certificate can be early, because a node's starts with its CA.
    for (made, good) in [(now + day, false), (now - day, true)] {
        let request = CertificateRequest::generate().unwrap();
        let certificate_pem = authority.sign_csr_at(&request.csr_pem, &Role::Admin, &[], made).unwrap();
        let client = TlsBundle { certificate_pem, key_pem: request.key_pem, ..node.clone() };
        assert_eq!(shake_as(&client, &node, &node_name(NodeId(1), "plant")).is_ok(), good);
    }
}

/// No role can pass for another: names must match, and clients can't act as servers.
#[test]
fn roles_are_not_confused() {
    let authority = authority("plant");
    let node = issue(&authority, NODE);
    let name = node_name(NodeId(1), "plant");
    shake_as(&node, &issue(&authority, Role::Node(NodeId(2))), &name).unwrap_err();
    shake_as(&node, &issue(&self::authority("other"), NODE), &name).unwrap_err();
    for role in [Role::Admin, Role::Client("node-1".into())] {
        let client = authority.issue_client(&role).unwrap();
        let own_name = client.identity().unwrap().name();
        shake_as(&node, &client, &own_name).unwrap_err();
        let met = shake_as(&client, &node, &name).unwrap().unwrap();
        assert_eq!(met.role, role, "the peer port sees that it is no node");
    }
    assert!(matches!(authority.issue_client(&NODE), Err(AuthError::WrongRole { .. })));
    for bad in ["", "a.b", "A", "x.plant.fleetline", "-"] {
        assert!(authority.issue_client(&Role::Client(bad.into())).is_err(), "{bad}");
    }
}

fn public_key_of(pem: &str) -> Vec<u8> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
    certificate.public_key().subject_public_key.data.to_vec()
}

/// Only the key is taken from a signing request. Its names are ignored, and a host name can't be an identity.
#[test]
fn requests_are_not_believed() {
    let authority = authority("plant");
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["admin.plant.fleetline".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::NoCa;
    let csr = params.serialize_request(&key).unwrap().pem().unwrap();
    let role = Role::Client("line-4".into());
    let signed = authority.sign_csr(&csr, &role, &[]).unwrap();
    let der = CertificateDer::from_pem_slice(signed.as_bytes()).unwrap();
    assert_eq!(identity_of(&der).unwrap().role, role);
    for host in ["admin.plant.fleetline", "ADMIN.PLANT.FLEETLINE", "admin.plant.fleetline.", "a b", "", "*.x"]
    {
        assert!(authority.sign_csr(&csr, &NODE, &[host.to_owned()]).is_err(), "{host}");
    }
    // A damaged request is rejected, unless the damage hits one of the few meaningless bits around the signature. No key
    // other than the one that signed the request is ever certified.
    let body = csr.find('\n').unwrap() + 1..csr.rfind("\n-----END").unwrap();
    let mut refused = 0;
    let mut signed = 0;
    for at in body.filter(|at| !csr[*at..].starts_with(['\r', '\n', '='])) {
        let mut damaged = csr.clone().into_bytes();
        damaged[at] = if damaged[at] == b'A' { b'B' } else { b'A' };
        match authority.sign_csr(&String::from_utf8(damaged).unwrap(), &role, &[]) {
            Ok(certificate) => {
                assert_eq!(public_key_of(&certificate), key.public_key_raw(), "changed at {at}");
                signed += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 20 * signed, "{refused} refused, {signed} signed");
    assert!(authority.sign_csr("", &role, &[]).is_err());
}

/// Certificates of a form that our CA never issues have no identity, whoever signed them.
#[test]
fn ambiguous_certificates_are_nobody() {
    let make = |names: &[&str], server: bool, client: bool| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        if server {
            params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ServerAuth);
        }
        if client {
            params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ClientAuth);
        }
        let key = rcgen::KeyPair::generate().unwrap();
        identity_of(params.self_signed(&key).unwrap().der())
    };
    let node = "node-1.plant.fleetline";
    let admin = "admin.plant.fleetline";
    assert!(make(&[node, "localhost"], true, true).is_ok());
    assert!(make(&[admin], false, true).is_ok());
    assert!(matches!(make(&[node, admin], true, true), Err(AuthError::NotOneName(2))));
    assert!(matches!(make(&[node, "ADMIN.PLANT.FLEETLINE"], true, true), Err(AuthError::NotOneName(2))));
    assert!(matches!(make(&["localhost"], true, true), Err(AuthError::NotOneName(0))));
    assert!(matches!(make(&["root.plant.fleetline"], true, true), Err(AuthError::UnknownName(_))));
    assert!(matches!(make(&[node], false, true), Err(AuthError::WrongUsage(_))));
    assert!(matches!(make(&[node], true, false), Err(AuthError::WrongUsage(_))));
    assert!(matches!(make(&[admin], true, true), Err(AuthError::WrongUsage(_))));
}

/// A CA that is loaded from its files can sign again. Mismatched or unrelated files are rejected.
#[test]
fn authority_from_files() {
    let made = authority("plant");
    let other = authority("plant");
    let back = Authority::from_pem(made.certificate_pem(), &made.key_pem()).unwrap();
    assert_eq!(back.cluster(), "plant");
    let old = issue(&made, NODE);
    let new = issue(&back, Role::Node(NodeId(2)));
    shake_as(&old, &new, &node_name(NodeId(2), "plant")).unwrap();
    let mixed = Authority::from_pem(made.certificate_pem(), &other.key_pem());
    assert!(matches!(mixed, Err(AuthError::KeyMismatch("authority"))));
    let leaf = Authority::from_pem(&old.certificate_pem, &old.key_pem);
    assert!(matches!(leaf, Err(AuthError::NotAnAuthority)));
    assert!(Authority::from_pem("", "").is_err());
    assert!(matches!(Authority::create("Not A Label"), Err(AuthError::BadName(_))));
    let held = TlsBundle { key_pem: other.key_pem(), ..old };
    assert!(matches!(held.check("plant", &NODE), Err(AuthError::KeyMismatch("own"))));
    assert!(!format!("{held:?} {made:?}").contains("PRIVATE"));
}

/// A joining node accepts any node of the CA in its token, at any address, and nothing else.
#[test]
fn joining_by_fingerprint() {
    let ours = authority("plant");
    let foreign = authority("plant");
    let join = join_client(fingerprint_of(ours.certificate_pem()).unwrap(), &[b"join"]).unwrap();
    let serve = |bundle: &TlsBundle| bundle.front_server(&[b"join"], ClientAuth::Optional).unwrap();
    let node = issue(&ours, NODE);
    assert_eq!(shake(join.clone(), serve(&node), "192.0.2.7").unwrap(), None);
    shake(join.clone(), serve(&issue(&foreign, NODE)), "192.0.2.7").unwrap_err();
    // A foreign node that shows our authority's certificate, which is public.
    let impostor = TlsBundle { authority_pem: node.authority_pem.clone(), ..issue(&foreign, NODE) };
    shake(join.clone(), serve(&impostor), "192.0.2.7").unwrap_err();
    // A certificate of our CA that is not a node's.
    shake(join.clone(), serve(&ours.issue_client(&Role::Admin).unwrap()), "192.0.2.7").unwrap_err();
    // A node whose certificate has expired.
    let request = CertificateRequest::generate().unwrap();
    let long_ago = SystemTime::now() - 2 * LIFETIME_LEAF;
    let certificate_pem = ours.sign_csr_at(&request.csr_pem, &NODE, &[], long_ago).unwrap();
    let expired = TlsBundle { certificate_pem, key_pem: request.key_pem, ..node };
    shake(join, serve(&expired), "192.0.2.7").unwrap_err();
}

/// The RSA certificate is presented only to clients that can't use the first certificate. It doesn't authenticate a cluster
/// member.
#[test]
fn a_second_key() {
    let authority = authority("plant");
    let node = issue(&authority, NODE);
    let key_pem = RsaPair::generate_key().unwrap();
    let hosts = ["hub.example".to_owned()];
    let certificate_pem = authority.certify_front(&key_pem, &hosts, SystemTime::now()).unwrap();
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).unwrap();
    identity_of(&der).unwrap_err();
    let live = LiveKey::new(certified_key(&node.certificate_pem, &node.key_pem).unwrap());
    let provider = fleetline_crypto::provider;
    let server = |live: &Arc<LiveKey>| {
        let config = ServerConfig::builder_with_provider(Arc::new(provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        Arc::new(config.with_cert_resolver(live.clone()))
    };
    // Clients whose cipher suites support only one key type, as on small devices, with both TLS versions.
    let client = |version, sort: &str| {
        let mut provider = provider();
        let algorithms = &mut provider.signature_verification_algorithms;
        let all = algorithms.mapping.iter().copied();
        let own = all.filter(|(scheme, _)| format!("{scheme:?}").starts_with(sort));
        algorithms.mapping = own.collect::<Vec<_>>().leak();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(node.authority_pem.as_bytes()).unwrap()).unwrap();
        let config =
            ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&[version]);
        Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth())
    };
    let shown = |version, sort| {
        let name = ServerName::try_from("hub.example").unwrap();
        let mut client = ClientConnection::new(client(version, sort), name).unwrap();
        let mut server = ServerConnection::new(server(&live)).unwrap();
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
        client.peer_certificates().map(|chain| chain[0] == der)
    };
    let notifications = Arc::new(AtomicUsize::new(0));
    let counter = notifications.clone();
    live.when_unsuited(move || {
        counter.fetch_add(1, Ordering::SeqCst);
    });
    assert_eq!(
        (shown(&rustls::version::TLS12, "ECDSA"), notifications.load(Ordering::SeqCst)),
        (Some(false), 0)
    );
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        live.set_beside(None);
        assert_eq!((shown(version, "ECDSA"), shown(version, "RSA")), (Some(false), None));
        assert_eq!(notifications.load(Ordering::SeqCst), 1);
        live.set_beside(Some(certified_key(&certificate_pem, &key_pem).unwrap()));
        assert_eq!((shown(version, "ECDSA"), shown(version, "RSA")), (Some(false), Some(true)));
    }
}

/// Small devices often support only this curve, and the default of `rcgen` is another curve.
#[test]
fn generated_keys_are_p256() {
    let authority = authority("plant");
    let keys = [
        authority.key_pem(),
        issue(&authority, NODE).key_pem,
        CertificateRequest::generate().unwrap().key_pem,
    ];
    for key in keys {
        assert_eq!(rcgen::KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}

/// rustls chooses the group, and the security reference states its choice.
#[test]
fn the_key_exchange_prefers_p384() {
    use rustls::HandshakeKind::{Full, FullWithHelloRetryRequest};
    use rustls::NamedGroup::{X25519, secp256r1, secp384r1};

    let node = issue(&authority("plant"), NODE);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(node.authority_pem.as_bytes()).unwrap()).unwrap();
    for (offered, chosen, kind) in [
        (&[secp256r1][..], secp256r1, Full),
        (&[X25519, secp256r1], X25519, Full),
        (&[secp384r1, X25519], secp384r1, Full),
        (&[X25519, secp384r1], secp384r1, FullWithHelloRetryRequest),
    ] {
        let mut provider = fleetline_crypto::provider();
        let group = |name| *provider.kx_groups.iter().find(|group| group.name() == name).unwrap();
        provider.kx_groups = offered.iter().copied().map(group).collect();
        let client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let server = node.front_server(&[], ClientAuth::Optional).unwrap();
        let server = connect(Arc::new(client), server, "hub.example").unwrap();
        let found = (server.negotiated_key_exchange_group().unwrap().name(), server.handshake_kind());
        assert_eq!(found, (chosen, Some(kind)), "{offered:?}");
    }
}
