//! Deny rules, gained permissions, anonymous clients, names with a slash, and clients that are revoked while
//! their node is silent.

use std::sync::Arc;

use fleetline_access::peer::{MoveRule, PeerInfo};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_mqtt::{Connect, Publish, QoS, Version, Will, encode};
use fleetline_mqtt_front::serve_movable;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_topics_service::clients::{Admitted, ClientRow};
use fleetline_topics_service::{Topics, TopicsOptions};
use serde_json::json;

use crate::integration::client::{Client, id, publish_with, settle};
use crate::integration::counts::Counts;
use crate::integration::world::World;

/// The password `secret`, hashed with one round.
const SECRET: &str = "$6$5FzEovlfjYEOHwBq$4EP9icIw2y7SDBVRazO7Eteyvlkp0P8hrME62r1a8lRwNIOqhnmP1ogh5Ya/Ynpdo7eVn5mOPdzIK5YWeSu0og==";

/// A hub whose clients `owner`, `guest` and `site/7` may do everything.
async fn world() -> (World, Arc<Topics>) {
    let world = World::new().await;
    world.hub.put(PARTITIONS_SETTING, "1");
    let topics = Topics::new(world.hub.node(1), world.connections.clone(), TopicsOptions::default());
    let publish = vec!["#".to_owned()];
    let subscribe = vec!["#".to_owned(), "$sparkplug/#".to_owned()];
    let row = ClientRow { password: SECRET.to_owned(), publish, subscribe, ..ClientRow::default() };
    for name in ["owner", "guest", "site/7"] {
        topics.opened().unwrap().clients.put(name, Some(&row)).await.unwrap();
    }
    world.context.serve_topics(topics.clone());
    (world, topics)
}

fn login<'a>(name: &'a str, client_id: &'a str) -> Connect<'a> {
    let username = Some(name);
    let password = Some(&b"secret"[..]);
    Connect { username, password, clean_start: false, ..Connect::new(Version::V311, client_id) }
}

/// A connection, and the code of its CONNACK.
async fn try_connect(world: &World, connect: &Connect<'_>) -> (Client, String) {
    let mut client = world.open();
    client.connect(connect).await;
    let code = client.next().await.split(' ').nth(1).unwrap().to_owned();
    (client, code)
}

async fn connect_accepted(world: &World, connect: &Connect<'_>, filter: Option<&str>) -> Client {
    let (mut client, code) = try_connect(world, connect).await;
    assert_eq!(code, "0x00");
    if let Some(filter) = filter {
        assert_eq!(client.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await, "suback 1 [01]");
    }
    client
}

async fn retain(client: &mut Client, topics: &[&str]) {
    for topic in topics {
        let qos = QoS::AtLeastOnce;
        let packet_id = Some(id(1));
        let mut packet = Vec::new();
        let publish = Publish { topic, payload: b"x", qos, retain: true, packet_id, ..Publish::default() };
        encode::publish(&mut packet, Version::V311, &publish).unwrap();
        client.send(&packet).await;
        assert_eq!(client.next().await, "puback 1");
    }
}

/// The topic of the next message.
async fn topic(client: &mut Client) -> String {
    client.next().await.split(' ').nth(2).unwrap().to_owned()
}

