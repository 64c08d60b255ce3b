//! Users who sign in with the hub's OIDC provider.

use fleetline_access::audit::Audit;
use fleetline_access::oidc::SignIn;
use fleetline_access::oidc::testkit::TestIssuer;
use http::Method;
use serde_json::{Value, json};

use crate::integration::front::exchange;
use crate::integration::world::World;

const PAGE: &str = "https://hub.example/console/";

async fn ask(world: &World, method: Method, path: &str, token: Option<&str>, body: &Value) -> (u16, Value) {
    let path = format!("/console/api/{path}");
    let reply = world.send(method, &path, token, &body.to_string(), "10.1.2.3").await;
    (reply.status.as_u16(), serde_json::from_slice(&reply.body).unwrap())
}

/// The page's request after a user of this group has returned from the provider.
async fn come_back(world: &World, issuer: &TestIssuer, group: &str) -> Value {
    let ticket = "t".repeat(43);
    let begun = json!({ "ticket": ticket, "page": PAGE });
    let (status, answer) = ask(world, Method::POST, "sign-in", None, &begun).await;
    assert_eq!(status, 200, "{answer}");
    let claims = json!({ "email": "anna@example.com", "groups": [group] });
    let (state, code) = issuer.sign_in(answer["url"].as_str().unwrap(), world.hub.now_ms() / 1000, claims);
    json!({ "ticket": ticket, "page": PAGE, "state": state, "code": code })
}

/// The page learns whether OIDC is on. Each role has its permissions, and a user without a role is refused.
#[tokio::test]
async fn roles() {
    let world = World::new();
    let issuer = TestIssuer::start().await;
    world.add_device("plane");
    let offered = async || ask(&world, Method::GET, "sign-in", None, &Value::Null).await.1["issuer"].clone();
    assert_eq!(offered().await, Value::Null);
    let none = json!({ "ticket": "t".repeat(43), "page": PAGE });
    assert_eq!(ask(&world, Method::POST, "sign-in", None, &none).await.0, 404);
    world.hub.set(|settings| settings.sign_in = issuer.setting());
    assert!(offered().await.as_str().unwrap().starts_with("127.0.0.1:"));

    let change = json!({ "desired": { "a": 1 } });
    for (group, role, changed) in
        [("readers", "reader", 403), ("operators", "operator", 200), ("owners", "owner", 200)]
    {
        let body = come_back(&world, &issuer, group).await;
        let (status, answer) = ask(&world, Method::POST, "sign-in/code", None, &body).await;
        assert_eq!(status, 200, "{answer}");
        let token = answer["token"].as_str();
        let (_, session) = ask(&world, Method::GET, "session", token, &Value::Null).await;
        assert_eq!(
            (&session["policy"], &session["role"]),
            (&"anna@example.com (248289)".into(), &role.into())
        );
        for path in ["status", "devices/plane", "newest-records", "functions", "positions"] {
            assert_eq!(ask(&world, Method::GET, path, token, &Value::Null).await.0, 200, "{role} {path}");
        }
        let (status, answer) = ask(&world, Method::PATCH, "devices/plane/twin", token, &change).await;
        assert_eq!(status, changed, "{role}: {answer}");
        // Removing the setting ends all OIDC sessions.
        world.hub.set(|settings| settings.sign_in = SignIn::default());
        assert_eq!(ask(&world, Method::GET, "session", token, &Value::Null).await.0, 401);
        world.hub.set(|settings| settings.sign_in = issuer.setting());
    }
    let body = come_back(&world, &issuer, "guests").await;
    let (status, answer) = ask(&world, Method::POST, "sign-in/code", None, &body).await;
    assert_eq!(
        (status, &answer["error"]["text"]),
        (403, &"anna@example.com (248289) has no role in this hub".into())
    );
}

/// The page exchanges its renewal token for a new session token, until the provider refuses.
#[tokio::test]
async fn renewal() {
    let world = World::new();
    let issuer = TestIssuer::start().await;
    world.hub.set(|settings| settings.sign_in = issuer.setting());
    let body = come_back(&world, &issuer, "readers").await;
    let (_, first) = ask(&world, Method::POST, "sign-in/code", None, &body).await;
    world.hub.advance(3_600_000);
    assert_eq!(ask(&world, Method::GET, "session", first["token"].as_str(), &Value::Null).await.0, 401);

    let renewal = json!({ "renewal": first["renewal"] });
    assert_eq!(ask(&world, Method::POST, "sign-in/renew", None, &renewal).await.0, 401);
    issuer.set_refresh_response(Some(json!({ "access_token": "opaque" })));
    issuer.set_user_info(json!({ "sub": "248289", "groups": ["operators"] }));
    let (_, second) = ask(&world, Method::POST, "sign-in/renew", None, &renewal).await;
    let (status, session) = ask(&world, Method::GET, "session", second["token"].as_str(), &Value::Null).await;
    assert_eq!((status, &session["role"]), (200, &"operator".into()));
}

/// Guessing codes is as slow as guessing tokens.
#[tokio::test]
async fn wrong_codes() {
    let world = World::new();
    let issuer = TestIssuer::start().await;
    world.hub.set(|settings| settings.sign_in = issuer.setting());
    let mut body = come_back(&world, &issuer, "owners").await;
    let good = body["code"].take();
    body["code"] = "guessed".into();
    for _ in 0..10 {
        assert_eq!(ask(&world, Method::POST, "sign-in/code", None, &body).await.0, 401);
    }
    body["code"] = good;
    assert_eq!(ask(&world, Method::POST, "sign-in/code", None, &body).await.0, 429);
    assert_eq!(ask(&world, Method::POST, "sign-in/code", None, &json!({})).await.0, 429);
    world.hub.advance(60_000);
    assert_eq!(ask(&world, Method::POST, "sign-in/code", None, &json!({})).await.0, 400);
    assert_eq!(ask(&world, Method::POST, "sign-in/code", None, &body).await.0, 200);
}

/// The audit log has the user's name, whether or not the user has a role.
#[tokio::test]
async fn written_down() {
    let folder = tempfile::tempdir().unwrap();
    let world = World::new();
    let issuer = TestIssuer::start().await;
    let audit = Audit::open(folder.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    world.hub.set(|settings| settings.sign_in = issuer.setting());
    for (group, outcome) in [("readers", "done"), ("guests", "refused")] {
        let body = come_back(&world, &issuer, group).await.to_string();
        let head = "POST /console/api/sign-in/code HTTP/1.1\r\nhost: hub.example\r\nconnection: close";
        let length = body.len();
        exchange(&world, &format!("{head}\r\ncontent-length: {length}\r\n\r\n{body}")).await;
        let lines = audit.read(0, 9).await.unwrap();
        let line = lines.iter().find(|line| line.contains(outcome)).unwrap_or_else(|| panic!("{lines:?}"));
        assert!(line.contains("\"caller\":\"person anna@example.com (248289)\""), "{line}");
    }
}
