//! Logins and open connections against a scripted authentication service.

use std::net::IpAddr;

use async_trait::async_trait;
use fleetline_devices::DeviceKey;
use fleetline_hub::devices::connections::{Connections, Link, Registered};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_runtime::outbound::OutboundError;
use futures::future::join_all;
use http::Response;
use serde_json::{Value, json};

use super::*;
use crate::clients::{Admitted, Clients, Rights};
use crate::document_store::DocumentStore;

const REVOCATION: Duration = Duration::from_secs(60);

/// A service that gives every request the same response, or none.
#[derive(Default)]
struct Script {
    response: Mutex<Option<Value>>,
    status: Mutex<StatusCode>,
    calls: AtomicUsize,
}

#[async_trait]
impl Transport for Script {
    async fn call(&self, _: Request<Bytes>) -> Result<Response<Bytes>, OutboundError> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let response = self.response.lock().clone();
        match response {
            Some(response) => {
                let status = *self.status.lock();
                Ok(Response::builder().status(status).body(Bytes::from(response.to_string())).unwrap())
            }
            None => std::future::pending().await,
        }
    }
}

/// An open connection.
struct Open {
    link: Arc<Link>,
    admitted: Arc<Admitted>,
    _registered: Registered,
}

struct World {
    hub: Arc<MemoryHub>,
    script: Arc<Script>,
    service: Arc<AuthService>,
    connections: Arc<Connections>,
}

pub(super) fn credentials(password: &str) -> Credentials {
    Credentials {
        name: "ann".to_owned(),
        password: password.to_owned(),
        client_id: "c&1".to_owned(),
        address: IpAddr::from([192, 0, 2, 1]),
        common_name: String::new(),
    }
}

impl World {
    fn new() -> World {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let setting = json!({ "url": "http://auth.test/", "revocationSeconds": REVOCATION.as_secs() });
        hub.put(MQTT_AUTH_SERVICE.name, setting.to_string());
        let script = Arc::new(Script::default());
        let transport: Arc<dyn Transport> = script.clone();
        let service = Arc::new(AuthService::with(hub.node(1), Box::new(move |_| transport.clone())));
        tokio::spawn(service.clone().run());
        let world = World { hub, script, service, connections: Connections::new(1) };
        world.respond(Some(json!({ "result": "allow" })));
        world
    }

    fn respond(&self, response: Option<Value>) {
        *self.script.response.lock() = response;
    }

    /// Changes fields of the initial setting.
    fn configure(&self, mut setting: Value) {
        setting["url"] = "http://auth.test/".into();
        setting["revocationSeconds"] = REVOCATION.as_secs().into();
        self.hub.put(MQTT_AUTH_SERVICE.name, setting.to_string());
    }

    fn clients(&self) -> Clients {
        let mut clients = Clients::new(self.hub.node(1), DocumentStore::new(self.hub.node(1), 1));
        clients.auth_service = self.service.clone();
        clients
    }

    /// The longest delay of a connection's will; `None` if it leaves none.
    fn will_delay((admission, registered): &(Arc<Admission>, Open)) -> Option<u32> {
        let mut rights = Rights::default();
        rights.admission = Some(admission.clone());
        rights.will_delay_max_secs().filter(|_| !registered.link.is_will_withdrawn())
    }

    async fn connect(&self) -> (Arc<Admission>, Open) {
        let clients = self.clients();
        let rights = clients.login_by_service(credentials("right")).await.unwrap().unwrap();
        let registered = self.connections.register(DeviceKey::device("client"));
        let admitted = clients.stay(&rights, "c&1", &registered.link).await.unwrap();
        (rights.admission.unwrap(), Open { link: registered.link.clone(), admitted, _registered: registered })
    }
}

fn bound_address(rights: &Rights) -> Option<IpAddr> {
    rights.admission.as_ref().unwrap().bound_address()
}

#[tokio::test(start_paused = true)]
async fn the_cache_serves_only_the_same_password_while_the_service_is_up() {
    let world = World::new();
    for _ in 0..3 {
        world.service.admit(credentials("right")).await.unwrap();
    }
    assert_eq!(world.script.calls.load(Ordering::Relaxed), 1);
    world.respond(Some(json!({ "result": "deny" })));
    assert!(matches!(world.service.admit(credentials("wrong")).await, Err(LoginError::Denied(_))));
    world.respond(None);
    for password in ["other", "right", "right"] {
        assert!(matches!(world.service.admit(credentials(password)).await, Err(LoginError::Failed(_))));
    }
    assert_eq!(world.service.health_issues(NodeId(1)).len(), 1);
    world.respond(Some(json!({ "result": "allow" })));
    world.service.admit(credentials("right")).await.unwrap();
    assert!(world.service.health_issues(NodeId(1)).is_empty());
}

