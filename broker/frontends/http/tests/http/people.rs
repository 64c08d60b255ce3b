//! Tokens of the hub's issuer on the REST API.

use fleetline_access::audit::Audit;
use fleetline_access::oidc::testkit::TestIssuer;
use serde_json::Value;

use crate::integration::world::World;

/// Each role has the permissions of Azure IoT Hub's role, and is audited under its name. The table of settings has
/// every setting that the hub knows.
#[tokio::test]
async fn roles() {
    let folder = tempfile::tempdir().unwrap();
    let world = World::new();
    let issuer = TestIssuer::start().await;
    let audit = Audit::open(folder.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    world.add_device("d").await;
    let now = world.hub.now_ms() / 1000;
    let ask = async |role: &str, method: &str, path: &str, body: &str| {
        let login = format!("Authorization: Bearer {}", issuer.service(now, &[role]));
        world.request(&login, method, path, &["If-Match: *"], body.as_bytes()).await
    };
    let refused = ask("IoT Hub Data Reader", "GET", "/twins/d", "").await;
    assert_eq!(refused.status, 401);
    assert!(refused.error_text().contains("setting oidc"), "{refused:?}");
    let setting = serde_json::to_string(&issuer.setting()).unwrap();
    let put = world.owner("PUT", "/hub/settings/sign-in", &["If-Match: *"], &setting).await;
    assert_eq!(put.status, 204, "{put:?}");

    let tags = "{\"tags\":{\"a\":1}}";
    for (role, method, path, body, status) in [
        ("IoT Hub Data Reader", "GET", "/twins/d", "", 200),
        ("IoT Hub Data Reader", "GET", "/devices/d", "", 200),
        ("IoT Hub Data Reader", "PATCH", "/twins/d", tags, 401),
        ("IoT Hub Data Contributor", "PATCH", "/twins/d", tags, 200),
        ("IoT Hub Data Contributor", "GET", "/hub/settings/policies", "", 401),
        ("IoT Hub Data Contributor", "PUT", "/hub/settings/sign-in", "{}", 401),
        ("IoT Hub Twin Contributor", "PATCH", "/twins/d", tags, 200),
        ("IoT Hub Twin Contributor", "DELETE", "/devices/d", "", 401),
        ("IoT Hub Registry Contributor", "GET", "/twins/d", "", 401),
        ("Azure Event Hubs Data Owner", "GET", "/twins/d", "", 401),
        ("owner", "GET", "/twins/d", "", 401),
        ("IoT Hub Registry Contributor", "DELETE", "/devices/d", "", 204),
    ] {
        // The log is ordered by time.
        world.hub.advance(1);
        let answer = ask(role, method, path, body).await;
        assert_eq!(answer.status, status, "{role} {method} {path}: {answer:?}");
    }
    let last = audit.read(0, 1).await.unwrap();
    let last: Value = serde_json::from_str(&last[0]).unwrap();
    assert_eq!((&last["caller"], &last["action"]), (&"service job-7".into(), &"delete device".into()));

    // A key that nobody knows while the issuer is away: that passes, so clients hear to come again.
    issuer.roll_key();
    issuer.set_away(true);
    world.hub.advance(60_000);
    let away = ask("IoT Hub Data Reader", "GET", "/devices", "").await;
    assert_eq!((away.status, away.header("retry-after")), (503, Some("30")));
    assert_eq!(world.owner("GET", "/devices", &[], "").await.status, 200);
}
