//! Revocation: a connection ends when the hub setting that authorized it is removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_access::device_ca::DeviceAuthority;
use fleetline_access::ip_filter::IpRule;
use fleetline_access::login::ShownCertificate;
use fleetline_devices::{
    AuthKind, AuthRow, CertificateProof, Condition, DeviceKey, DeviceSpec, Op, PutDevice,
};
use fleetline_hub::devices::revocation::{self, REVOCATION_DELAY_MAX};
use fleetline_hub::http::mount::PeerInfo;
use fleetline_mqtt::{Connect, Version};
use fleetline_mqtt_front::serve;
use tokio::time::Instant;

use crate::integration::client::Client;
use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

/// Logs in with this password, or the certificate of the connection.
async fn login(client: &mut Client, device: &str, password: Option<&str>) {
    let username = format!("hub.example/{device}/?api-version=2021-04-12");
    let mut connect = Connect::new(Version::V5, device);
    (connect.username, connect.password) = (Some(username.as_str()), password.map(str::as_bytes));
    client.connect(&connect).await;
    let answer = client.next().await;
    assert!(answer.starts_with("connack 0x00"), "{answer}");
}

/// Asserts that the connection ends within the guaranteed time, with the reason "not authorized".
async fn assert_revoked(client: &mut Client) {
    let started = Instant::now();
    assert_eq!(client.until_end().await, ["disconnect 0x87"]);
    assert!(started.elapsed() < REVOCATION_DELAY_MAX, "{:?}", started.elapsed());
}

/// A session ends when the policy's key, the CA or the address rule that allowed it is removed. Sessions that depend on
/// something else continue.
#[tokio::test(start_paused = true)]
async fn a_connection_ends_when_its_key_ca_or_ip_rule_is_revoked() {
    let world = World::new().await;
    tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
    let token = world.signed("hub.example/devices/a", POLICY_KEY, 100_000_000, Some("device"));
    let mut by_policy = world.open();
    login(&mut by_policy, "a", Some(&token)).await;
    let mut by_key = world.open();
    login(&mut by_key, "b", Some(&world.token("hub.example/devices/b", 100_000_000))).await;

    let key = DeviceKey::device("c");
    let auth = AuthRow { kind: AuthKind::CertificateAuthority as i32, ..AuthRow::default() };
    let spec = DeviceSpec { auth, ..DeviceSpec::default() };
    let put = PutDevice { key: key.clone(), spec, condition: Condition::absent(), ..PutDevice::default() };
    world.hub.apply_to(&key, Op::PutDevice(put));
    let (near, far) = tokio::io::duplex(1 << 16);
    let is_trusted = Arc::new(AtomicBool::new(true));
    let asked = is_trusted.clone();
    let proof = CertificateProof { common_name: "c".into(), ..CertificateProof::default() };
    let peer = PeerInfo {
        address: "10.1.2.3:4568".parse().unwrap(),
        certificate: Some(Arc::new(ShownCertificate { proof, chain: Vec::new() })),
        chained: Arc::new(move |_| asked.load(Ordering::Relaxed)),
    };
    tokio::spawn(serve(world.context.clone(), far, peer));
    let mut by_authority = Client::new(near, Version::V5);
    login(&mut by_authority, "c", None).await;

    // Replacing one of the two keys doesn't affect a client that has signed with the other key.
    world.hub.set(|settings| {
        settings.policies.get_mut("device").unwrap().primary_key = DEVICE_KEY.to_owned();
    });
    tokio::time::sleep(REVOCATION_DELAY_MAX).await;
    assert_eq!(by_policy.ping().await, "pingresp");
    world.hub.set(|settings| {
        settings.policies.get_mut("device").unwrap().secondary_key = DEVICE_KEY.to_owned();
    });
    assert_revoked(&mut by_policy).await;

    is_trusted.store(false, Ordering::Relaxed);
    assert_eq!(
        by_authority.ping().await,
        "pingresp",
        "the certificate isn't checked again until the settings change"
    );
    world.hub.set(|settings| {
        let other = DeviceAuthority { pem: "other".into(), ..DeviceAuthority::default() };
        settings.authorities.insert("other".into(), other);
    });
    assert_revoked(&mut by_authority).await;
    assert_eq!(by_key.ping().await, "pingresp");

    world.hub.set(|settings| {
        settings.access.ip_rules = vec![IpRule { mask: "10.0.0.0/8".into(), allow: false }];
    });
    assert_revoked(&mut by_key).await;
}
