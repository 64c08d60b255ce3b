//! Each row of the REST API, in both versions, with its status and what it does.

use std::collections::BTreeMap;

use fleetline_access::route::{ANY_METHOD, Auth};
use fleetline_realtime_protocol::{Completion, Message, Outcome, Value};
use serde_json::json;

use crate::integration::client::{Client, Reply, Wants, negotiate, request, rest, send};
use crate::integration::world::{ENDPOINT, Node, World};

const V: &str = "api-version=2022-06-01";

struct Scene {
    world: std::sync::Arc<World>,
    nodes: Vec<Node>,
    /// In hub `chat`, of user `u`.
    client: Client,
    id: String,
}

impl Scene {
    async fn new(nodes: u64) -> Scene {
        let (world, nodes) = World::cluster(nodes).await;
        let (id, token) = negotiate(&world, &nodes[0], "chat", Some("u")).await;
        let wants = Wants { id: Some(&token), user: Some("u"), ..Wants::of("chat") };
        let client = Client::with(&world, &nodes[0], &wants).await;
        Scene { world, nodes, client, id }
    }

    /// Asks the last node, which is another than the client's if there are several.
    async fn ask(&self, method: &str, path: &str, body: &str) -> Reply {
        let node = self.nodes.last().expect("a node");
        rest(&self.world, node, method, &path.replace("{c}", &self.id), body).await
    }

    async fn status(&self, method: &str, path: &str) -> u16 {
        self.ask(method, path, "{\"target\":\"t\",\"arguments\":[9]}").await.status
    }

    async fn sends(&mut self, path: &str, number: u64) {
        let body = format!("{{\"target\":\"t\",\"arguments\":[{number}]}}");
        let reply = self.ask("POST", path, &body).await;
        assert_eq!(reply.status, 202, "{path} {:?}", reply.body);
        assert_eq!(self.client.number().await, number, "{path}");
    }
}

async fn version_2022(count: u64) {
    let mut scene = Scene::new(count).await;
    let hub = "/api/hubs/Chat";
    assert_eq!(scene.status("HEAD", &format!("/api/health?{V}")).await, 200);
    scene.sends(&format!("{hub}/:send?{V}"), 1).await;
    scene.sends(&format!("{hub}/users/u/:send?{V}"), 2).await;
    scene.sends(&format!("{hub}/connections/{{c}}/:send?{V}"), 3).await;
    for (method, path, status) in [
        ("HEAD", "users/u", 200),
        ("HEAD", "users/nobody", 404),
        ("HEAD", "connections/{c}", 200),
        ("HEAD", "connections/nobody", 404),
        ("HEAD", "groups/g", 404),
        ("PUT", "groups/g/connections/{c}", 200),
        ("PUT", "groups/g/connections/nobody", 404),
        ("HEAD", "groups/g", 200),
    ] {
        assert_eq!(scene.status(method, &format!("{hub}/{path}?{V}")).await, status, "{method} {path}");
    }
    scene.sends(&format!("{hub}/groups/g/:send?{V}"), 4).await;
    let excluded = format!("{hub}/:send?{V}&excluded=x&excluded={{c}}");
    assert_eq!(scene.status("POST", &excluded).await, 202);
    for (method, path, status) in [
        ("DELETE", "groups/g/connections/{c}", 200),
        ("DELETE", "groups/g/connections/nobody", 404),
        ("HEAD", "groups/g", 404),
        ("HEAD", "users/u/groups/ug", 404),
        ("PUT", "users/u/groups/ug", 200),
        ("PUT", "users/later/groups/ug", 200),
        ("HEAD", "users/u/groups/ug", 200),
        ("HEAD", "users/later/groups/ug", 200),
    ] {
        assert_eq!(scene.status(method, &format!("{hub}/{path}?{V}")).await, status, "{method} {path}");
    }
    scene.sends(&format!("{hub}/groups/ug/:send?{V}"), 5).await;
    for (method, path, status) in [
        ("DELETE", "users/u/groups/ug", 204),
        ("HEAD", "users/u/groups/ug", 404),
        ("PUT", "users/u/groups/a", 200),
        ("PUT", "users/u/groups/b", 200),
        ("DELETE", "users/u/groups", 204),
        ("HEAD", "users/u/groups/a", 404),
        ("PUT", "groups/g/connections/{c}", 200),
        ("DELETE", "connections/{c}/groups", 200),
        ("HEAD", "groups/g", 404),
    ] {
        assert_eq!(scene.status(method, &format!("{hub}/{path}?{V}")).await, status, "{method} {path}");
    }
    // Nobody is a member of either group any more: what is sent there comes nowhere.
    assert_eq!(scene.status("POST", &format!("{hub}/groups/g/:send?{V}")).await, 202);
    assert_eq!(scene.status("POST", &format!("{hub}/groups/ug/:send?{V}")).await, 202);
    scene.sends(&format!("{hub}/:send?{V}"), 6).await;
    closes(scene, &format!("{hub}/connections/{{c}}?{V}&reason=gone"), "DELETE", 200).await;
    for path in [":closeConnections", "users/u/:closeConnections"] {
        let scene = Scene::new(count).await;
        closes(scene, &format!("{hub}/{path}?{V}&reason=gone"), "POST", 204).await;
    }
    let scene = Scene::new(count).await;
    assert_eq!(scene.status("PUT", &format!("{hub}/groups/g/connections/{{c}}?{V}")).await, 200);
    closes(scene, &format!("{hub}/groups/g/:closeConnections?{V}&reason=gone"), "POST", 204).await;
}

