//! The service behaves as the table of settings documents.

use fleetline_batch::RecordRef;
use fleetline_iothub::bag::SystemProperty;
use fleetline_realtime::{GroupAction, SETTING};
use serde_json::{Value, json};

use crate::integration::client::{Client, Wants, negotiate};
use crate::integration::world::World;

/// The example of the realtime setting, with keys: a changed twin reaches the clients of its device's group.
#[tokio::test]
async fn the_example_works() {
    let (world, nodes) = World::cluster(1).await;
    let taught = fleetline_settings::find(SETTING).expect("in the table");
    let mut setting: Value = serde_json::from_str(taught.example).expect("json");
    taught.complete(&mut setting, &Value::Null, &mut || "taught".to_owned());
    world.set(SETTING, setting.to_string());
    while nodes[0].service.connection_string().is_none_or(|string| !string.contains("AccessKey=taught;")) {
        tokio::task::yield_now().await;
    }
    let (id, token) = negotiate(&world, &nodes[0], "fleet", None).await;
    let mut client = Client::with(&world, &nodes[0], &Wants { id: Some(&token), ..Wants::of("fleet") }).await;
    let add = GroupAction::AddConnection { connection: id, group: "device/truck-7".into() };
    assert_eq!(nodes[0].service.group_action("fleet", add).await, Ok(true));
    world.reads(1, 3).await;
    let system = [(SystemProperty::MessageSource as u8, &b"twinChangeEvents"[..])];
    for device in [&b"truck-8"[..], b"truck-7"] {
        world.append(3, &RecordRef { device, system: &system, body: b"{}", ..RecordRef::default() });
    }
    let (target, arguments) = client.call().await;
    assert_eq!((target.as_str(), &arguments[0]["deviceId"]), ("twinChanged", &json!("truck-7")));
}
