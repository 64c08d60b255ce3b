//! The audit log: every route that changes something, or shows keys, leaves a line.

use fleetline_access::audit::Audit;
use serde_json::Value;

use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

/// Each row: method, path, what the log calls it, and whom it was about. Whatever becomes of a request, it has one line,
/// with the id of its answer; a refusal too. No line has a key.
#[tokio::test]
async fn all_routes() {
    let folder = tempfile::tempdir().unwrap();
    let world = World::new();
    let audit = Audit::open(folder.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    let identity = format!(
        "{{\"deviceId\":\"d\",\"authentication\":{{\"symmetricKey\":{{\"primaryKey\":\"{DEVICE_KEY}\",\
         \"secondaryKey\":\"{DEVICE_KEY}\"}}}}}}"
    );
    let module = "{\"deviceId\":\"d\",\"moduleId\":\"m\"}";
    let bulk = "[{\"id\":\"e\",\"importMode\":\"create\"},{\"id\":\"f\",\"importMode\":\"create\"}]";
    let keys = "{\"policyKey\":\"primary\",\"devices\":[{\"id\":\"e\"}]}";
    let rows = [
        ("PUT", "/devices/d", identity.as_str(), "write device", "d"),
        ("PUT", "/devices/d/modules/m", module, "write device", "d/m"),
        ("POST", "/devices", bulk, "change devices", "e f"),
        ("POST", "/devices/keys/regenerate", keys, "replace keys of devices", "e"),
        ("GET", "/devices", "", "read keys of devices", ""),
        ("GET", "/devices/d", "", "read keys of device", "d"),
        ("GET", "/devices/d/modules", "", "read keys of modules", "d"),
        ("PATCH", "/twins/d", "{\"tags\":{\"a\":1}}", "change twin", "d"),
        ("PUT", "/twins/d/modules/m", "{}", "change twin", "d/m"),
        ("POST", "/twins/d/methods", "{\"methodName\":\"m\"}", "call method", "d"),
        ("POST", "/devices/d/messages/devicebound", "go", "send command", "d"),
        ("DELETE", "/devices/d/commands", "", "purge commands", "d"),
        ("GET", "/hub/settings/policies", "", "read setting with keys", "policies"),
        ("PUT", "/hub/settings/access", "{}", "change setting", "access"),
        ("DELETE", "/uploads/d/a%20b", "", "delete file", "d/a b"),
        ("DELETE", "/devices/d/modules/m", "", "delete device", "d/m"),
        ("DELETE", "/devices/d", "", "delete device", "d"),
    ];
    let mut lines = 0;
    for (method, path, body, action, object) in rows {
        for (policy, refused) in [("device", true), ("iothubowner", false)] {
            let login = world.policy(policy);
            let reply = world.request(&login, method, path, &["If-Match: *"], body.as_bytes()).await;
            let all = audit.read(0, 1000).await.unwrap();
            lines += 1;
            assert_eq!(all.len(), lines, "{method} {path}: {all:?}");
            let id = reply.header("x-ms-request-id").unwrap();
            let line: Value = all
                .iter()
                .map(|line| serde_json::from_str::<Value>(line).unwrap())
                .find(|line| line["request"] == *id)
                .unwrap();
            let expected = format!("policy {policy}");
            assert_eq!((&line["action"], &line["caller"]), (&action.into(), &expected.as_str().into()));
            assert_eq!(line["outcome"] == "refused", refused, "{method} {path}: {line} {reply:?}");
            // Of a bulk request that is refused nobody has read the body.
            if !refused || !matches!(action, "change devices" | "replace keys of devices") {
                assert_eq!(line["object"], object, "{line}");
            }
        }
    }
    // Devices' own requests, and reading what has no keys, are none of it.
    for (method, path) in
        [("GET", "/twins/d"), ("POST", "/devices/query"), ("GET", "/statistics/devices"), ("GET", "/jobs/j")]
    {
        world.owner(method, path, &[], "{}").await;
    }
    world.device("e", "POST", "/devices/e/messages/events", &[], b"21").await;
    let all = audit.read(0, 1000).await.unwrap();
    assert_eq!(all.len(), lines);
    assert!(all.iter().all(|line| !line.contains(DEVICE_KEY) && !line.contains(POLICY_KEY)));
}