async fn closes(mut scene: Scene, path: &str, method: &str, status: u16) {
    // Those that are left out stay.
    let spared = format!("{path}&excluded={{c}}");
    if method == "POST" {
        assert_eq!(scene.status(method, &spared).await, status, "{spared}");
        scene.sends(&format!("/api/hubs/chat/:send?{V}"), 1).await;
    }
    assert_eq!(scene.status(method, path).await, status, "{path}");
    let end = scene.client.message().await;
    let expected = fleetline_realtime_protocol::Message::Close {
        error: Some("gone".to_owned()),
        allow_reconnect: false,
    };
    assert_eq!(end, Ok(expected), "{path}");
}

async fn version_1(count: u64) {
    let mut scene = Scene::new(count).await;
    let hub = "/api/v1/hubs/chat";
    assert_eq!(scene.status("HEAD", "/api/v1/health").await, 200);
    scene.sends(hub, 1).await;
    scene.sends(&format!("{hub}/users/u"), 2).await;
    scene.sends(&format!("{hub}/connections/{{c}}"), 3).await;
    for (method, path, status) in [
        ("GET", "users/u", 200),
        ("HEAD", "users/nobody", 404),
        ("GET", "connections/{c}", 200),
        ("HEAD", "connections/nobody", 404),
        ("PUT", "groups/g/connections/{c}", 200),
        ("PUT", "groups/g/connections/nobody", 404),
        ("GET", "groups/g", 200),
        ("GET", "groups/none", 404),
    ] {
        assert_eq!(scene.status(method, &format!("{hub}/{path}")).await, status, "{method} {path}");
    }
    scene.sends(&format!("{hub}/groups/g"), 4).await;
    for (method, path, status) in [
        ("DELETE", "groups/g/connections/{c}", 200),
        ("DELETE", "groups/g/connections/nobody", 404),
        ("PUT", "groups/ug/users/u?ttl=60", 202),
        ("GET", "groups/ug/users/u", 200),
        ("HEAD", "users/u/groups/ug", 200),
    ] {
        assert_eq!(scene.status(method, &format!("{hub}/{path}")).await, status, "{method} {path}");
    }
    scene.sends(&format!("{hub}/groups/ug"), 5).await;
    for (method, path, status) in [
        ("DELETE", "groups/ug/users/u", 202),
        ("GET", "groups/ug/users/u", 404),
        ("PUT", "groups/ug/users/u", 202),
        ("DELETE", "users/u/groups", 200),
        ("GET", "groups/ug/users/u", 404),
        ("DELETE", "connections/{c}?reason=gone", 202),
    ] {
        assert_eq!(scene.status(method, &format!("{hub}/{path}")).await, status, "{method} {path}");
    }
    let end = scene.client.message().await;
    assert!(matches!(end, Ok(fleetline_realtime_protocol::Message::Close { .. })), "{end:?}");
}

