//! A leader's responses to logins, to unauthenticated callers, and to requests of sessions that have ended.

use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::sas::{SasKey, generate_token};

use crate::integration::kit::*;

fn answers(hub: &Hub) -> Answers<'_> {
    Answers { head: hub.state.head(), query: hub.query(), now_ms: hub.now }
}

fn verify(hub: &Hub, key: &DeviceKey, shown: Shown) -> Result<Verified, Option<ErrorCode>> {
    let result = answers(hub).verify_proof(7, key, &Proof { shown: Some(shown) }).unwrap();
    result.map_err(|refusal| ErrorCode::from_number(refusal.code))
}

/// A caller with a policy's token learns that an identity is missing. Other callers get the same error for an unknown
/// ID and for a wrong credential.
#[test]
fn ids_cannot_be_probed() {
    let hub = Hub::with(&["d"]);
    let (d, x, m) = (DeviceKey::device("d"), DeviceKey::device("x"), DeviceKey::module("d", "m"));
    let stranger = || Shown::Token("SharedAccessSignature sr=a&sig=b&se=1".into());
    for key in [&d, &x, &m] {
        assert_eq!(verify(&hub, key, stranger()), Err(Some(ErrorCode::IotHubUnauthorized)), "{key:?}");
    }
    assert_eq!(verify(&hub, &x, Shown::Policy(true)), Err(Some(ErrorCode::DeviceNotFound)));
    assert_eq!(verify(&hub, &m, Shown::Policy(true)), Err(Some(ErrorCode::ModuleNotFound)));
    let verified = verify(&hub, &d, Shown::Policy(true)).unwrap();
    assert_eq!((verified.auth_version, verified.epoch), (hub.auth(&d), (7 << 8) | 0xff));
}

/// Disabling a device also blocks its modules. Only an authenticated caller learns the reason.
#[test]
fn modules_of_a_disabled_device_are_refused() {
    let mut hub = Hub::with(&["d"]);
    let (d, m) = (DeviceKey::device("d"), DeviceKey::module("d", "m"));
    hub.ok(put(m.clone(), Condition::absent()));
    assert!(verify(&hub, &m, Shown::Policy(true)).is_ok());
    hub.ok(disable(d.clone(), true));
    for key in [&d, &m] {
        assert_eq!(verify(&hub, key, Shown::Policy(true)), Err(Some(ErrorCode::DeviceDisabled)));
        let stranger = verify(&hub, key, Shown::Token("no token".into()));
        assert_eq!(stranger, Err(Some(ErrorCode::IotHubUnauthorized)));
    }
}

/// The device's key signs for a system module until that module has keys of its own, and for no other module.
#[test]
fn an_edge_device_signs_for_its_system_modules() {
    let device_key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    let module_key = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";
    let check = |hub: &Hub, module: &str, key: &str| {
        let resource = format!("h/devices/d/modules/{module}");
        let token = generate_token(&resource, &SasKey::from_base64(key).unwrap(), 99, None);
        verify(hub, &DeviceKey::module("d", module), Shown::Token(token)).err().flatten()
    };
    let refused = Some(ErrorCode::IotHubUnauthorized);
    let mut hub = Hub::new();
    let edge = DeviceSpec { auth: auth(device_key, device_key), edge: true, ..DeviceSpec::default() };
    hub.ok(put_spec(DeviceKey::device("d"), edge.clone(), Condition::absent()));
    let keyless = AuthRow { kind: AuthKind::None as i32, ..AuthRow::default() };
    let keyless = DeviceSpec { auth: keyless, ..DeviceSpec::default() };
    hub.ok(put_spec(DeviceKey::module("d", "m"), keyless, Condition::absent()));
    assert_eq!(check(&hub, "$edgeHub", device_key), None);
    assert_eq!(check(&hub, "$edgeHub", module_key), refused);
    assert_eq!(check(&hub, "m", device_key), refused);

    let own = DeviceSpec { auth: auth(module_key, module_key), ..DeviceSpec::default() };
    hub.ok(put_spec(DeviceKey::module("d", "$edgeHub"), own, Condition::any()));
    assert_eq!(check(&hub, "$edgeHub", device_key), refused);
    assert_eq!(check(&hub, "$edgeHub", module_key), None);

    hub.ok(put_spec(DeviceKey::device("d"), DeviceSpec { disabled: true, ..edge }, Condition::any()));
    assert_eq!(check(&hub, "$edgeAgent", device_key), Some(ErrorCode::DeviceDisabled));
}

/// Every request of an ended session is refused. A service (epoch 0) gets a response.
#[test]
fn requests_of_an_ended_session_are_refused() {
    let mut hub = Hub::with(&["d"]);
    let key = DeviceKey::device("d");
    let old = hub.open(&key, place(1, 1)).session.epoch;
    let new = hub.open(&key, place(1, 2)).session.epoch;
    let code = |epoch, request: fn(Ask) -> Request| {
        let ask = Ask { key: key.clone(), epoch, after: 0, limit: 10 };
        let answer = answers(&hub).answer(&request(ask)).unwrap().unwrap();
        answer.error.and_then(|error| ErrorCode::from_number(error.code))
    };
    for request in [Request::Get, Request::Commands, Request::Desired] {
        assert_eq!(code(old, request), Some(ErrorCode::DeviceConnectionClosedRemotely));
        assert_eq!((code(new, request), code(0, request)), (None, None));
    }
}

/// Only the sessions of the gateway's earlier incarnations end.
#[test]
fn a_gateway_restart_ends_only_its_earlier_sessions() {
    let mut hub = Hub::with(&["a", "b", "c"]);
    hub.state.set_level(fleetline_types::Feature::DeviceActivity.level());
    let at = |node, incarnation| ConnectionPlace { node, incarnation, connection: 1 };
    for (device, place) in [("a", at(1, 1)), ("b", at(1, 2)), ("c", at(2, 1))] {
        hub.open(&DeviceKey::device(device), place);
    }
    let page = answers(&hub).ends(b"", |place| place.node == 1 && place.incarnation != 2).unwrap();
    assert_eq!((page.rows.len(), page.next), (1, None));
    hub.ok(Op::Bulk(Bulk { ops: page.rows }));
    let is_connected = |device| hub.query().session(&DeviceKey::device(device)).unwrap().unwrap().connected;
    assert_eq!(["a", "b", "c"].map(is_connected), [false, true, true]);
    let ended = hub.query().session(&DeviceKey::device("a")).unwrap().unwrap();
    assert_eq!(ended.reason(), DisconnectReason::NodeLost);
}
