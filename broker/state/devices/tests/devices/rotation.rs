//! A change of credentials ends exactly the sessions whose credential it removes (P11).

use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_types::Feature;

use crate::integration::kit::*;

const KEYS: [&str; 4] = ["a2V5MA==", "a2V5MQ==", "a2V5Mg==", "a2V5Mw=="];

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

fn keys(primary: usize, secondary: usize) -> AuthRow {
    auth(KEYS[primary], KEYS[secondary])
}

fn token(key: usize) -> Shown {
    Shown::Token(generate_token("h/devices/d", &SasKey::from_base64(KEYS[key]).unwrap(), 99, None))
}

fn set(hub: &mut Hub, key: &DeviceKey, auth: AuthRow) {
    let spec = DeviceSpec { auth, edge: !key.is_module(), ..DeviceSpec::default() };
    hub.ok(put_spec(key.clone(), spec, Condition::upsert()));
}

fn hub_with(auth: AuthRow) -> Hub {
    let mut hub = Hub::new();
    hub.state.set_level(Feature::UniqueEtags.level());
    set(&mut hub, &d(), auth);
    hub
}

fn login(hub: &Hub, key: &DeviceKey, shown: Shown, continues: u64) -> Op {
    let answers = Answers { head: hub.state.head(), query: hub.query(), now_ms: hub.now };
    let verified = answers.verify_proof(hub.index, key, &Proof { shown: Some(shown) }).unwrap().unwrap();
    Op::OpenSession(verified.admit(OpenSession { key: key.clone(), continues, ..OpenSession::default() }))
}

fn connect(hub: &mut Hub, key: &DeviceKey, shown: Shown) -> u64 {
    let op = login(hub, key, shown, 0);
    hub.ok(op).opened.unwrap().session.epoch
}

fn is_connected(hub: &Hub, key: &DeviceKey) -> bool {
    hub.query().session(key).unwrap().unwrap().connected
}

#[test]
fn a_session_lasts_as_long_as_its_credential() {
    let prints = |primary: &str, secondary: &str| AuthRow {
        kind: AuthKind::SelfSigned as i32,
        primary_thumbprint: primary.into(),
        secondary_thumbprint: secondary.into(),
        ..AuthRow::default()
    };
    let by_ca =
        |primary: &str| AuthRow { kind: AuthKind::CertificateAuthority as i32, ..prints(primary, "") };
    let proof =
        CertificateProof { sha1: "A".into(), sha256: "AA".into(), common_name: "d".into(), chained: true };
    let certificate = Shown::Certificate(proof);
    for (shown, first, keeping, removing) in [
        (token(0), keys(0, 1), keys(0, 2), keys(3, 2)),
        (token(0), keys(0, 1), keys(2, 0), keys(2, 3)),
        (token(1), keys(0, 1), keys(1, 0), keys(2, 0)),
        (token(0), keys(0, 0), keys(1, 0), prints(KEYS[0], KEYS[0])),
        (certificate.clone(), prints("A", ""), prints("B", "A"), prints("B", "")),
        (certificate, by_ca(""), by_ca("B"), keys(0, 1)),
    ] {
        let mut hub = hub_with(first);
        let epoch = connect(&mut hub, &d(), shown);
        set(&mut hub, &d(), keeping);
        hub.ok(reported(&d(), epoch, "{}", 0));
        set(&mut hub, &d(), removing);
        hub.refused(reported(&d(), epoch, "{}", 0), ErrorCode::DeviceConnectionClosedRemotely);
        let fences = hub.query().fences(1, 9).unwrap().unwrap();
        let spared: Vec<Vec<u64>> = fences.into_iter().map(|fence| fence.spared).collect();
        assert_eq!(spared, [vec![epoch], vec![]]);
    }
}

#[test]
fn only_a_module_that_uses_its_devices_key_ends_with_that_key() {
    let mut hub = hub_with(keys(0, 1));
    let modules = ["own", "$edgeAgent", "$edgeHub"].map(|module| DeviceKey::module("d", module));
    set(&mut hub, &modules[0], keys(0, 0));
    for (module, key) in modules.iter().zip([0, 0, 1]) {
        connect(&mut hub, module, token(key));
    }
    connect(&mut hub, &d(), Shown::Policy(true));
    set(&mut hub, &d(), keys(1, 2));
    assert_eq!(modules.each_ref().map(|module| is_connected(&hub, module)), [true, false, true]);
    set(&mut hub, &modules[2], keys(3, 3));
    assert!(is_connected(&hub, &d()) && !is_connected(&hub, &modules[2]));
    hub.ok(disable(d(), true));
    assert!(!is_connected(&hub, &d()) && !is_connected(&hub, &modules[0]));
}

#[test]
fn a_live_session_can_change_its_credential() {
    let mut hub = hub_with(keys(0, 1));
    let epoch = connect(&mut hub, &d(), token(0));
    let renewal = login(&hub, &d(), token(1), epoch);
    assert_eq!(hub.ok(renewal.clone()).opened.unwrap().session.epoch, epoch);
    set(&mut hub, &d(), keys(0, 2));
    assert!(!is_connected(&hub, &d()));
    hub.refused(renewal, ErrorCode::ServerBusy);
    let too_late = login(&hub, &d(), token(0), epoch);
    hub.refused(too_late, ErrorCode::DeviceConnectionClosedRemotely);
}

#[test]
fn a_session_from_below_level_4_ends_with_any_change() {
    let mut hub = hub_with(keys(0, 1));
    let Op::OpenSession(open) = login(&hub, &d(), token(0), 0) else { unreachable!() };
    let without_credential = Op::OpenSession(OpenSession { credential: 0, ..open });
    assert_eq!(DeviceCommand::new(without_credential.clone()).level(), 1);
    hub.ok(without_credential);
    set(&mut hub, &d(), keys(0, 2));
    assert!(!is_connected(&hub, &d()));
}