#[tokio::test]
async fn rows_of_2022_06_01_on_one_node() {
    version_2022(1).await;
}

#[tokio::test]
async fn rows_of_2022_06_01_across_nodes() {
    version_2022(3).await;
}

#[tokio::test]
async fn rows_of_version_1_on_one_node() {
    version_1(1).await;
}

#[tokio::test]
async fn rows_of_version_1_across_nodes() {
    version_1(3).await;
}

#[tokio::test]
async fn errors_and_notices() {
    let scene = Scene::new(1).await;
    for (method, path, body, status) in [
        ("POST", "/api/hubs/chat/:send".to_owned(), "{\"target\":\"t\"}", 400),
        ("POST", format!("/api/hubs/1/:send?{V}"), "{\"target\":\"t\"}", 400),
        ("POST", format!("/api/hubs/chat/:send?{V}"), "", 400),
        ("POST", format!("/api/hubs/chat/:send?{V}"), "{\"target\":\"t\",\"arguments\":{}}", 400),
        ("PUT", format!("/api/hubs/chat/:send?{V}"), "", 405),
        ("POST", format!("/api/hubs/chat/nothing?{V}"), "", 404),
        ("PUT", format!("/api/hubs/chat/users/u/groups/g?{V}&ttl=x"), "", 400),
    ] {
        assert_eq!(scene.ask(method, &path, body).await.status, status, "{method} {path}");
    }
    let message = "{\"target\":\"t\",\"arguments\":[1]}";
    for (path, code) in [
        ("users/nobody", "Warning.User.NotExisted"),
        ("groups/nobody", "Warning.Group.NotExisted"),
        ("connections/nobody", "Warning.Connection.NotExisted"),
    ] {
        let reply = scene.ask("POST", &format!("/api/v1/hubs/chat/{path}"), message).await;
        assert_eq!((reply.status, reply.header("x-ms-error-code")), (202, code));
        assert_eq!(reply.json()["code"], code);
    }
    // The responses that the .NET SDK interprets as *no* and as *yes*.
    for (method, path, code) in [
        ("HEAD", "users/nobody", "Warning.User.NotExisted"),
        ("HEAD", "groups/none", "Warning.Group.NotExisted"),
        ("HEAD", "connections/nobody", "Warning.Connection.NotExisted"),
        ("GET", "users/u/groups/none", "Info.User.NotInGroup"),
    ] {
        let reply = scene.ask(method, &format!("/api/hubs/chat/{path}?{V}"), "").await;
        assert_eq!((reply.status, reply.header("x-ms-error-code")), (404, code), "{path}");
    }
    assert_eq!(scene.status("PUT", &format!("/api/hubs/chat/users/u/groups/in?{V}")).await, 200);
    assert_eq!(scene.status("GET", &format!("/api/hubs/chat/users/u/groups/in?{V}")).await, 200);
    let reply = scene.ask("PUT", "/api/v1/hubs/chat/groups/g/connections/nobody", "").await;
    assert_eq!((reply.status, reply.header("x-ms-error-code")), (404, "Error.Connection.NotExisted"));
    let reply = scene.ask("DELETE", &format!("/api/hubs/chat/users/u/groups/none?{V}"), "").await;
    assert_eq!((reply.status, reply.header("x-ms-error-code")), (204, "Info.User.NotInGroup"));
    let reply = send(&scene.nodes[0].service, request("HEAD", &format!("/api/health?{V}"), None, "")).await;
    assert_eq!(reply.status, 200, "health needs no token");
}

