//! File uploads: only a started upload can finish, it finishes once, and at most ten are open.

use bytes::Bytes;
use fleetline_devices::level_limits::{TEXT_BYTES_MAX, UPLOADS_MAX};
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;

use crate::integration::kit::*;

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

fn begin(auth_version: u64, id: &str, expires_ms: u64) -> Op {
    let upload = UploadRow { correlation_id: id.into(), blob: "d/f".into(), started_ms: 1, expires_ms };
    Op::BeginUpload(BeginUpload { key: d(), auth_version, upload })
}

fn finish(auth_version: u64, id: &str, body: &'static str) -> Op {
    let event =
        EventRow { device: "d".into(), body: Bytes::from_static(body.as_bytes()), ..EventRow::default() };
    Op::FinishUpload(FinishUpload { key: d(), auth_version, correlation_id: id.into(), event })
}

/// Finishing an upload removes it, and emits its notification if there is one.
#[test]
fn a_started_upload_finishes_once() {
    let mut hub = Hub::with(&["d"]);
    let auth = hub.auth(&d());
    hub.events();
    hub.refused(finish(auth, "u", "done"), ErrorCode::InvalidFileUploadCorrelationId);
    hub.ok(begin(auth, "u", START + 10));
    hub.ok(begin(auth, "v", START + 10));
    let upload = hub.ok(finish(auth, "u", "done")).upload.unwrap();
    assert_eq!((upload.blob.as_str(), upload.started_ms), ("d/f", START));
    hub.refused(finish(auth, "u", "done"), ErrorCode::InvalidFileUploadCorrelationId);
    assert_eq!(hub.events().len(), 1);
    hub.ok(finish(auth, "v", ""));
    assert_eq!(hub.events(), []);
    hub.refused(begin(auth, "", START + 10), ErrorCode::ArgumentInvalid);
    hub.refused(begin(auth, &"x".repeat(TEXT_BYTES_MAX + 1), START + 10), ErrorCode::ArgumentInvalid);
}

/// An identity that is disabled or has outdated credentials can neither start nor finish an upload.
#[test]
fn uploads_need_current_credentials() {
    let mut hub = Hub::with(&["d"]);
    let auth = hub.auth(&d());
    hub.ok(begin(auth, "u", START + 10));
    hub.refused(begin(auth + 1, "v", START + 10), ErrorCode::ServerBusy);
    hub.refused(finish(auth + 1, "u", ""), ErrorCode::ServerBusy);
    hub.ok(disable(d(), true));
    let auth = hub.auth(&d());
    hub.refused(begin(auth, "v", START + 10), ErrorCode::DeviceDisabled);
    hub.refused(finish(auth, "u", ""), ErrorCode::DeviceDisabled);
}

/// Ten uploads can be open. An expired upload makes room, and can't be finished even if its row still exists.
#[test]
fn open_uploads_are_limited() {
    let mut hub = Hub::with(&["d"]);
    let auth = hub.auth(&d());
    for n in 0..UPLOADS_MAX {
        hub.ok(begin(auth, &n.to_string(), START + if n < 2 { 10 } else { 20 }));
    }
    hub.refused(begin(auth, "more", START + 99), ErrorCode::IotHubQuotaExceeded);
    hub.now += 10;
    hub.refused(finish(auth, "0", ""), ErrorCode::InvalidFileUploadCorrelationId);
    hub.ok(begin(auth, "more", START + 99));
    hub.refused(finish(auth, "1", ""), ErrorCode::InvalidFileUploadCorrelationId);
    hub.ok(begin(auth, "again", START + 99));
    hub.refused(begin(auth, "last", START + 99), ErrorCode::IotHubQuotaExceeded);
}

#[test]
fn at_the_limit_an_upload_replaces_the_oldest_upload_of_its_file() {
    let mut hub = Hub::with(&["d"]);
    hub.state.set_level(fleetline_types::Feature::ReplacedUploads.level());
    let auth = hub.auth(&d());
    for n in (0..UPLOADS_MAX).rev() {
        hub.now += 1;
        assert_eq!(hub.ok(begin(auth, &n.to_string(), START + 99)).upload, None);
    }
    let upload = UploadRow {
        correlation_id: "x".into(),
        blob: "d/other".into(),
        started_ms: 0,
        expires_ms: START + 99,
    };
    let other_file = Op::BeginUpload(BeginUpload { key: d(), auth_version: auth, upload });
    hub.refused(other_file, ErrorCode::IotHubQuotaExceeded);
    assert_eq!(hub.ok(begin(auth, "new", START + 99)).upload.unwrap().correlation_id, "9");
    hub.refused(finish(auth, "9", ""), ErrorCode::InvalidFileUploadCorrelationId);
    hub.ok(finish(auth, "8", ""));
    hub.ok(finish(auth, "new", ""));
}
