//! Sessions against a hub in memory: the journal, ownership, and ending sessions from outside.

use std::sync::Arc;

use fleetline_devices::{CertificateProof, ConnectionPlace};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::memory::{Fate, MemoryHub, MemoryOptions};
use fleetline_hub::stream::HubError;
use fleetline_topics::message::Outgoing;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_types::{PartitionId, TimestampMs};

use crate::clients::grant::GrantRow;
use crate::clients::rows::ClientRow;
use crate::clients::{Proof, Rights};
use crate::error::TopicsError;
use crate::service::{Topics, TopicsOptions};
use crate::sessions::open::{OpenRequest, Opened};
use crate::sessions::ownership::Identity;
use crate::sessions::rows::{Extension, SESSIONS, SessionRow, SubscriptionRow, WillRow};
use crate::sessions::store::Sessions;
use crate::sessions::subscription_journal::SEGMENT;
use crate::sessions::suspension::follow_permissions;

const HOME: PartitionId = PartitionId(PartitionId::TOPICS);

struct World {
    hub: Arc<MemoryHub>,
    topics: Arc<Topics>,
    sessions: Sessions,
}

/// The client id `pump` with a persistent session.
fn opening(user_name: &str) -> OpenRequest {
    OpenRequest {
        client: "pump".to_owned(),
        login: user_name.to_owned(),
        expiry_secs: 60,
        ..OpenRequest::default()
    }
}

fn with_will(user_name: &str, delay_secs: u32) -> OpenRequest {
    let batch = Outgoing { topic: "status", qos: 1, payload: b"offline", ..Outgoing::default() }
        .batch(TimestampMs(1));
    let will = WillRow { partition: HOME.0, delay_secs, batch: batch.unwrap(), ..WillRow::default() };
    OpenRequest { will: Some(will), ..opening(user_name) }
}

fn publisher() -> ClientRow {
    ClientRow { publish: vec!["status".to_owned()], by_authority: true, ..ClientRow::default() }
}

fn filters(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}/{number}/state")).collect()
}

fn filters_of(opened: &Opened) -> Vec<String> {
    opened.session.row.subscriptions.iter().map(|row| row.filter.clone()).collect()
}

impl World {
    /// A hub with the logins `pump` and `fan`.
    async fn new() -> World {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let world = World { hub, sessions: topics.opened().unwrap().sessions.clone(), topics };
        for name in ["pump", "fan"] {
            world.put(name, Some(publisher())).await;
        }
        world
    }

    async fn put(&self, name: &str, row: Option<ClientRow>) {
        self.topics.opened().unwrap().clients.put(name, row.as_ref()).await.unwrap();
    }

    /// Each login may subscribe below its name.
    async fn open(&self, name: &str, opening: &OpenRequest) -> Result<Opened, TopicsError> {
        let place = ConnectionPlace { node: 1, incarnation: 1, connection: self.sessions.random_number() };
        let may_subscribe = |filter: &str| filter.starts_with(name);
        self.sessions
            .take(
                opening,
                Identity { name, anonymous_from: None, grant: None, may_subscribe: &may_subscribe },
                None,
                &place,
                || true,
            )
            .await
    }

    /// Logs in as `pump`, with a certificate.
    async fn log_in(&self) -> Rights {
        let shown =
            CertificateProof { common_name: "pump".to_owned(), chained: true, ..CertificateProof::default() };
        let proof = Proof { certificate: Some(&shown), ..Proof::default() };
        self.topics.opened().unwrap().clients.login("pump", "pump", proof).await.unwrap().unwrap()
    }

    async fn open_with_will(&self, rights: &Rights, delay_secs: u32) -> Opened {
        let place = ConnectionPlace { node: 1, incarnation: 1, connection: self.sessions.random_number() };
        self.sessions.open(&with_will("pump", delay_secs), rights, &place, || true).await.unwrap()
    }

    async fn open_from(&self, address: &str, opening: &OpenRequest) -> Result<Opened, TopicsError> {
        let place = ConnectionPlace { node: 1, incarnation: 1, connection: self.sessions.random_number() };
        let anonymous_from = Some(address.parse().unwrap());
        let identity = Identity { name: "", anonymous_from, grant: None, may_subscribe: &|_| true };
        self.sessions.take(opening, identity, None, &place, || true).await
    }