/// The table of the service's routes in the manual: all but one need a token.
#[tokio::test(flavor = "multi_thread")]
async fn the_manual_has_all_routes() {
    let (_world, nodes) = World::cluster(1).await;
    let routes = fleetline_hub::http::mount::HttpMount::routes(&*nodes[0].service);
    for route in &routes {
        let method = if route.method == ANY_METHOD { "POST" } else { route.method };
        let target = route.path.replace('*', ":send").replace("{hub}", "chat");
        let reply =
            send(&nodes[0].service, request(method, &format!("{target}?hub=chat&{V}"), None, "")).await;
        assert_eq!(reply.status, if route.auth == Auth::Public { 200 } else { 401 }, "{method} {target}");
    }
    fleetline_hub::manual::check_routes("realtime", routes);
}

/// A back end whose own hub protocols have written the call: on each node, clients get what is theirs.
#[tokio::test]
async fn finished_messages() {
    let mut scene = Scene::new(3).await;
    let body = b"\x81\xabmessagepack\xc4\x0a\x09\x96\x01\x80\xc0\xa1t\x91\x07\x90".as_slice();
    let node = scene.nodes.last().expect("a node");
    let path = format!("/api/hubs/chat/:send?{V}");
    let mut request = crate::integration::client::rest_request(&scene.world, node, "POST", &path, "");
    *request.body_mut() = http_body_util::Full::new(body.into());
    request.headers_mut().insert("content-type", http::HeaderValue::from_static("application/octet-stream"));
    assert_eq!(send(&node.service, request).await.status, 202);
    assert_eq!(scene.client.number().await, 7);
}

#[tokio::test]
async fn applications_have_hubs_of_their_own() {
    let (world, nodes) = World::cluster(1).await;
    let mut client = Client::join(&world, &nodes[0], "app_chat", None).await;
    let path = format!("/api/hubs/chat/:send?{V}&application=App");
    let reply = rest(&world, &nodes[0], "POST", &path, "{\"target\":\"t\",\"arguments\":[1]}").await;
    assert_eq!(reply.status, 202);
    assert_eq!(client.number().await, 1);
}

#[tokio::test]
async fn partitions_without_a_leader_are_reported() {
    let scene = Scene::new(1).await;
    *scene.world.hub.asks.failing.lock() =
        Some(fleetline_hub::stream::HubError::Unavailable("partition".to_owned()));
    assert_eq!(scene.status("PUT", &format!("/api/hubs/chat/users/u/groups/g?{V}")).await, 503);
    *scene.world.hub.asks.failing.lock() = None;
    assert_eq!(scene.status("PUT", &format!("/api/hubs/chat/users/u/groups/g?{V}")).await, 200);
}

/// A client answers a call, wherever it is asked for; what it says is what the backend is told.
async fn invoked(count: u64) {
    let mut scene = Scene::new(count).await;
    let version = "api-version=2024-12-01";
    let path = format!("/api/hubs/chat/connections/{}/:invoke?{version}", scene.id);
    let body = "{\"target\":\"add\",\"arguments\":[1,2]}";
    let result = |json: &'static str| Value::json(json.as_bytes().into()).expect("json");
    for (outcome, status, answer) in [
        (Outcome::Result(result("{\"sum\":3}")), 200, json!({ "result": { "sum": 3 } })),
        (Outcome::Void, 200, json!({})),
        (
            Outcome::Error("Client didn't provide a result.".to_owned()),
            424,
            json!({ "code": "ClientInvocationFailed", "message": "Client didn't provide a result." }),
        ),
    ] {
        let node = scene.nodes.last().expect("a node");
        let client = async {
            let Ok(Message::Invocation(call)) = scene.client.message().await else { panic!("no call") };
            assert_eq!((call.target.as_str(), call.arguments.count()), ("add", 2));
            let invocation_id = call.invocation_id.expect("it wants an answer");
            scene.client.say(&Message::Completion(Completion { invocation_id, outcome })).await;
        };
        let (reply, ()) = tokio::join!(rest(&scene.world, node, "POST", &path, body), client);
        assert_eq!((reply.status, reply.json()), (status, answer));
    }
    let nobody = format!("/api/hubs/chat/connections/nobody/:invoke?{version}");
    assert_eq!(scene.ask("POST", &nobody, body).await.status, 404);
    // A caller that is waiting when the client disconnects is notified.
    let node = scene.nodes.last().expect("a node");
    let client = async {
        assert!(matches!(scene.client.message().await, Ok(Message::Invocation(_))));
        scene.client.socket.close(None).await.expect("closed");
    };
    let (reply, ()) = tokio::join!(rest(&scene.world, node, "POST", &path, body), client);
    assert_eq!(reply.status, 404);
}

