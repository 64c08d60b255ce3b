//! The part of the Blob Storage API that the storage SDKs use to upload and download a file.
//!
//! | Request | Effect |
//! |---|---|
//! | PUT with `x-ms-blob-type: BlockBlob` | writes the file |
//! | PUT with `comp=block&blockid=…` | stores a block |
//! | PUT with `comp=blocklist` | joins blocks into the file (`joins`) |
//! | GET with `comp=blocklist` | lists the file's blocks (`stored_blocks`) |
//! | GET, HEAD | reads the file |
//! | DELETE | deletes the file |
//!
//! All but a block and a listing of blocks honor `If-Match`. A write checks it only before it begins. Errors have the XML form of Blob Storage.
//! `checksums` protects the transfers, and `unsupported` refuses other features.

use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::audit::Kind;
use fleetline_access::decision::Denied;
use fleetline_access::http_request::token;
use fleetline_access::route::{Route, Scope};
use fleetline_access::{Action, LoginError, Principal};
use fleetline_hub::http::range::ByteRange;
use fleetline_hub::http::rest::RestError;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http::{Method, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use object_store::{GetOptions, GetRange};
use tokio::time::Instant;

use super::checksums::{self, Verifier};
use super::conditions::Conditions;
use super::directory::{Directory, Located, READ_ATTEMPTS};
use super::errors::{self, StorageError};
use super::permit::{DEVICE_REVOKED, Permit, finished, is_device_current};
use super::properties::Properties;
use super::quotas::{Part, Writing, device_of};
use super::write::Writer;
use super::{Found, ObjectFront, block, block_list, file, joins, signed_url, stored_blocks, unsupported};
use crate::call::{Call, Endpoint};
use crate::reply::{self, Answer, Body};
use crate::{authentication, refusal_log};

/// The API version in the response if the client names none.
const VERSION: &str = "2021-12-02";

/// Bytes of a block list: 10,000 ids of 64 bytes in Base64 and XML.
const LIST_MAX: usize = 2 << 20;

/// Bytes of a block's ID, as in Blob Storage.
const BLOCK_ID_MAX: usize = 64;

type Stored = Result<Response<Body>, StorageError>;

/// A file's name starts with the ID of its device.
const OWNER: Scope = Scope::DevicePrefix("file");

pub(crate) const ROUTES: &[Endpoint] = &[
    Endpoint(
        Route::new("PUT /uploads/{*file}", Action::WriteFiles, "Upload a file or a block").scope(OWNER),
        |call| Box::pin(answer(call)),
    ),
    Endpoint(Route::new("GET /uploads/{*file}", Action::ReadFiles, "Download a file").scope(OWNER), |call| {
        Box::pin(answer(call))
    }),
    Endpoint(
        Route::new("HEAD /uploads/{*file}", Action::ReadFiles, "Get a file's properties").scope(OWNER),
        |call| Box::pin(answer(call)),
    ),
    Endpoint(
        Route::new("DELETE /uploads/{*file}", Action::DeleteFiles, "Delete a file")
            .scope(OWNER)
            .audited(Kind::Devices, "delete file"),
        |call| Box::pin(answer(call)),
    ),
];

async fn answer(call: &mut Call) -> Answer {
    let response = perform(call).await.map_err(|error| error.0)?;
    Ok(with_headers(call, response))
}

/// The response for an error that has a code of Blob Storage.
pub(crate) fn error_response(call: &Call, error: &RestError) -> Option<Response<Body>> {
    Some(with_headers(call, errors::response(error, error.protocol_code()?)))
}

/// Adds the headers of Blob Storage.
fn with_headers(call: &Call, mut response: Response<Body>) -> Response<Body> {
    reply::put(&mut response, "x-ms-version", call.header("x-ms-version").unwrap_or(VERSION));
    if let Some(id) = call.header("x-ms-client-request-id") {
        reply::put(&mut response, "x-ms-client-request-id", id);
    }
    response
}

/// Authenticates the caller by the file's signed URL or by a service's token, and authorizes the route's action.
pub(crate) async fn authorize(call: &mut Call, action: Action) -> Result<(), StorageError> {
    if call.context.objects.is_none() {
        return Err(StorageError::missing());
    }
    let blob = call.params.get("file");
    if blob.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(StorageError::bad("InvalidUri", "this is not the name of a file"));
    }
    let resource = call.route().resource(&call.params);
    let now_ms = call.hub().credential_time_ms();
    let settings = authentication::leased_settings(call).await.map_err(unavailable)?;
    let is_signed = signed_url::check(&settings, blob, &call.query, now_ms);
    let principal = if is_signed {
        check_device(call, blob).await?;
        let principal = Principal::SignedUrl(device_of(blob).to_owned());
        call.check_after_change(move |request, settings, _| {
            let is_signed = signed_url::check(settings, request.params.get("file"), &request.query, now_ms);
            if is_signed { Ok(()) } else { Err(request.refuse(&LoginError::Policy)) }
        });
        Ok(principal)
    } else {
        settings.authenticate_service(now_ms, token(&call.headers), resource).await
    };
    match call.decide(principal, action).await {
        Ok(()) => Ok(()),
        Err(Denied::Login(_)) if is_signed => {
            let text = "a signed URL cannot delete a file";
            Err(StorageError::new(StatusCode::METHOD_NOT_ALLOWED, "UnsupportedHttpVerb", text))
        }
        Err(Denied::Login(error)) => {
            let refusal = authentication::refused(call, &error);
            Err(match error {
                LoginError::Away => unavailable(refusal),
                LoginError::Forbidden => StorageError::forbidden(&refusal.text),
                _ => StorageError::forbidden("the URL is not signed, or has expired"),
            })
        }
        Err(Denied::Unaudited(error)) => Err(unavailable(error.into())),
    }
}

