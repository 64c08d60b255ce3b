//! Texts of the IoT Hub protocol: topics, property bags, tokens, logins, names, moments, JSON bodies.

use fleetline_iothub::bag::{self, Bag};
use fleetline_iothub::connection_string::ConnectionString;
use fleetline_iothub::model::{self, Device, IfMatch, parse_etag, parse_if_match, parse_twin_etag};
use fleetline_iothub::mqtt_login;
use fleetline_iothub::names::{Identity, check_device_id, check_message_id};
use fleetline_iothub::sas::{SasKey, SasToken, generate_token};
use fleetline_iothub::time::format_time;
use fleetline_iothub::topics::{DeviceTopic, Subscription, parse_filter, parse_publish, write_filter};
use fleetline_values::parse_time;

use crate::{Seen, Target};

pub(crate) const TEXTS: Target = Target {
    name: "iothub-text",
    about: "texts of devices and services are read, and what is written from them is read the same",
    run: texts,
    seeds,
    len_max: 1024,
    quick: 800_000,
};

const DEVICE: Identity<'_> = Identity { device: "A", module: None };
const MODULE: Identity<'_> = Identity { device: "A", module: Some("m") };

/// The first byte says what the rest is.
fn texts(data: &[u8], seen: &mut Seen) {
    let Some((kind, bytes)) = data.split_first() else { return };
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    match kind % 8 {
        0 => topics(text, seen),
        1 => bags(text, seen),
        2 => token(text, seen),
        3 => names(text, seen),
        4 => times(text, seen),
        5 => {
            let (client, user) = text.split_once('\n').unwrap_or((text, ""));
            match mqtt_login::parse(client, user) {
                Ok(login) => {
                    seen.note("login", &(login.api_version.is_some(), login.client_type.is_some()));
                    seen.note("model", &(login.model_id.is_some(), login.identity.module.is_some()));
                }
                Err(error) => seen.note("login", &error),
            }
        }
        6 => {
            let Ok(device) = model::from_object::<Device>(bytes) else { return };
            let auth = &device.authentication;
            seen.note("device", &(auth.resolved_type(), device.status, device.capabilities.iot_edge));
            // A missing field gets a default, which is then written.
            let once = serde_json::to_string(&device).unwrap();
            let read: Device = model::from_object(once.as_bytes()).unwrap();
            assert_eq!(serde_json::to_string(&read).unwrap(), once);
        }
        _ => match ConnectionString::parse(text) {
            Ok(found) => assert_eq!(ConnectionString::parse(&found.to_string()), Ok(found)),
            Err(error) => seen.note("connection string", &error),
        },
    }
}

fn topics(text: &str, seen: &mut Seen) {
    for identity in [DEVICE, MODULE] {
        let found = parse_publish(text, identity);
        seen.note("topic", &found);
        if let Ok(DeviceTopic::Telemetry { bag }) = found {
            assert!(text.ends_with(bag));
            bags(bag, seen);
        }
        if let Ok(subscription) = parse_filter(text, identity) {
            assert!(subscription.is_for(identity) || subscription != Subscription::Commands);
            let mut again = String::new();
            write_filter(&mut again, subscription, identity);
            assert_eq!(again, text);
        }
    }
}

/// A bag's properties round-trip, and never include a property that only the server may set.
fn bags(text: &str, seen: &mut Seen) {
    let mut found = Bag::new();
    if let Err(error) = bag::parse_into(text, &mut found) {
        assert_eq!(found, Bag::new(), "something is left of a refused bag");
        return seen.note("bag", &error);
    }
    seen.count("system", found.system.len());
    seen.count("application", found.application.len());
    assert!(found.system.iter().all(|(property, _)| !property.is_server_stamped()));
    let system: Vec<_> = found.system.iter().map(|(property, value)| (*property, value.as_ref())).collect();
    let application: Vec<_> =
        found.application.iter().map(|(name, value)| (name.as_ref(), value.as_ref())).collect();
    let mut again = String::new();
    bag::write(&mut again, &system, &application);
    let mut second = Bag::new();
    bag::parse_into(&again, &mut second).unwrap();
    assert_eq!(second, found, "written as {again:?}");
}

fn token(text: &str, seen: &mut Seen) {
    match SasToken::parse(text) {
        Ok(token) => {
            seen.note("token", &token);
            let key = SasKey::new(b"0123456789").unwrap();
            let again = generate_token(&token.resource, &key, token.expiry, token.policy.as_deref());
            let again = SasToken::parse(&again).unwrap();
            assert!(again.verify(&key));
            assert_eq!(
                (&again.resource, again.expiry, &again.policy),
                (&token.resource, token.expiry, &token.policy)
            );
            let _ = token.is_expired(u64::MAX, u64::MAX);
        }
        Err(error) => seen.note("token", &error),
    }
}

fn names(text: &str, seen: &mut Seen) {
    seen.note("id", &check_device_id(text));
    let _ = check_message_id(text);
    match Identity::parse(text) {
        Ok(identity) => assert_eq!(identity.to_string(), text),
        Err(error) => seen.note("identity", &error),
    }
    let _ = (parse_etag(text), parse_twin_etag(text));
    if let IfMatch::Tag(tag) = parse_if_match(text) {
        assert!(text.contains(&*tag));
    }
}

fn times(text: &str, seen: &mut Seen) {
    let found = parse_time(text).ok();
    seen.note("time", &found.is_some());
    if let Some(ms) = found {
        assert_eq!(parse_time(&format_time(ms)), Ok(ms), "{text} is {}", format_time(ms));
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let texts: [(u8, &str); 20] = [
        (0, "devices/A/messages/events/$.mid=1&k=v%20w&$.ct=application%2Fjson"),
        (0, "devices/A/modules/m/messages/events/k=v/"),
        (0, "$iothub/twin/GET/?$rid=1"),
        (0, "$iothub/twin/PATCH/properties/reported/?$rid=7&$version=18446744073709551615"),
        (0, "$iothub/methods/res/-5/?$rid=a-b"),
        (0, "devices/A/messages/devicebound/#"),
        (0, "$iothub/twin/PATCH/properties/desired/#"),
        (0, "devices/A/modules/m/inputs/#"),
        (1, "?a=1&b&$.cdid=x&$.exp=2026-01-01T00%3A00%3A00Z&iothub-ack=full/"),
        (
            2,
            "SharedAccessSignature sr=h%2Fdevices%2FA&sig=MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY%3D&se=1900000000&skn=p",
        ),
        (3, "dev-1.a:b/mod"),
        (3, "\"MTI=\""),
        (4, "2026-11-24T06:15:38.1230000Z"),
        (4, "1970-01-01T00:00:00+00:00"),
        (5, "A\nhub.example:8883/A/?api-version=2021-04-12&DeviceClientType=x%2F1&model-id=dtmi%3Aa%3B1"),
        (5, "A/m\nhub.example/A/m/api-version=2018-06-30"),
        (
            6,
            r#"{"deviceId":"A","status":"disabled","authentication":{"type":"sas","symmetricKey":{"primaryKey":"a2V5","secondaryKey":""}}}"#,
        ),
        (6, r#"{"deviceId":"A","etag":"MTI=","capabilities":{"iotEdge":true},"parentScopes":["a"]}"#),
        (7, "HostName=h;DeviceId=A;SharedAccessKey=a2V5"),
        (7, "HostName=h;SharedAccessKeyName=p;SharedAccessKey=a2V5;GatewayHostName=g"),
    ];
    texts.iter().map(|(kind, text)| [&[*kind], text.as_bytes()].concat()).collect()
}