#[tokio::test]
async fn clients_answer_calls_on_one_node() {
    invoked(1).await;
}

#[tokio::test]
async fn clients_answer_calls_across_nodes() {
    invoked(3).await;
}

/// The token opens the hub for this user.
#[tokio::test]
async fn tokens_are_made() {
    let scene = Scene::new(1).await;
    let path = "/api/hubs/chat/:generateToken?api-version=2024-12-01&userId=guest&minutesToExpire=5";
    let reply = scene.ask("POST", path, "").await;
    let token = reply.json()["token"].as_str().expect("a token").to_owned();
    let wants = Wants { token: Some(token), ..Wants::of("chat") };
    let mut guest = Client::with(&scene.world, &scene.nodes[0], &wants).await;
    assert_eq!(scene.status("POST", &format!("/api/hubs/chat/users/guest/:send?{V}")).await, 202);
    assert_eq!(guest.number().await, 9);
}

/// Every connection of a group is in one page, with its user, wherever it is; no page is longer than asked for.
async fn listed(count: u64) {
    let (world, nodes) = World::cluster(count).await;
    let mut clients = Vec::new();
    let mut expected = BTreeMap::new();
    for number in 0..7_usize {
        let node = &nodes[number % nodes.len()];
        let user = (number > 0).then(|| format!("u{number}"));
        let (id, token) = negotiate(&world, node, "chat", user.as_deref()).await;
        let wants = Wants { id: Some(&token), user: user.as_deref(), ..Wants::of("chat") };
        clients.push(Client::with(&world, node, &wants).await);
        if number < 6 {
            let path = format!("/api/hubs/chat/groups/a%2Fb/connections/{id}?{V}");
            assert_eq!(rest(&world, &nodes[0], "PUT", &path, "").await.status, 200);
            expected.insert(id, user);
        }
    }
    let version = "api-version=2024-12-01";
    for (query, most, total) in [("", 200, 6), ("&maxpagesize=1", 1, 6), ("&maxpagesize=2&top=5", 2, 5)] {
        let mut next = Some(format!("/api/hubs/chat/groups/a%2Fb/connections?{version}{query}"));
        let mut found = BTreeMap::new();
        while let Some(path) = next {
            let reply = rest(&world, &nodes[0], "GET", &path, "").await;
            assert_eq!(reply.status, 200, "{path} {:?}", reply.body);
            let page = reply.json();
            let members = page["value"].as_array().expect("a list");
            assert!(members.len() <= most, "{path}");
            for member in members {
                let id = member["connectionId"].as_str().expect("an id").to_owned();
                let user = member.get("userId").map(|user| user.as_str().expect("a name").to_owned());
                assert_eq!(found.insert(id, user), None, "{path} has one again");
            }
            next = page["nextLink"].as_str().map(|link| {
                link.strip_prefix(ENDPOINT).unwrap_or_else(|| panic!("{link} leads elsewhere")).to_owned()
            });
        }
        assert_eq!(found.len(), total, "{query}");
        assert!(found.iter().all(|(id, user)| expected.get(id) == Some(user)), "{found:?}");
    }
    let none = format!("/api/hubs/chat/groups/none/connections?{version}");
    assert_eq!(rest(&world, &nodes[0], "GET", &none, "").await.json(), json!({ "value": [] }));
    let bad = format!("/api/hubs/chat/groups/a%2Fb/connections?{version}&continuationToken=x");
    assert_eq!(rest(&world, &nodes[0], "GET", &bad, "").await.status, 400);
}

#[tokio::test]
async fn groups_are_listed_on_one_node() {
    listed(1).await;
}

#[tokio::test]
async fn groups_are_listed_across_nodes() {
    listed(3).await;
}