fn unavailable(error: RestError) -> StorageError {
    StorageError::unavailable(error.text)
}

/// The error for a body that can't be read, or whose sender has lost its access meanwhile.
fn refused_body(error: RestError) -> StorageError {
    match error.status {
        StatusCode::UNAUTHORIZED => StorageError::forbidden("the credential was revoked during the request"),
        StatusCode::SERVICE_UNAVAILABLE => unavailable(error),
        _ => StorageError::bad("InvalidInput", error.text),
    }
}

async fn check_device(call: &Call, blob: &str) -> Result<(), StorageError> {
    if is_device_current(call.gateway(), blob, signed_url::auth_version(&call.query)).await? {
        return Ok(());
    }
    refusal_log::log(call.peer().address, call.path(), &DEVICE_REVOKED);
    Err(StorageError::forbidden(DEVICE_REVOKED))
}

async fn perform(call: &mut Call) -> Stored {
    let objects = call.context.objects.clone().ok_or_else(StorageError::missing)?;
    let blob = call.params.get("file").to_owned();
    unsupported::check(call)?;
    let comp = call.query.get("comp").map(str::to_ascii_lowercase);
    let unknown = || {
        let text = "comp can be block or blocklist in a PUT, and blocklist in a GET";
        StorageError::bad("InvalidQueryParameterValue", text)
    };
    if call.method != Method::PUT {
        return match (call.method.clone(), comp.as_deref()) {
            (Method::GET, None) => {
                let response = if_unchanged(call, read(call, &objects, &blob).await?)?;
                checksums::protect(call, response).await
            }
            (Method::GET, Some("blocklist")) => {
                stored_blocks::list(&objects, &blob, call.query.get("blocklisttype")).await
            }
            (Method::HEAD, None) => if_unchanged(call, head(&objects, &blob).await?),
            (Method::DELETE, None) => delete(&objects, &blob, Conditions::of(call).etag).await,
            _ => Err(unknown()),
        };
    }
    let permit = Permit {
        objects,
        gateway: call.gateway().clone(),
        blob,
        upload_id: signed_url::upload_id(&call.query).ok_or_else(finished)?.to_owned(),
        auth_version: signed_url::auth_version(&call.query),
        turn: OnceLock::new(),
    };
    permit.check().await?;
    let mut response = match comp.as_deref() {
        None => put_blob(call, &permit).await,
        Some("block") => put_block(call, &permit).await,
        Some("blocklist") => put_block_list(call, permit).await,
        Some(_) => Err(unknown()),
    }?;
    checksums::confirm(call, &mut response);
    Ok(response)
}

/// The SDKs download a large file in ranges, and rely on `If-Match` to get all of them from one version.
fn if_unchanged(call: &Call, response: Response<Body>) -> Stored {
    let Some(required) = Conditions::of(call).etag else { return Ok(response) };
    let served = response.headers().get(header::ETAG).and_then(|etag| etag.to_str().ok());
    let is_unchanged = served.is_some_and(|etag| etag.trim_matches('"') == required);
    if is_unchanged { Ok(response) } else { Err(StorageError::changed()) }
}

async fn delete(objects: &ObjectFront, blob: &str, etag: Option<String>) -> Stored {
    let existed = match objects.directory() {
        Some(directory) => directory.delete(blob, etag).await?,
        None => {
            let found = objects.find(blob).await?.ok_or_else(StorageError::missing)?;
            if !found.matches(etag.as_deref()) {
                return Err(StorageError::changed());
            }
            objects.delete(blob, &found).await?;
            true
        }
    };
    if existed { Ok(reply::empty(StatusCode::ACCEPTED)) } else { Err(StorageError::missing()) }
}

/// An answer that describes the file.
fn described(status: StatusCode, found: &Found) -> Response<Body> {
    let mut response = reply::empty(status);
    reply::put_etag(&mut response, &found.etag);
    reply::put(&mut response, "last-modified", &found.modified);
    response
}

