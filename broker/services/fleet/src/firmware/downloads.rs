//! Sends update files to devices, whole or in ranges.
//!
//! The URL in an offer is signed for one device. It has no expiry time, because a device can be offline for months.
//! Instead it works only while that device is enabled and has an offer of that rollout, and never for a new device with the same ID.

use std::io;
use std::sync::Arc;

use fleetline_access::route::Route;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::range::ByteRange;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult};
use fleetline_hub::log_limit::LogLimit;
use fleetline_runtime::Service;
use futures::TryStreamExt;
use http::{StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;

use super::context::Context;
use super::files::FileError;
use super::stored_forms::Update;
use super::twin::{Twin, signed_generation};

const CREDENTIAL: &str = "the signed URL of an offer";

pub(super) struct Downloads(pub(super) Arc<Context>);

impl RestApi for Downloads {
    const KIND: &'static str = "firmware";
    const PREFIX: &'static str = "/updates/";
    const SERVES_DEVICES: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::checked_by_handler("GET /updates/{id}/{device}", CREDENTIAL, "Download an update file"),
            |downloads, request| Box::pin(downloads.get(request)),
        ),
        Endpoint(
            Route::checked_by_handler("HEAD /updates/{id}/{device}", CREDENTIAL, "Get an update file's size"),
            |downloads, request| Box::pin(downloads.get(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.0.fleet.devices.clone()
    }
}

impl Service for Downloads {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

impl Downloads {
    async fn get(self: Arc<Self>, request: RestRequest) -> RestResult {
        let context = &self.0;
        let device = request.params.get("device");
        let refuse = |reason| refused(context, &request, reason);
        let id: u32 = request.params.get("id").parse().map_err(|_| refuse("the download URL is invalid"))?;
        let signature = request.query.get("sig").unwrap_or_default();
        let unsigned = || refuse("no rollout has signed the download URL");
        let rollout = context.rollout(id).await?.ok_or_else(unsigned)?;
        let generation = signed_generation(&rollout, device, signature).ok_or_else(unsigned)?;
        let view = context.device(device).await?.filter(|view| !view.device.spec.disabled);
        let view = view.ok_or_else(|| refuse("the device is disabled or deleted"))?;
        if view.device.generation != generation {
            return Err(refuse("the download URL belongs to a deleted device with the same ID"));
        }
        // A device may have read its offer just before the offer got a new ID.
        if !Twin::decode(&view)?.offered_id().is_some_and(|offered| rollout.has_id(offered)) {
            return Err(refuse("the offer of the download URL was withdrawn"));
        }
        count_operation(context, device)?;
        send(context, &rollout.update, &request).await
    }
}

/// The response with an update's file, or with the requested range of it. The front end drops the body for `HEAD`.
pub(super) async fn send(context: &Context, update: &Update, request: &RestRequest) -> RestResult {
    let size = update.size;
    let asked = request.headers.get(header::RANGE).and_then(|value| ByteRange::parse(value.to_str().ok()?));
    let Some(range) = asked.as_ref().map_or(Some(0..size), |asked| asked.within(size)) else {
        let mut response = reply::empty(StatusCode::RANGE_NOT_SATISFIABLE);
        reply::put(&mut response, "content-range", &format!("bytes */{size}"));
        return Ok(response);
    };
    context.copies.ensure_local(&update.sha256, size).await.map_err(unavailable)?;
    let chunks = context.copies.storage.stream(&update.sha256, range.clone()).await.map_err(unavailable)?;
    let sent = metrics::counter!("fleetline_update_sent_bytes_total");
    let frames = chunks.inspect_ok(move |chunk| sent.increment(chunk.len() as u64)).map_ok(Frame::data);
    let body = StreamBody::new(frames.map_err(io::Error::other)).boxed_unsync();
    let status = if asked.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = reply::with_body(status, body);
    if asked.is_some() {
        reply::put(
            &mut response,
            "content-range",
            &format!("bytes {}-{}/{size}", range.start, range.end - 1),
        );
    }
    reply::put(&mut response, "content-length", &(range.end - range.start).to_string());
    reply::put(&mut response, "content-type", "application/octet-stream");
    reply::put(
        &mut response,
        "content-disposition",
        &format!("attachment; filename=\"{}\"", update.file_name),
    );
    reply::put(&mut response, "accept-ranges", "bytes");
    reply::put(&mut response, "etag", &format!("\"{}\"", update.sha1));
    Ok(response)
}

fn unavailable(error: FileError) -> RestError {
    static LOG: LogLimit = LogLimit::new();
    if let Some(suppressed) = LOG.allow(()) {
        tracing::warn!(%error, suppressed, "an update file can't be sent");
    }
    RestError::unavailable("the update's file is not available now")
}

/// Counts a device's request as an operation of the setting `limits`.
pub(super) fn count_operation(context: &Context, device: &str) -> Result<(), RestError> {
    context.connections.ask_of(device).map_err(|throttle| {
        RestError::too_many_requests("the rate limit of operations is reached")
            .with_retry_after(throttle.time.as_secs() + 1)
    })
}

/// Logs why a device's request is refused, and keeps the reason for operators. The caller learns no reason.
pub(super) fn refused(context: &Context, request: &RestRequest, reason: &str) -> RestError {
    static LOG: LogLimit = LogLimit::new();
    let (client, device) = (request.peer().address, request.params.get("device"));
    metrics::counter!("fleetline_http_login_refused_total", "reason" => "proof").increment(1);
    context.connections.refusals().note_from(
        device,
        Some(client.ip()),
        &format!("updates: {reason}"),
        context.fleet.now_ms(),
    );
    if let Some(suppressed) = LOG.allow((client.ip(), reason)) {
        tracing::warn!(%client, device, reason, suppressed, "refused a device's request for an update");
    }
    RestError::unauthorized()
}