/// The consent stays valid only in the last case, so only that connection can leave a will.
#[tokio::test(start_paused = true)]
async fn a_connection_ends_within_the_revocation_time() {
    let changed = json!({ "result": "allow", "acl": { "pub": ["a"] } });
    for (response, stays_valid) in
        [(Some(json!({ "result": "deny" })), false), (None, false), (Some(changed), true)]
    {
        let world = World::new();
        world.respond(Some(json!({ "result": "allow", "acl": { "pub": ["b"] } })));
        let (admission, registered) = world.connect().await;
        sleep(10 * REVOCATION).await;
        assert!(!registered.link.has(Link::LAPSED));
        let is_outage = response.is_none();
        world.respond(response);
        let revoked = Instant::now();
        while !registered.link.has(Link::LAPSED) {
            assert!(revoked.elapsed() <= REVOCATION + TICK);
            sleep(TICK).await;
        }
        assert_eq!(admission.consent().until() > Instant::now(), stays_valid);
        assert_eq!(admission.is_overdue(), is_outage);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_gets_a_new_rule_and_ends_when_it_loses_that_rule() {
    let world = World::new();
    let respond = |rules: &[&Value]| world.respond(Some(json!({ "result": "allow", "acl": rules })));
    let first = json!({ "permission": "allow", "action": "all", "topic": "cars/1/#" });
    let second =
        json!({ "permission": "allow", "action": "all", "topic": "cars/2/#", "ipaddr": "192.0.2.1" });
    let lock = json!({ "permission": "deny", "action": "all", "topic": "cars/2/lock" });
    respond(&[&first]);
    let (_admission, open) = world.connect().await;
    let may_move =
        || open.admitted.is_valid_at(&world.service.devices.settings(), IpAddr::from([10, 0, 0, 1]));
    assert!(may_move());

    respond(&[&first, &lock, &second]);
    sleep(3 * REVOCATION).await;
    assert_eq!(open.link.take(), Admitted::GAINED);
    let mut rights = Rights::default();
    open.admitted.copy_to(&mut rights);
    assert_eq!(
        ["cars/1/a", "cars/2/a", "cars/2/lock"].map(|topic| rights.may_publish(topic)),
        [true, true, false]
    );
    assert!(!may_move());

    respond(&[&first]);
    sleep(REVOCATION / 2 + TICK).await;
    assert_eq!(open.link.take(), Link::LAPSED);
}

#[tokio::test(start_paused = true)]
async fn a_login_that_expires_is_not_an_outage() {
    let world = World::new();
    let expire_at = world.service.devices.credential_time_ms() / 1000 + 20;
    world.respond(Some(json!({ "result": "allow", "expire_at": expire_at })));
    let (admission, registered) = world.connect().await;
    world.respond(None);
    sleep(Duration::from_secs(21)).await;
    assert!(registered.link.has(Link::LAPSED) && !admission.is_overdue());
}

/// The service's clock is a second ahead, so it refuses the token shortly before the hub expects that.
#[tokio::test(start_paused = true)]
async fn a_login_that_expires_keeps_its_will() {
    let world = World::new();
    let expire_at = world.service.devices.credential_time_ms() / 1000 + 20;
    world.respond(Some(json!({ "result": "allow", "expire_at": expire_at })));
    let connection = world.connect().await;
    tokio::time::sleep_until(connection.0.consent().until() - Duration::from_secs(1)).await;
    world.respond(Some(json!({ "result": "deny" })));
    sleep(Duration::from_secs(2)).await;
    assert!(connection.1.link.has(Link::LAPSED));
    assert_eq!(World::will_delay(&connection), Some(30));
}

#[tokio::test(start_paused = true)]
async fn with_the_option_only_an_expiry_ends_a_connection() {
    let world = World::new();
    let earlier = world.connect().await;
    world.configure(json!({ "checkOnlyAtLogin": true }));
    let later = world.connect().await;
    let expire_at = world.service.devices.credential_time_ms() / 1000 + 5 * REVOCATION.as_secs();
    world.respond(Some(json!({ "result": "allow", "expire_at": expire_at })));
    world.configure(json!({ "checkOnlyAtLogin": true, "cacheSeconds": 0 }));
    let expiring = world.connect().await;
    world.respond(None);
    let closed = || [&earlier, &later, &expiring].map(|(_, registered)| registered.link.has(Link::LAPSED));
    sleep(4 * REVOCATION).await;
    assert_eq!(closed(), [false; 3]);
    sleep(2 * REVOCATION).await;
    assert_eq!(closed(), [false, false, true]);
    assert_eq!(world.script.calls.load(Ordering::Relaxed), 3);
    assert!(World::will_delay(&expiring).is_some());

    world.configure(json!({}));
    sleep(REVOCATION + 2 * TICK).await;
    assert_eq!((closed(), World::will_delay(&later)), ([true; 3], None));
}

#[tokio::test(start_paused = true)]
async fn status_404_ends_a_connection_only_if_it_lasts() {
    let world = World::new();
    let connection = world.connect().await;
    *world.script.status.lock() = StatusCode::NOT_FOUND;
    sleep(REVOCATION / 2 + TICK).await;
    *world.script.status.lock() = StatusCode::OK;
    sleep(2 * REVOCATION).await;
    assert!(!connection.1.link.has(Link::LAPSED));

    // A service may answer like this for a deleted user, which is no outage.
    *world.script.status.lock() = StatusCode::NOT_FOUND;
    sleep(REVOCATION + TICK).await;
    assert!(connection.1.link.has(Link::LAPSED) && World::will_delay(&connection).is_none());
    assert!(matches!(world.service.admit(credentials("right")).await, Err(LoginError::Denied(_))));
}

#[tokio::test(start_paused = true)]
async fn the_cache_does_not_carry_a_condition_to_another_client() {
    let elsewhere = Credentials {
        address: IpAddr::from([10, 0, 0, 1]),
        client_id: "other".to_owned(),
        ..credentials("right")
    };
    for (name, value) in [("ipaddr", "192.0.2.0/24"), ("clientid_re", "^c")] {
        let world = World::new();
        world.configure(json!({ "fields": { "user": "${username}" } }));
        let rule = json!({ "permission": "allow", "action": "all", "topic": "t", name: value });
        world.respond(Some(json!({ "result": "allow", "acl": [rule] })));
        let rights = world.clients().login_by_service(credentials("right")).await.unwrap().unwrap();
        assert!(rights.may_publish("t"));
        assert_eq!(bound_address(&rights).is_some(), name == "ipaddr");
        assert!(
            !world.clients().login_by_service(elsewhere.clone()).await.unwrap().unwrap().may_publish("t")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_can_depend_on_the_qos() {
    let world = World::new();
    world.configure(json!({ "cacheSeconds": 0 }));
    let rule = json!({ "permission": "allow", "action": "publish", "topic": "t", "qos": [0, 1] });
    world.respond(Some(json!({ "result": "allow", "acl": [rule] })));
    let rights = world.clients().login_by_service(credentials("right")).await.unwrap().unwrap();
    assert_eq!([0, 1, 2].map(|qos| rights.may_publish_with("t", qos, false)), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_cache_tells_passwords_in_a_header_apart() {
    let world = World::new();
    world.configure(json!({ "fields": { "user": "${username}" }, "headers": { "X-Key": "${password}" } }));
    world.service.admit(credentials("right")).await.unwrap();
    world.respond(Some(json!({ "result": "deny" })));
    assert!(matches!(world.service.admit(credentials("wrong")).await, Err(LoginError::Denied(_))));
}

#[test]
fn credentials_stay_within_their_headers() {
    let headers = json!({ "X-Login": "${username}@${peerhost} ${zone} ${password}" });
    let setting = serde_json::from_value(json!({ "url": "http://auth.test/", "headers": headers })).unwrap();
    let sent = request(&setting, &credentials("${clientid}é")).unwrap();
    assert_eq!(sent.headers()["x-login"].as_bytes(), "ann@192.0.2.1 ${zone} ${clientid}é".as_bytes());
    assert!(sends_address(&setting));
    for password in ["s3cret\r\nX-Admin: 1", "s3cret "] {
        assert!(!request(&setting, &credentials(password)).unwrap_err().contains("s3cret"));
    }
}

#[tokio::test(start_paused = true)]
async fn one_connection_keeps_the_health_issue_for_the_whole_outage() {
    let world = World::new();
    let setting = json!({ "url": "http://auth.test/", "revocationSeconds": 3600 });
    world.hub.put(MQTT_AUTH_SERVICE.name, setting.to_string());
    let _connection = world.connect().await;
    *world.script.status.lock() = StatusCode::BAD_GATEWAY;
    sleep(Duration::from_secs(1800)).await;
    for _ in 0..60 {
        assert_eq!(world.service.health_issues(NodeId(1)).len(), 1);
        sleep(Duration::from_secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_survives_a_short_outage_and_takes_its_password_along() {
    let world = World::new();
    let (admission, registered) = world.connect().await;
    world.respond(None);
    sleep(REVOCATION / 2).await;
    world.respond(Some(json!({ "result": "allow" })));
    sleep(2 * REVOCATION).await;
    assert!(!registered.link.has(Link::LAPSED));
    assert!(Arc::into_inner(admission).is_some());
}

/// Refused logins prove nothing, but refused renewals do. Their connections then last as in any other outage.
#[tokio::test(start_paused = true)]
async fn a_service_that_refuses_the_hub_is_failing() {
    let world = World::new();
    let connections = join_all((0..10).map(|_| world.connect())).await;
    let closed = || connections.iter().filter(|(_, registered)| registered.link.has(Link::LAPSED)).count();
    *world.script.status.lock() = StatusCode::UNAUTHORIZED;
    for _ in 0..2 * REFUSED_RENEWALS_MAX {
        assert!(matches!(world.service.admit(credentials("wrong")).await, Err(LoginError::Denied(_))));
    }
    sleep(REVOCATION * 3 / 4).await;
    assert_eq!(closed(), REFUSED_RENEWALS_MAX - 1);
    assert_eq!(world.service.health_issues(NodeId(1)).len(), 1);
    assert!(matches!(world.service.admit(credentials("right")).await, Err(LoginError::Failed(_))));
    *world.script.status.lock() = StatusCode::OK;
    sleep(REVOCATION).await;
    assert_eq!(closed(), REFUSED_RENEWALS_MAX - 1);
    assert!(world.service.health_issues(NodeId(1)).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_login_that_overlaps_a_change_of_the_setting_is_repeated() {
    let world = World::new();
    let _other = world.connect().await;
    let admission = world.service.admit(credentials("right")).await.unwrap();
    world.hub.put(MQTT_AUTH_SERVICE.name, json!({ "url": "http://other.test/" }).to_string());
    sleep(2 * TICK).await;
    world.respond(Some(json!({ "result": "deny" })));
    world.service.follow(&admission);
    sleep(2 * TICK).await;
    assert!(admission.consent().until() <= Instant::now());
}

#[tokio::test(start_paused = true)]
async fn a_login_depends_on_its_certificate_and_on_an_address_that_is_sent() {
    let world = World::new();
    let clients = world.clients();
    let plain = clients.login_by_service(credentials("right")).await.unwrap().unwrap();
    assert_eq!((plain.by_authority, bound_address(&plain)), (false, None));

    let fields = json!({ "user": "${username}", "cn": "${cert_common_name}", "ip": "${peerhost}" });
    world
        .hub
        .put(MQTT_AUTH_SERVICE.name, json!({ "url": "http://auth.test/", "fields": fields }).to_string());
    let shown = Credentials { common_name: "ann".to_owned(), ..credentials("") };
    let rights = clients.login_by_service(shown.clone()).await.unwrap().unwrap();
    assert_eq!((rights.by_authority, bound_address(&rights)), (true, Some(shown.address)));
    world.configure(json!({ "checkOnlyAtLogin": true }));
    assert_eq!(bound_address(&rights), Some(shown.address));
}

#[tokio::test(start_paused = true)]
async fn waiting_logins_are_limited() {
    let world = World::new();
    world.respond(None);
    let begun = Instant::now();
    let login = || async {
        let refusal = world.service.admit(credentials("right")).await.unwrap_err();
        matches!(refusal, LoginError::Busy) && begun.elapsed().is_zero()
    };
    let at_once = join_all((0..LOGINS_MAX + 7).map(|_| login())).await;
    assert_eq!(at_once.into_iter().filter(|is_at_once| *is_at_once).count(), 7);
}

#[test]
fn credentials_stay_within_their_fields() {
    let sent = |encoding: &str| {
        let setting = json!({ "url": "http://auth.test/?realm=a", "encoding": encoding });
        let sent = request(&serde_json::from_value(setting).unwrap(), &credentials("\"&x=#")).unwrap();
        format!("{} {} {}", sent.method(), sent.uri(), String::from_utf8_lossy(sent.body()))
    };
    let form = "clientid=c%261&password=%22%26x%3D%23&username=ann";
    let object = r##"{"clientid":"c&1","password":"\"&x=#","username":"ann"}"##;
    assert_eq!(sent("json"), format!("POST http://auth.test/?realm=a {object}"));
    assert_eq!(sent("form"), format!("POST http://auth.test/?realm=a {form}"));
    assert_eq!(sent("query"), format!("GET http://auth.test/?realm=a&{form} "));
}