fn deny_guests(world: &World, filter: &str) {
    let group = json!({ "where": "name = 'guest'", "denyPublish": [filter], "denySubscribe": [filter] });
    world.hub.put("mqtt-groups", json!({ "guests": group }).to_string());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_have_missed_the_first_group_serves_only_devices() {
    let (world, _) = world().await;
    world.node.fall_behind();
    world.node.set_lease(LeaseState::Lost);
    deny_guests(&world, "#");
    let mut guest = world.open();
    guest.connect(&login("guest", "guest")).await;
    assert_eq!(guest.next().await, "end");
    world.connect("a").await;
    world.node.set_lease(LeaseState::Expired);
    assert_eq!(try_connect(&world, &login("guest", "guest")).await.1, "0x00");
}

#[tokio::test(start_paused = true)]
async fn a_denied_topic_is_never_delivered() {
    let (world, _) = world().await;
    // This session subscribed before the rule existed.
    let earlier = connect_accepted(&world, &login("guest", "away"), Some("home/#")).await;
    deny_guests(&world, "home/a/lock");
    drop(earlier);
    let mut live = connect_accepted(&world, &login("guest", "live"), Some("#")).await;
    let filters =
        ["home/a/lock", "$share/g/home/#", "$share/g/office/#"].map(|filter| (filter, QoS::AtLeastOnce));
    assert_eq!(live.subscribe(2, &filters).await, "suback 2 [80, 80, 01]");
    retain(
        &mut connect_accepted(&world, &login("owner", "owner"), None).await,
        &["home/a/lock", "home/a/mirror"],
    )
    .await;
    let backlog = connect_accepted(&world, &login("guest", "away"), None).await;
    let retained = connect_accepted(&world, &login("guest", "late"), Some("home/a/+")).await;
    for mut reader in [live, backlog, retained] {
        assert_eq!(topic(&mut reader).await, "home/a/mirror");
        assert_eq!(reader.now().await, None);
    }
}

/// Changes the groups, and connects the session of `guest` again after the hub has closed its connection.
async fn return_after(world: &World, mut guest: Client, denied: &str) -> Client {
    deny_guests(world, denied);
    assert_eq!(guest.until_end().await, [""; 0]);
    settle().await;
    connect_accepted(world, &login("guest", "guest"), None).await
}

/// The topic of the next message, which is acknowledged.
async fn finish(client: &mut Client) -> String {
    let line = client.next().await;
    let words: Vec<&str> = line.split(' ').collect();
    client.puback(words[1].parse().unwrap()).await;
    words[2].to_owned()
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_subscription_is_suspended_with_its_backlog() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    guest.subscribe(2, &[("news/#", QoS::AtLeastOnce)]).await;
    retain(&mut owner, &["orders/done", "orders/unacknowledged"]).await;
    assert_eq!(finish(&mut guest).await, "orders/done");
    assert_eq!(topic(&mut guest).await, "orders/unacknowledged");

    let mut guest = return_after(&world, guest, "orders/#").await;
    retain(&mut owner, &["orders/waiting", "news/1"]).await;
    assert_eq!(finish(&mut guest).await, "news/1");

    let mut guest = return_after(&world, guest, "other").await;
    retain(&mut owner, &["news/2"]).await;
    for expected in ["orders/unacknowledged", "orders/waiting", "news/2"] {
        assert_eq!(finish(&mut guest).await, expected);
    }
    assert_eq!(guest.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn the_forbidden_part_of_a_filter_waits_for_its_permission() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    retain(&mut owner, &["orders/pump/unacknowledged"]).await;
    assert_eq!(topic(&mut guest).await, "orders/pump/unacknowledged");

    deny_guests(&world, "orders/pump/#");
    assert_eq!(guest.until_end().await, [""; 0]);
    settle().await;
    retain(&mut owner, &["orders/pump/offline", "orders/valve/1"]).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), None).await;
    assert_eq!(finish(&mut guest).await, "orders/valve/1");
    retain(&mut owner, &["orders/pump/live", "orders/valve/2"]).await;
    assert_eq!(finish(&mut guest).await, "orders/valve/2");
    settle().await;

    let mut guest = return_after(&world, guest, "orders/+/live").await;
    for expected in ["orders/pump/unacknowledged", "orders/pump/offline"] {
        assert_eq!(finish(&mut guest).await, expected);
    }
    assert_eq!(guest.now().await, None);
    let mut guest = return_after(&world, guest, "other").await;
    assert_eq!(finish(&mut guest).await, "orders/pump/live");
    assert_eq!(guest.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_message_waits_once_for_a_suspended_and_a_partly_forbidden_filter() {
    for unsubscribes in [false, true] {
        let (world, _) = world().await;
        let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
        let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
        guest.subscribe(2, &[("orders/pump/#", QoS::AtLeastOnce)]).await;

        let mut guest = return_after(&world, guest, "orders/pump/#").await;
        retain(&mut owner, &["orders/pump/1", "orders/valve/1"]).await;
        assert_eq!(finish(&mut guest).await, "orders/valve/1");
        if unsubscribes {
            guest.unsubscribe(3, &["orders/pump/#"]).await;
        }
        settle().await;

        let mut guest = return_after(&world, guest, "other").await;
        assert_eq!(finish(&mut guest).await, "orders/pump/1");
        assert_eq!(guest.now().await, None);
        assert_eq!(return_after(&world, guest, "another").await.now().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_only_a_suspended_filter_has_room_for_is_counted() {
    let counts = Counts::default();
    let _guard = metrics::set_default_local_recorder(&counts);
    let (world, _) = world().await;
    world.hub.put("mqtt", json!({ "maxQueuedMessages": 1 }).to_string());
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    guest.subscribe(2, &[("orders/pump/#", QoS::AtLeastOnce)]).await;

    let mut guest = return_after(&world, guest, "orders/pump/#").await;
    retain(&mut owner, &["orders/pump/1", "orders/pump/2", "orders/valve/1"]).await;
    assert_eq!(finish(&mut guest).await, "orders/valve/1");
    guest.unsubscribe(3, &["orders/pump/#"]).await;
    assert_eq!(counts.of("fleetline_topics_forbidden_total"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_session_from_before_level_4_withholds_what_becomes_forbidden() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    drop(connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await);
    settle().await;
    deny_guests(&world, "orders/pump/#");
    settle().await;
    retain(&mut owner, &["orders/pump/1", "orders/valve/1"]).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), None).await;
    assert_eq!(finish(&mut guest).await, "orders/valve/1");
    settle().await;
    assert_eq!(finish(&mut return_after(&world, guest, "other").await).await, "orders/pump/1");
}

/// Waits until the node has reviewed its connections after a change of the settings.
async fn settings_followed() {
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
}

/// Removes the deny rules of `guest`, which is a pure gain.
async fn deny_nothing(world: &World) {
    world.hub.put("mqtt-groups", "{}");
    settings_followed().await;
}

#[tokio::test(start_paused = true)]
async fn an_open_connection_uses_the_permissions_that_its_client_gains() {
    let (world, topics) = world().await;
    let clients = &topics.opened().unwrap().clients;
    let allow = async |filters: &[&str]| {
        let publish: Vec<String> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        let row = ClientRow {
            password: SECRET.to_owned(),
            subscribe: publish.clone(),
            publish,
            ..ClientRow::default()
        };
        clients.put("guest", Some(&row)).await.unwrap();
        clients.review("guest").await.unwrap();
    };
    allow(&["a/#"]).await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), Some("+/guest")).await;
    let will = Some(Will { topic: "a/guest", payload: b"offline", ..Will::default() });
    let mut guest =
        connect_accepted(&world, &Connect { will, ..login("guest", "guest") }, Some("+/wide")).await;
    let share = [("$share/g/b/jobs", QoS::AtLeastOnce)];
    assert_eq!(guest.subscribe(2, &share).await, "suback 2 [80]");

    allow(&["a/#", "b/#"]).await;
    retain(&mut owner, &["c/wide", "b/wide"]).await;
    assert_eq!(finish(&mut guest).await, "b/wide");
    assert_eq!(guest.subscribe(3, &share).await, "suback 3 [01]");
    retain(&mut owner, &["b/jobs"]).await;
    assert_eq!(finish(&mut guest).await, "b/jobs");
    retain(&mut guest, &["c/guest", "b/guest"]).await;
    assert_eq!(finish(&mut owner).await, "b/guest");

    // The stored scope has grown, so the messages of the gained topics wait while they are forbidden again.
    allow(&["a/#"]).await;
    assert_eq!(guest.until_end().await, [""; 0]);
    assert_eq!(topic(&mut owner).await, "a/guest");
    retain(&mut owner, &["b/wide", "c/wide", "a/wide"]).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), None).await;
    assert_eq!(finish(&mut guest).await, "a/wide");
    allow(&["#"]).await;
    assert_eq!(finish(&mut guest).await, "b/wide");
    assert_eq!(guest.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_subscription_resumes_on_the_open_connection() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    guest.subscribe(2, &[("news/#", QoS::AtLeastOnce)]).await;
    retain(&mut owner, &["orders/unacknowledged"]).await;
    assert_eq!(topic(&mut guest).await, "orders/unacknowledged");
    let mut guest = return_after(&world, guest, "orders/#").await;
    retain(&mut owner, &["orders/1", "news/1", "orders/2", "news/2"]).await;
    assert_eq!([finish(&mut guest).await, finish(&mut guest).await], ["news/1", "news/2"]);

    deny_nothing(&world).await;
    retain(&mut owner, &["news/3", "orders/3"]).await;
    for expected in ["orders/unacknowledged", "orders/1", "orders/2", "news/3", "orders/3"] {
        assert_eq!(finish(&mut guest).await, expected);
    }
    assert_eq!(guest.now().await, None);
    assert_eq!(return_after(&world, guest, "other").await.now().await, None);
}

/// The client's window is full, so the session is saved before any of the backlog is sent.
#[tokio::test(start_paused = true)]
async fn a_resumed_backlog_goes_before_queued_messages_and_outlasts_the_connection() {
    for reconnects in [false, true] {
        let (world, _) = world().await;
        let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
        let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
        guest.subscribe(2, &[("news/#", QoS::AtLeastOnce)]).await;
        drop(return_after(&world, guest, "orders/#").await);
        settle().await;
        let mut connect = Connect { version: Version::V5, ..login("guest", "guest") };
        (connect.properties.session_expiry, connect.properties.receive_maximum) = (600, 1);
        let mut guest = connect_accepted(&world, &connect, None).await;
        retain(&mut owner, &["orders/1", "news/1", "news/2", "orders/2"]).await;
        deny_nothing(&world).await;
        if reconnects {
            drop(guest);
            settle().await;
            guest = connect_accepted(&world, &connect, None).await;
        }
        for expected in ["news/1", "orders/1", "news/2", "orders/2"] {
            assert_eq!(finish(&mut guest).await, expected);
        }
        assert_eq!(guest.now().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn withheld_messages_and_a_suspended_share_resume_on_the_open_connection() {
    for filters in [&["jobs/#"][..], &["jobs/#", "jobs/secret/#"], &["$share/workers/jobs/#"]] {
        let (world, _) = world().await;
        let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
        let mut guest = connect_accepted(&world, &login("guest", "guest"), None).await;
        for filter in filters {
            guest.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await;
        }
        let mut guest = return_after(&world, guest, "jobs/secret/#").await;
        retain(&mut owner, &["jobs/secret/1"]).await;
        settings_followed().await;
        assert_eq!(guest.now().await, None);
        deny_nothing(&world).await;
        retain(&mut owner, &["jobs/secret/2"]).await;
        assert_eq!([finish(&mut guest).await, finish(&mut guest).await], ["jobs/secret/1", "jobs/secret/2"]);
        assert_eq!(guest.now().await, None, "{filters:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_anonymous_client_gains_a_rule_and_can_still_move() {
    let (world, _) = world().await;
    let allow = |filters: &[&str]| {
        let rule = json!({ "networks": ["10.0.0.0/8"], "subscribe": filters });
        world.hub.put("mqtt-anonymous", json!({ "plant": rule }).to_string());
    };
    allow(&["a"]);
    let (mut reader, moves) = connect_movable(&world, &Connect::new(Version::V311, "reader")).await;
    reader.subscribe(1, &[("#", QoS::AtLeastOnce)]).await;
    allow(&["a", "b"]);
    settings_followed().await;
    retain(&mut connect_accepted(&world, &login("owner", "owner"), None).await, &["c", "b"]).await;
    assert_eq!(topic(&mut reader).await, "b");
    assert_eq!(
        ["10.9.9.9", "192.0.2.1"].map(|address| moves.allows(address.parse().unwrap())),
        [true, false]
    );
}

#[tokio::test(start_paused = true)]
async fn a_gain_does_not_end_a_connection_that_waits_for_its_lease() {
    let (world, _) = world().await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), None).await;
    world.hub.stall(1);
    world.hub.reach(1, false);
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    guest.publish("b", b"x", 1).await;
    assert_eq!(guest.now().await, None);
    world.connections.set_all(Admitted::GAINED);
    assert_eq!(guest.now().await, None);
    world.hub.resume(1);
    world.hub.reach(1, true);
    assert_eq!(guest.next().await, "puback 1");
}

/// Gives `guest` all its permissions back, and connects it again with a SUBSCRIBE right behind the CONNECT.
async fn return_and_subscribe(world: &World, mut guest: Client, filter: &str) -> Client {
    settle().await;
    deny_guests(world, "other");
    assert_eq!(guest.until_end().await, [""; 0]);
    settle().await;
    let mut guest = world.open();
    guest.connect(&login("guest", "guest")).await;
    guest.send_subscribe(1, &[(filter, QoS::AtLeastOnce)]).await;
    guest
}

#[tokio::test(start_paused = true)]
async fn a_withheld_message_precedes_the_newer_retained_message() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    let mut guest = return_after(&world, guest, "orders/pump").await;
    retain(&mut owner, &["orders/pump"]).await;
    // A message with QoS 0 isn't withheld.
    owner.send(&publish_with(Version::V311, "orders/pump", b"new", 0, |publish| publish.retain = true)).await;
    settle().await;
    retain(&mut owner, &["orders/valve"]).await;
    assert_eq!(finish(&mut guest).await, "orders/valve");

    let lines = return_and_subscribe(&world, guest, "orders/#").await.take(5).await;
    let payloads: Vec<&str> = lines.iter().filter_map(|line| line.split(" orders/pump ").nth(1)).collect();
    assert_eq!(payloads, ["x", "new"]);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_subscription_gets_its_retained_messages_while_another_resumes() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    guest.subscribe(2, &[("news/#", QoS::AtLeastOnce)]).await;
    let mut guest = return_after(&world, guest, "orders/#").await;
    retain(&mut owner, &["news/1"]).await;
    assert_eq!(finish(&mut guest).await, "news/1");

    let lines = return_and_subscribe(&world, guest, "news/#").await.take(3).await;
    assert!(lines.iter().any(|line| line.ends_with(" news/1 x")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_repeated_subscription_gets_a_retained_message_that_was_not_queued() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    drop(connect_accepted(&world, &login("guest", "guest"), Some("news/#")).await);
    settle().await;
    owner.send(&publish_with(Version::V311, "news/1", b"new", 0, |publish| publish.retain = true)).await;
    settle().await;

    let mut guest = world.open();
    guest.connect(&login("guest", "guest")).await;
    guest.send_subscribe(1, &[("news/#", QoS::AtLeastOnce)]).await;
    let lines = guest.take(3).await;
    assert!(lines[2].ends_with(" news/1 new"), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn nothing_waits_for_a_topic_that_was_never_permitted() {
    let (world, _) = world().await;
    deny_guests(&world, "orders/pump/#");
    settle().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let mut guest = connect_accepted(&world, &login("guest", "guest"), Some("orders/#")).await;
    retain(&mut owner, &["orders/pump/1", "orders/valve/1"]).await;
    assert_eq!(finish(&mut guest).await, "orders/valve/1");
    settle().await;
    assert_eq!(return_after(&world, guest, "other").await.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_group_keeps_its_messages_for_a_suspended_member() {
    let (world, _) = world().await;
    let mut owner = connect_accepted(&world, &login("owner", "owner"), None).await;
    let guest = connect_accepted(&world, &login("guest", "guest"), Some("$share/workers/jobs/#")).await;
    let mut guest = return_after(&world, guest, "jobs/secret/#").await;
    retain(&mut owner, &["jobs/secret/1", "jobs/print/1"]).await;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert_eq!(guest.now().await, None);
    let mut guest = return_after(&world, guest, "other").await;
    assert_eq!([finish(&mut guest).await, finish(&mut guest).await], ["jobs/secret/1", "jobs/print/1"]);
}

#[tokio::test(start_paused = true)]
async fn the_copy_of_a_denied_birth_is_not_delivered() {
    let (world, _) = world().await;
    deny_guests(&world, "spBv1.0/hidden/#");
    let births = ["spBv1.0/hidden/NBIRTH/edge", "spBv1.0/open/NBIRTH/edge"];
    retain(&mut connect_accepted(&world, &login("owner", "owner"), None).await, &births).await;
    let mut reader = connect_accepted(&world, &login("guest", "guest"), Some("$sparkplug/#")).await;
    assert_eq!(topic(&mut reader).await, "$sparkplug/certificates/spBv1.0/open/NBIRTH/edge");
    assert_eq!(reader.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_denied_topic_takes_no_message_and_no_will() {
    let (world, _) = world().await;
    let will = Some(Will { topic: "home/a/lock", payload: b"open", ..Will::default() });
    let mut reader = connect_accepted(&world, &login("owner", "owner"), Some("home/#")).await;
    let mut earlier = connect_accepted(&world, &Connect { will, ..login("guest", "earlier") }, None).await;
    deny_guests(&world, "home/a/lock");
    assert_eq!(earlier.next().await, "end");
    assert_eq!(try_connect(&world, &Connect { will, ..login("guest", "guest") }).await.1, "0x05");
    retain(
        &mut connect_accepted(&world, &login("guest", "guest"), None).await,
        &["home/a/lock", "home/a/lamp"],
    )
    .await;
    assert_eq!(topic(&mut reader).await, "home/a/lamp");
}

#[tokio::test(start_paused = true)]
async fn anonymous_clients_follow_their_setting() {
    let world = World::new().await;
    world.context.serve_topics(Topics::new(
        world.hub.node(1),
        world.connections.clone(),
        TopicsOptions::default(),
    ));
    let allow = |network: &str| {
        let rule = json!({ "networks": [network], "publish": ["open/%c"], "subscribe": ["open/#"] });
        world.hub.put("mqtt-anonymous", json!({ "plant": rule }).to_string());
    };
    let anonymous = |client_id| Connect::new(Version::V311, client_id);
    allow("192.168.0.0/16");
    assert_eq!(try_connect(&world, &anonymous("a")).await.1, "0x04");
    allow("10.0.0.0/8");
    let mut reader = connect_accepted(&world, &anonymous("a"), Some("#")).await;
    assert_eq!(try_connect(&world, &login("nobody", "b")).await.1, "0x04");
    retain(&mut connect_accepted(&world, &anonymous("b"), None).await, &["open/a", "open/b"]).await;
    assert_eq!(topic(&mut reader).await, "open/b");
    world.hub.put("mqtt-anonymous", "{}");
    assert_eq!(reader.next().await, "end");
    assert_eq!(try_connect(&world, &anonymous("a")).await.1, "0x04");
}

/// Logs in from 10.1.2.3, over a transport that can move to another address.
async fn connect_movable(world: &World, connect: &Connect<'_>) -> (Client, MoveRule) {
    let (near, far) = tokio::io::duplex(4096);
    let address = "10.1.2.3:4567".parse().unwrap();
    let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
    let moves = MoveRule::default();
    tokio::spawn(serve_movable(world.context.clone(), far, peer, moves.clone()));
    let mut client = Client::new(near, Version::V311);
    client.connect(connect).await;
    assert!(client.next().await.starts_with("connack 0x00"));
    settle().await;
    (client, moves)
}

/// Whether a connection may move to 10.1.9.9, 10.66.0.1 and 192.0.2.1.
async fn allowed_moves(world: &World, connect: &Connect<'_>) -> [bool; 3] {
    let (_client, moves) = connect_movable(world, connect).await;
    ["10.1.9.9", "10.66.0.1", "192.0.2.1"].map(|address| moves.allows(address.parse().unwrap()))
}

#[tokio::test(start_paused = true)]
async fn permissions_of_a_network_do_not_move_to_another() {
    let anonymous = Connect::new(Version::V311, "a");
    let (closed, _topics) = world().await;
    let rules = json!({
        "plant": { "networks": ["10.0.0.0/8"], "subscribe": ["#"] },
        "guests": { "networks": ["10.66.0.0/16"], "denySubscribe": ["secret/#"] },
    });
    closed.hub.put("mqtt-anonymous", rules.to_string());
    assert_eq!(allowed_moves(&closed, &anonymous).await, [true, false, false]);
    assert_eq!(allowed_moves(&closed, &login("owner", "b")).await, [true; 3]);

    let open = World::new().await;
    open.context.serve_topics(Topics::new(
        open.hub.node(1),
        open.connections.clone(),
        TopicsOptions { open: true },
    ));
    open.context.open_topics_to("10.0.0.0/8".parse().unwrap());
    assert_eq!(allowed_moves(&open, &anonymous).await, [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_delayed_will_of_an_anonymous_client_needs_its_rule() {
    let (world, _) = world().await;
    let allow = |topic: &str| {
        let rule = json!({ "networks": ["10.0.0.0/8"], "publish": [topic] });
        world.hub.put("mqtt-anonymous", json!({ "plant": rule }).to_string());
    };
    allow("#");
    for name in ["revoked", "allowed"] {
        let will = fleetline_mqtt::Will {
            topic: name,
            payload: b"gone",
            qos: QoS::AtLeastOnce,
            delay: 5,
            ..Default::default()
        };
        let mut connect = Connect { will: Some(will), ..Connect::new(Version::V5, name) };
        connect.properties.session_expiry = 60;
        drop(connect_accepted(&world, &connect, None).await);
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    allow("allowed");
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    let records = world.hub.records_in(fleetline_types::PartitionId::of_topics(0));
    assert_eq!(records.iter().map(|record| record.device.clone()).collect::<Vec<_>>(), ["allowed"]);
}

#[tokio::test(start_paused = true)]
async fn a_name_may_contain_a_slash() {
    let (world, _) = world().await;
    // With the client ID 7, the name has the shape of a device's login.
    for client_id in ["pump", "7"] {
        assert_eq!(try_connect(&world, &login("site/7", client_id)).await.1, "0x00");
    }
    assert_eq!(try_connect(&world, &login("site/8", "pump")).await.1, "0x02");
    world.connect("a").await;
}

/// Node 1 has the connections. It is neither notified of the deletion nor able to reach a partition until the call has returned.
#[tokio::test(start_paused = true)]
async fn a_silent_node_serves_no_client_after_its_deletion() {
    let (world, _) = world().await;
    world.hub.start(2);
    let other = Topics::new(world.hub.node(2), Connections::new(2), TopicsOptions::default());
    let will = Some(Will { topic: "a/will", payload: b"x", ..Will::default() });
    let mut reader = connect_accepted(&world, &login("owner", "reader"), Some("a/#")).await;
    let mut writer = connect_accepted(&world, &login("owner", "writer"), None).await;
    let mut deleted =
        connect_accepted(&world, &Connect { will, ..login("guest", "guest") }, Some("a/#")).await;
    world.hub.stall(1);
    world.hub.reach(1, false);
    assert!(other.delete_client("guest").await.unwrap());
    deleted.publish("a/late", b"x", 1).await;
    writer.publish("a/news", b"x", 1).await;
    settle().await;
    world.hub.resume(1);
    world.hub.reach(1, true);
    assert_eq!(deleted.until_end().await, [""; 0]);
    assert_eq!(writer.next().await, "puback 1");
    retain(&mut writer, &["a/last"]).await;
    assert_eq!([topic(&mut reader).await, topic(&mut reader).await], ["a/news", "a/last"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_confirm_permissions_closes_the_connection() {
    let (world, _) = world().await;
    let connect = Connect { version: Version::V5, ..login("owner", "writer") };
    let mut writer = connect_accepted(&world, &connect, None).await;
    world.hub.stall(1);
    world.hub.reach(1, false);
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    writer.publish("a/late", b"x", 1).await;
    assert_eq!(writer.next().await, "end");
}