    /// Admits anonymous clients. Only those of 192.0.2.0/24 may publish, to this topic.
    fn allow_anonymous(&self, topic: &str) {
        let plant = format!(r#"{{"networks":["192.0.2.0/24"],"publish":["{topic}"]}}"#);
        self.hub.put("mqtt-anonymous", format!(r#"{{"all":{{"networks":["0.0.0.0/0"]}},"plant":{plant}}}"#));
    }

    /// The session is written, but the will's publication fails.
    fn fail_next_will(&self) {
        self.hub.asks.next(Fate::done());
        self.hub.asks.next(Fate::refused(HubError::Unavailable("the partition".to_owned())));
    }

    async fn come(&self) -> Opened {
        self.open("pump", &opening("pump")).await.unwrap()
    }

    async fn subscribe(&self, opened: &mut Opened, filters: &[String]) -> Result<bool, TopicsError> {
        let row = |filter: &String| SubscriptionRow { filter: filter.clone(), ..SubscriptionRow::default() };
        opened.session.row.subscriptions = filters.iter().map(row).collect();
        self.sessions.save(&mut opened.session, &mut opened.journal).await
    }

    /// Stores a session as release 0.2.0 did: with the user name of CONNECT, and all subscriptions in its document.
    async fn put_without_extension(&self, row: SessionRow) {
        let row = SessionRow { expiry_secs: 60, ended_ms: self.hub.now_ms(), ..row };
        self.sessions
            .documents
            .put(SESSIONS, "pump", 0, &(row, Extension::default()))
            .await
            .unwrap()
            .unwrap();
    }

    /// Like [`World::put_without_extension`], for a connected client with a will.
    async fn put_will_without_extension(&self, user_name: &str, delay_secs: u32) {
        let owner = Some(ConnectionPlace { node: 1, incarnation: 1, connection: 1 });
        let OpenRequest { login, will, .. } = with_will(user_name, delay_secs);
        self.put_without_extension(SessionRow { owner, login, will, ..SessionRow::default() }).await;
    }

    async fn segments(&self) -> usize {
        self.sessions.documents.keys(HOME, SEGMENT).await.unwrap().len()
    }

    fn wills(&self) -> usize {
        self.hub.records_in(HOME).len()
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_connection_changes_no_subscriptions() {
    let world = World::new().await;
    let mut old = world.come().await;
    let mut new = world.come().await;
    // Both write the first segment, in both orders.
    assert!(!world.subscribe(&mut old, &filters("old", 100)).await.unwrap());
    assert!(world.subscribe(&mut new, &filters("new", 3000)).await.unwrap());
    assert!(!world.subscribe(&mut old, &filters("old", 100)).await.unwrap());
    assert_eq!(filters_of(&world.come().await), filters("new", 3000));
}

#[tokio::test(start_paused = true)]
async fn segments_count_only_once_the_session_names_them() {
    let world = World::new().await;
    let mut first = world.come().await;
    world.subscribe(&mut first, &filters("a", 100)).await.unwrap();
    world.hub.asks.next(Fate::done());
    world.hub.asks.next(Fate::refused(HubError::Unavailable("the partition".to_owned())));
    assert!(world.subscribe(&mut first, &filters("b", 100)).await.is_err());
    assert_eq!(world.segments().await, 2);
    let mut second = world.come().await;
    assert_eq!(filters_of(&second), filters("a", 100));
    world.subscribe(&mut second, &filters("c", 100)).await.unwrap();
    assert_eq!(filters_of(&world.come().await), [filters("a", 100), filters("c", 100)].concat());
}

#[tokio::test(start_paused = true)]
async fn segments_end_with_their_session() {
    let world = World::new().await;
    for end in ["clean start", "expiry", "disconnect", "operator", "removed login", "crash"] {
        let mut opened = world.come().await;
        world.subscribe(&mut opened, &filters("a", 4000)).await.unwrap();
        world.sessions.delete_orphans(HOME).await.unwrap();
        assert_eq!(world.segments().await, 2, "{end}");
        match end {
            "clean start" => drop(world.open("pump", &OpenRequest { fresh: true, ..opening("pump") }).await),
            "expiry" => {
                world.sessions.close(opened.session, opened.journal).await;
                world.hub.advance(60_000);
                world.sessions.try_to_settle(world.sessions.find("pump").await.unwrap().unwrap()).await;
            }
            "disconnect" => {
                opened.session.row.expiry_secs = 0;
                world.sessions.close(opened.session, opened.journal).await;
            }
            "operator" => assert!(world.sessions.delete("pump").await.unwrap()),
            "removed login" => world.sessions.delete_all_of("pump").await.unwrap(),
            _ => {
                world.sessions.documents.delete(SESSIONS, "pump", opened.session.version).await.unwrap();
                world.come().await;
                world.sessions.delete_orphans(HOME).await.unwrap();
            }
        }
        assert_eq!(world.segments().await, 0, "{end}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_without_an_identity_gets_its_owner_back() {
    let world = World::new().await;
    let row = |filter| SubscriptionRow { filter, ..SubscriptionRow::default() };
    let subscriptions = filters("pump", 500).into_iter().map(row).collect();
    world.put_without_extension(SessionRow { subscriptions, ..SessionRow::default() }).await;
    assert!(matches!(world.open("fan", &opening("")).await, Err(TopicsError::OtherLogin)));
    let opened = world.open("pump", &opening("")).await.unwrap();
    assert_eq!((opened.present, filters_of(&opened)), (true, filters("pump", 500)));
    assert_eq!(world.sessions.find("pump").await.unwrap().unwrap().row.login, "pump");
}

#[tokio::test(start_paused = true)]
async fn a_session_belongs_to_the_authenticated_client() {
    let world = World::new().await;
    let comes =
        async |name, user_name| world.open(name, &opening(user_name)).await.ok().map(|opened| opened.present);
    assert_eq!([comes("", "made up").await, comes("", "").await], [Some(false), Some(true)]);
    assert_eq!(comes("pump", "").await, Some(false), "an anonymous session yields, and passes nothing on");
    assert_eq!([comes("fan", "").await, comes("fan", "fan").await, comes("", "pump").await], [None; 3]);
    assert_eq!(comes("pump", "pump").await, Some(true));
    world.put("pump", None).await;
    assert_eq!(comes("fan", "fan").await, Some(false));
    world.sessions.delete_of_removed_logins(HOME).await.unwrap();
    assert!(world.sessions.find("pump").await.unwrap().is_some());
    world.put("fan", None).await;
    world.sessions.delete_of_removed_logins(HOME).await.unwrap();
    assert!(world.sessions.find("pump").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn no_will_follows_a_revocation() {
    let disabled = ClientRow { disabled: true, ..publisher() };
    for (login, wills) in
        [(Some(publisher()), 1), (Some(ClientRow::default()), 0), (Some(disabled), 0), (None, 0)]
    {
        for delay_secs in [0, 5] {
            let world = World::new().await;
            let opened = world.open("pump", &with_will("pump", delay_secs)).await.unwrap();
            world.put("pump", login.clone()).await;
            if let Some((_, version)) = world.sessions.close(opened.session, opened.journal).await {
                world.sessions.settle_if("pump", version).await;
            }
            assert_eq!(world.wills(), wills, "{login:?}, delay {delay_secs}");
        }
        // In a session without an identity, a deleted client looks like a user name that an anonymous client made up.
        let world = World::new().await;
        world.put_will_without_extension("pump", 0).await;
        world.put("pump", login.clone()).await;
        assert!(world.sessions.settle(world.sessions.find("pump").await.unwrap().unwrap()).await.unwrap());
        assert_eq!(world.wills(), if login.is_some() { wills } else { 1 }, "{login:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_credentials_discard_a_stored_will() {
    let new_password = ClientRow { password: "new".to_owned(), ..publisher() };
    let new_certificate = ClientRow { thumbprints: vec!["AB".to_owned()], ..publisher() };
    let new_rules = ClientRow { publish: vec!["#".to_owned()], ..publisher() };
    for (changed, wills) in [(&new_password, 0), (&new_certificate, 0), (&new_rules, 1)] {
        for end in ["delay", "lost node", "takeover"] {
            let world = World::new().await;
            let delay_secs = if end == "delay" { 5 } else { 0 };
            let opened = world.open_with_will(&world.log_in().await, delay_secs).await;
            if end == "delay" {
                world.sessions.close(opened.session, opened.journal).await.unwrap();
            }
            world.put("pump", Some(changed.clone())).await;
            if end != "takeover" {
                let stored = world.sessions.find("pump").await.unwrap().unwrap();
                assert!(world.sessions.settle(stored).await.unwrap());
            }
            let next = world.open_with_will(&world.log_in().await, 0).await;
            assert_eq!(world.wills(), wills, "{changed:?}, {end}");
            world.sessions.close(next.session, next.journal).await;
            assert_eq!(world.wills(), wills + 1, "the next will: {changed:?}, {end}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_will_that_was_stored_without_a_digest_outlasts_new_credentials() {
    let world = World::new().await;
    world.put_will_without_extension("pump", 0).await;
    world.put("pump", Some(ClientRow { password: "new".to_owned(), ..publisher() })).await;
    assert!(world.sessions.settle(world.sessions.find("pump").await.unwrap().unwrap()).await.unwrap());
    assert_eq!(world.wills(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_without_scopes_counts_as_formerly_permitted() {
    let world = World::new().await;
    world.put("pump", Some(ClientRow { subscribe: vec!["site/1/#".to_owned()], ..publisher() })).await;
    let wide = SubscriptionRow { filter: "site/#".to_owned(), qos: 1, ..SubscriptionRow::default() };
    let row =
        SessionRow { login: "pump".to_owned(), subscriptions: vec![wide.clone()], ..SessionRow::default() };
    world.put_without_extension(row).await;
    let rights = world.log_in().await;
    let Opened { mut session, present, .. } = world.open_with_will(&rights, 0).await;
    assert!(present && follow_permissions("pump", &mut session.row, &rights));
    assert!(session.row.subscriptions[0].was_permitted("site/2/valve"));

    let mut new = wide;
    assert!(new.note_scope(&rights) && !new.was_permitted("site/2/valve"));
}

#[tokio::test(start_paused = true)]
async fn credentials_that_change_between_login_and_opening_discard_the_will() {
    for takes_over in [false, true] {
        let world = World::new().await;
        let outdated = world.log_in().await;
        world.put("pump", Some(ClientRow { password: "new".to_owned(), ..publisher() })).await;
        if takes_over {
            world.open_with_will(&world.log_in().await, 0).await;
        }
        world.open_with_will(&outdated, 0).await;
        let stored = world.sessions.find("pump").await.unwrap().unwrap();
        assert!(world.sessions.settle(stored).await.unwrap());
        assert_eq!(world.wills(), usize::from(takes_over), "only the current login leaves a will");
    }
}

#[tokio::test(start_paused = true)]
async fn another_login_does_not_inherit_the_will_of_an_expired_session() {
    let world = World::new().await;
    world.put("fan", Some(ClientRow { publish: Vec::new(), ..publisher() })).await;
    let Opened { mut session, mut journal, .. } = world.open_with_will(&world.log_in().await, 0).await;
    session.row.owner = None;
    session.row.expiry_secs = 0;
    session.row.falls_due(session.version, |_| true);
    assert!(world.sessions.save(&mut session, &mut journal).await.unwrap());

    world.fail_next_will();
    assert!(world.open("fan", &opening("fan")).await.is_err());
    assert_eq!(world.wills(), 0);
    world.open("fan", &opening("fan")).await.unwrap();
    assert_eq!(world.wills(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_revocation_of_a_will_is_saved_after_a_long_outage() {
    let world = World::new().await;
    let Opened { session, journal, .. } = world.open_with_will(&world.log_in().await, 0).await;
    *world.hub.asks.failing.lock() = Some(HubError::Unavailable("the partition".to_owned()));
    tokio::join!(world.sessions.close_without_will(session, journal), async {
        tokio::time::sleep(std::time::Duration::from_secs(120)).await;
        *world.hub.asks.failing.lock() = None;
    });
    world.come().await;
    assert_eq!(world.wills(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_will_is_withdrawn_after_a_save_with_an_unknown_outcome() {
    for (expiry_secs, is_taken_over) in [(60, false), (0, false), (60, true), (0, true)] {
        let world = World::new().await;
        let mut opened = world.open_with_will(&world.log_in().await, 5).await;
        // The save is applied, but the connection doesn't learn the new version.
        let version = opened.session.version;
        assert!(world.subscribe(&mut opened, &filters("pump", 100)).await.unwrap());
        opened.session.version = version;
        opened.session.row.expiry_secs = expiry_secs;
        let owner = if is_taken_over { world.come().await.session.row.owner } else { None };
        world.sessions.close_without_will(opened.session, opened.journal).await;

        let is_kept = expiry_secs > 0 || is_taken_over;
        let stored = world.sessions.find("pump").await.unwrap();
        let left = stored.map(|stored| (stored.row.owner, stored.row.will));
        assert_eq!(left, is_kept.then_some((owner, None)), "expiry {expiry_secs}");
        assert_eq!(filters_of(&world.come().await).len(), if is_kept { 100 } else { 0 });
        assert_eq!(world.wills(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_does_not_inherit_an_anonymous_will() {
    for (is_permitted, delay_secs) in [(true, 0), (true, 5), (false, 0), (false, 5)] {
        let world = World::new().await;
        world.allow_anonymous("status");
        world.open_from("192.0.2.1", &with_will("", delay_secs)).await.unwrap();
        world.fail_next_will();
        assert!(world.open("fan", &opening("fan")).await.is_err());
        assert_eq!(world.wills(), 0);

        // Only one of the two keeps the permission.
        if is_permitted {
            world.put("fan", Some(ClientRow::default())).await;
        } else {
            world.allow_anonymous("other");
        }
        assert!(!world.open("fan", &opening("fan")).await.unwrap().present);
        assert_eq!(world.wills(), usize::from(is_permitted), "delay {delay_secs}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_does_not_inherit_the_will_of_a_session_without_an_identity() {
    for user_name in ["", "made up"] {
        let world = World::new().await;
        world.put("fan", Some(ClientRow::default())).await;
        world.put_will_without_extension(user_name, 0).await;
        world.fail_next_will();
        assert!(world.open("fan", &opening("fan")).await.is_err());
        assert_eq!(world.wills(), 0);
        world.sessions.try_to_settle(world.sessions.find("pump").await.unwrap().unwrap()).await;
        assert_eq!(world.wills(), 1, "{user_name:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_resumes_from_another_address_after_its_will() {
    let world = World::new().await;
    world.allow_anonymous("status");
    world.open_from("192.0.2.1", &with_will("", 0)).await.unwrap();
    world.fail_next_will();
    assert!(world.open_from("198.51.100.1", &opening("")).await.is_err());
    assert_eq!(world.wills(), 0);
    assert!(world.open_from("198.51.100.1", &opening("")).await.unwrap().present);
    assert_eq!(world.wills(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_due_will_waits_for_confirmed_settings() {
    let world = World::new().await;
    let node = world.hub.node(1);
    node.set_lease(LeaseState::Lost);
    let sessions = Sessions { devices: node, ..world.sessions.clone() };
    let mut row = SessionRow { due: with_will("", 0).will.into_iter().collect(), ..SessionRow::default() };
    let extension = Extension { anonymous_from: "192.0.2.1".to_owned(), ..Extension::default() };
    assert!(sessions.discard_revoked_wills("pump", &mut row, &extension).await.is_err());
    assert_eq!(row.due.len(), 1);
}

/// `pump` may publish its will only as a member of a group, and `fan` by its own permissions.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_the_first_group_decides_on_no_will() {
    let world = World::new().await;
    world.put("pump", Some(ClientRow::default())).await;
    let node = world.hub.node(1);
    node.fall_behind();
    world.hub.put("mqtt-groups", r#"{"pumps":{"where":"name = 'pump'","publish":["status"]}}"#.to_owned());
    let sessions = Sessions { devices: node.clone(), ..world.sessions.clone() };
    for (lease, login, is_decided) in [
        (LeaseState::Lost, "fan", false),
        (LeaseState::Lost, "pump", false),
        (LeaseState::Expired, "pump", true),
    ] {
        node.set_lease(lease);
        let due = with_will(login, 0).will.into_iter().collect();
        let mut row = SessionRow { login: login.to_owned(), due, ..SessionRow::default() };
        let checked = sessions.discard_revoked_wills(login, &mut row, &Extension::default()).await;
        assert_eq!((checked.is_ok(), row.due.len()), (is_decided, 1), "{login}");
    }
}

/// The connection isn't notified of the deletion, as on a frozen node.
#[tokio::test(start_paused = true)]
async fn a_deleted_session_leaves_no_will_and_does_not_return() {
    let world = World::new().await;
    let opened = world.open("pump", &with_will("pump", 0)).await.unwrap();
    world.sessions.delete_all_of("pump").await.unwrap();
    world.sessions.close(opened.session, opened.journal).await;
    assert_eq!(world.wills(), 0);
    assert!(world.sessions.find("pump").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn stored_clients_and_clients_of_the_service_keep_their_sessions_apart() {
    let world = &World::new().await;
    world.hub.put("mqtt-auth-service", r#"{"url":"http://auth.test/"}"#);
    let by_service = |name: &'static str| async move {
        let place = ConnectionPlace { node: 1, incarnation: 1, connection: world.sessions.random_number() };
        let grant = GrantRow::default();
        let identity = Identity { name, anonymous_from: None, grant: Some(&grant), may_subscribe: &|_| true };
        world
            .sessions
            .take(&opening(name), identity, None, &place, || true)
            .await
            .map(|opened| opened.present)
    };
    assert!(!by_service("ann").await.unwrap());
    world.sessions.delete_of_removed_logins(HOME).await.unwrap();
    world.sessions.delete_all_of("ann").await.unwrap();
    assert!(by_service("ann").await.unwrap());
    assert!(matches!(by_service("bob").await, Err(TopicsError::OtherLogin)));
    assert!(matches!(world.open("pump", &opening("pump")).await, Err(TopicsError::OtherLogin)));

    world.put("ann", Some(publisher())).await;
    assert!(!world.open("ann", &opening("ann")).await.unwrap().present);
    for name in ["ann", "bob"] {
        assert!(matches!(by_service(name).await, Err(TopicsError::OtherLogin)));
    }
}