async fn head(objects: &ObjectFront, blob: &str) -> Stored {
    let (found, properties) = objects.describe_in_cluster(blob).await?.ok_or_else(StorageError::missing)?;
    let mut response = described(StatusCode::OK, &found);
    put_kind(&mut response, &properties);
    reply::put(&mut response, "content-length", &found.size.to_string());
    Ok(response)
}

fn put_kind(response: &mut Response<Body>, properties: &Properties) {
    reply::put(response, "x-ms-blob-type", "BlockBlob");
    reply::put(response, "x-ms-server-encrypted", "true");
    reply::put(response, "accept-ranges", "bytes");
    properties.describe(response);
    // A browser must not run a device's file as a page.
    reply::put(response, "content-disposition", "attachment");
}

async fn read(call: &Call, objects: &ObjectFront, blob: &str) -> Stored {
    let asked = call.header("x-ms-range").or_else(|| call.header(header::RANGE.as_str()));
    let range = asked.and_then(byte_range);
    let Some(directory) = objects.directory() else { return read_local(objects, blob, range).await };
    let mut located = directory.find(blob).await?.ok_or_else(StorageError::missing)?;
    for _ in 0..READ_ATTEMPTS {
        let error = match read_located(objects, &directory, blob, &located, range.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // The file may have been replaced since it was found.
        let current = directory.find(blob).await?.ok_or_else(StorageError::missing)?;
        if current == located {
            return Err(error);
        }
        located = current;
    }
    Err(StorageError::unavailable("the file keeps changing"))
}

async fn read_located(
    objects: &ObjectFront,
    directory: &Directory,
    blob: &str,
    located: &Located,
    range: Option<GetRange>,
) -> Stored {
    if located.node == directory.node() {
        return read_local(objects, blob, range).await;
    }
    let size = located.found.size;
    let part = range.map(|range| range.as_range(size)).transpose().map_err(|_| invalid_range())?;
    let mut pieces = directory.read_file(blob, located, part.clone().unwrap_or(0..size));
    // The status depends on the first piece. After that, a failure can only close the connection.
    let first = pieces.try_next().await?;
    let rest = pieces.map_err(|error| std::io::Error::other(error.into_text()));
    let chunks = stream::iter(first.map(Ok::<Bytes, std::io::Error>)).chain(rest).boxed();
    Ok(content(&located.found, &located.properties, part, chunks))
}

async fn read_local(objects: &ObjectFront, blob: &str, range: Option<GetRange>) -> Stored {
    let options = GetOptions { range: range.clone(), ..GetOptions::default() };
    let result = match objects.get(&file(blob), options).await {
        Ok(result) => result,
        Err(error @ object_store::Error::NotFound { .. }) => return Err(error.into()),
        Err(error) => {
            // Not every store has a specific error for a range outside the file. No other failure may pass for that error,
            // because the SDKs conclude from it that the file is empty.
            if let Some(range) = &range
                && let Some(found) = objects.find(blob).await?
                && (found.size == 0 || range.as_range(found.size).is_err())
            {
                return Err(invalid_range());
            }
            return Err(error.into());
        }
    };
    let found = Found::from(&result.meta);
    let part = range.is_some().then(|| result.range.clone());
    let properties = Properties::load(objects, blob).await?;
    Ok(content(&found, &properties, part, result.into_stream().map_err(std::io::Error::other).boxed()))
}

fn invalid_range() -> StorageError {
    StorageError::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange", "the range is not within the file")
}

/// A response with a whole file, or with the requested part of it.
fn content(
    found: &Found,
    properties: &Properties,
    part: Option<Range<u64>>,
    chunks: BoxStream<'static, std::io::Result<Bytes>>,
) -> Response<Body> {
    let status = if part.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = described(status, found);
    put_kind(&mut response, properties);
    let length = part.as_ref().map_or(found.size, |part| part.end - part.start);
    reply::put(&mut response, "content-length", &length.to_string());
    if let Some(part) = part {
        let text = format!("bytes {}-{}/{}", part.start, part.end.saturating_sub(1), found.size);
        reply::put(&mut response, "content-range", &text);
    }
    *response.body_mut() = StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync();
    response
}

/// Parses `bytes=a-b`, `bytes=a-` or `bytes=-n`. Other ranges are ignored (RFC 9110 §14.2).
fn byte_range(text: &str) -> Option<GetRange> {
    Some(match ByteRange::parse(text)? {
        ByteRange::Bounded(range) => GetRange::Bounded(range),
        ByteRange::From(first) => GetRange::Offset(first),
        ByteRange::Last(count) => GetRange::Suffix(count),
    })
}

async fn put_blob(call: &mut Call, permit: &Permit) -> Stored {
    if !call.header("x-ms-blob-type").is_some_and(|kind| kind.eq_ignore_ascii_case("BlockBlob")) {
        return Err(StorageError::bad("InvalidHeaderValue", "x-ms-blob-type must be BlockBlob"));
    }
    let properties = Properties::of(call, true)?;
    let replaced = Conditions::of(call).check_write(&permit.objects, &permit.blob).await?;
    let verifier = Verifier::of(call, true)?;
    let writing = Writing::begin(&permit.objects, &permit.blob, Part::File(replaced)).await?;
    let mut writer = Writer::of_file(permit, &properties, writing).await?;
    write_body(call, verifier, &permit.objects, &mut writer).await?;
    let found = writer.store_file(&properties).await?;
    Ok(taken(described(StatusCode::CREATED, &found)))
}

/// Java's client fails on a write response without this header.
fn taken(mut response: Response<Body>) -> Response<Body> {
    reply::put(&mut response, "x-ms-request-server-encrypted", "true");
    response
}

async fn put_block(call: &mut Call, permit: &Permit) -> Stored {
    let id = call.query.get("blockid").and_then(decode_id);
    let id = id.ok_or_else(|| StorageError::bad("InvalidBlockId", "blockid is not a block's id"))?;
    let location = block(&permit.blob, &id);
    let part = permit.objects.accounts.block(&location);
    let verifier = Verifier::of(call, false)?;
    let mut writer =
        Writer::new(permit, location, Writing::begin(&permit.objects, &permit.blob, part).await?);
    write_body(call, verifier, &permit.objects, &mut writer).await?;
    writer.store_block(&id).await?;
    Ok(taken(reply::empty(StatusCode::CREATED)))
}

fn decode_id(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    let id = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    (!id.is_empty() && id.len() <= BLOCK_ID_MAX).then_some(id)
}

async fn put_block_list(call: &mut Call, permit: Permit) -> Stored {
    let properties = Properties::of(call, false)?;
    let mut verifier = Verifier::of(call, false)?;
    let body = verifier.push(call.read_body(LIST_MAX).await.map_err(refused_body)?)?.concat();
    verifier.finish()?;
    let malformed = || StorageError::bad("InvalidXmlDocument", "the body is not a block list");
    let ids = block_list::parse(&body).ok_or_else(malformed)?;
    if ids.len() > permit.objects.limits.blocks_max {
        return Err(StorageError::bad("BlockListTooLong", "the list has too many blocks"));
    }
    let found = joins::join(permit, ids, properties, &Conditions::of(call)).await?;
    Ok(taken(described(StatusCode::CREATED, &found)))
}

/// Passes the request's body to the writer, which the caller then finishes.
async fn write_body(
    call: &mut Call,
    verifier: Verifier,
    objects: &ObjectFront,
    writer: &mut Writer<'_>,
) -> Result<(), StorageError> {
    let body: Incoming =
        call.take_body().map_err(|error| StorageError::bad("InvalidHeaderValue", error.text))?;
    copy_body(body, verifier, objects, writer).await?;
    call.confirm_caller().await.map_err(refused_body)?;
    Ok(())
}

async fn copy_body(
    mut body: Incoming,
    mut verifier: Verifier,
    objects: &ObjectFront,
    writer: &mut Writer<'_>,
) -> Result<(), StorageError> {
    writer.expect(verifier.content_length().unwrap_or(body.size_hint().lower())).await?;
    let limits = &objects.limits;
    // Only the time spent waiting for the client counts, not the time of the store.
    let mut waited = Duration::ZERO;
    let mut sent = 0;
    loop {
        let begun = Instant::now();
        let frame = match tokio::time::timeout(limits.idle.saturating_sub(waited), body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) => return Err(StorageError::bad("InvalidInput", error.to_string())),
            Ok(None) => return verifier.finish(),
            Err(_) if sent >= limits.idle_bytes.max(1) => {
                (waited, sent) = (Duration::ZERO, 0);
                continue;
            }
            Err(_) => return Err(StorageError::bad("OperationTimedOut", "the body arrived too slowly")),
        };
        waited += begun.elapsed();
        if let Ok(data) = frame.into_data() {
            let data: Bytes = data;
            sent += data.len() as u64;
            for content in verifier.push(data)? {
                writer.push(&content).await?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges() {
        assert_eq!(byte_range("bytes=0-4"), Some(GetRange::Bounded(0..5)));
        assert_eq!(byte_range("bytes=7-"), Some(GetRange::Offset(7)));
        assert_eq!(byte_range("bytes=-3"), Some(GetRange::Suffix(3)));
        for odd in ["", "bytes=", "bytes=-", "bytes=5-4", "bytes=0-1,3-4", "lines=1-2", "bytes=a-b"] {
            assert_eq!(byte_range(odd), None, "{odd}");
        }
    }
}
