//! The checksums with which the storage SDKs protect a transfer: `Content-MD5`, `x-ms-content-crc64`, and the framing of
//! `structured_body`. `blob_api` verifies an upload before it stores anything, and adds the checksum that a download asks for.
//!
//! Not here: stored checksums. A file has none.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use futures::TryStreamExt;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use md5::{Digest as _, Md5};

use super::errors::StorageError;
use super::structured_body::{self, Decoder, crc64};
use crate::call::Call;
use crate::reply::{self, Body};

const MD5: &str = "content-md5";
/// The checksum of the whole file, which is also that of the body if the body is the file.
const FILE_MD5: &str = "x-ms-blob-content-md5";
const CRC64: &str = "x-ms-content-crc64";
const STRUCTURED: &str = "x-ms-structured-body";
const STRUCTURED_LENGTH: &str = "x-ms-structured-content-length";
/// The only value of [`STRUCTURED`].
const FRAMING: &str = "XSM/1.0; properties=crc64";
/// Bytes of a range whose checksum is in a header, as in Blob Storage.
const RANGE_BYTES_MAX: u64 = 4 << 20;

/// Verifies the body of one request.
pub(super) struct Verifier {
    /// The digest so far, and the values that it must have.
    md5: Option<(Md5, Vec<[u8; 16]>)>,
    crc64: Option<(crc_fast::Digest, [u8; 8])>,
    frames: Option<Decoder>,
}

impl Verifier {
    /// The verifier for the checksums in a request's headers.
    pub(super) fn of(call: &Call, body_is_file: bool) -> Result<Verifier, StorageError> {
        let mut md5 = Vec::from_iter(decoded(call, MD5)?);
        if body_is_file {
            md5.extend(decoded::<16>(call, FILE_MD5)?);
        }
        let frames = is_structured(call)?.then(|| {
            let length = call.header(STRUCTURED_LENGTH).and_then(|text| text.trim().parse().ok());
            let text = format!("{STRUCTURED} needs a number in {STRUCTURED_LENGTH}");
            length.map(Decoder::new).ok_or_else(|| StorageError::bad("MissingRequiredHeader", text))
        });
        Ok(Verifier {
            md5: (!md5.is_empty()).then(|| (Md5::new(), md5)),
            crc64: decoded(call, CRC64)?.map(|expected| (crc64(), expected)),
            frames: frames.transpose()?,
        })
    }

    /// The size of the content, if it isn't that of the body.
    pub(super) fn content_length(&self) -> Option<u64> {
        self.frames.as_ref().map(Decoder::content_length)
    }

    /// Takes the next bytes of the body, and returns their content.
    pub(super) fn push(&mut self, bytes: Bytes) -> Result<Vec<Bytes>, StorageError> {
        let content = match &mut self.frames {
            Some(frames) => frames.push(bytes)?,
            None => vec![bytes],
        };
        for piece in &content {
            if let Some((digest, _)) = &mut self.md5 {
                digest.update(piece);
            }
            if let Some((digest, _)) = &mut self.crc64 {
                digest.update(piece);
            }
        }
        Ok(content)
    }

    /// Fails unless the body was complete, and matches all its checksums.
    pub(super) fn finish(self) -> Result<(), StorageError> {
        if let Some(frames) = &self.frames {
            frames.finish()?;
        }
        if let Some((digest, expected)) = self.md5 {
            let actual = digest.finalize();
            if expected.iter().any(|expected| expected[..] != actual[..]) {
                return Err(StorageError::bad("Md5Mismatch", "the body doesn't match its MD5 checksum"));
            }
        }
        if self.crc64.is_some_and(|(digest, expected)| digest.finalize().to_le_bytes() != expected) {
            return Err(structured_body::mismatch());
        }
        Ok(())
    }
}

fn decoded<const BYTES: usize>(call: &Call, name: &str) -> Result<Option<[u8; BYTES]>, StorageError> {
    let Some(text) = call.header(name).map(str::trim).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let bytes = BASE64_STANDARD.decode(text).ok().and_then(|bytes| <[u8; BYTES]>::try_from(bytes).ok());
    let invalid =
        || StorageError::bad("InvalidHeaderValue", format!("{name} must be {BYTES} bytes in Base64"));
    bytes.map(Some).ok_or_else(invalid)
}

fn is_structured(call: &Call) -> Result<bool, StorageError> {
    let normalized = |text: &str| text.replace(' ', "").to_ascii_lowercase();
    match call.header(STRUCTURED) {
        None => Ok(false),
        Some(text) if normalized(text) == normalized(FRAMING) => Ok(true),
        Some(_) => Err(StorageError::bad("InvalidHeaderValue", format!("{STRUCTURED} must be {FRAMING}"))),
    }
}

/// Repeats the verified checksums of an upload in its response, where the SDKs compare them.
pub(super) fn confirm(call: &Call, response: &mut Response<Body>) {
    for name in [MD5, CRC64, STRUCTURED] {
        if let Some(value) = call.header(name).filter(|value| !value.is_empty()) {
            reply::put(response, name, value);
        }
    }
}

/// Adds the checksums that a download asks for.
pub(super) async fn protect(
    call: &Call,
    mut response: Response<Body>,
) -> Result<Response<Body>, StorageError> {
    let length = response.headers().get("content-length").and_then(|value| value.to_str().ok());
    let length: u64 = length.and_then(|text| text.parse().ok()).unwrap_or_default();
    let wants = |name: &str| call.header(name).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
    let (wants_md5, wants_crc64) =
        (wants("x-ms-range-get-content-md5"), wants("x-ms-range-get-content-crc64"));
    if wants_md5 || wants_crc64 {
        if response.status() != StatusCode::PARTIAL_CONTENT || length > RANGE_BYTES_MAX {
            let text = "a checksum in a header needs a range of at most 4 MiB";
            return Err(StorageError::bad("OutOfRangeInput", text));
        }
        let content = response.body_mut().collect().await.map_err(StorageError::internal)?.to_bytes();
        if wants_md5 {
            reply::put(&mut response, MD5, &BASE64_STANDARD.encode(Md5::digest(&content)));
        }
        if wants_crc64 {
            let crc = checksum(CrcAlgorithm::Crc64Nvme, &content);
            reply::put(&mut response, CRC64, &BASE64_STANDARD.encode(crc.to_le_bytes()));
        }
        *response.body_mut() = Full::new(content).map_err(|never| match never {}).boxed_unsync();
    }
    if !is_structured(call)? {
        return Ok(response);
    }
    reply::put(&mut response, STRUCTURED, call.header(STRUCTURED).unwrap_or(FRAMING));
    reply::put(&mut response, STRUCTURED_LENGTH, &length.to_string());
    reply::put(&mut response, "content-length", &structured_body::framed_length(length).to_string());
    Ok(response.map(|body| {
        StreamBody::new(structured_body::encode(body.into_data_stream(), length).map_ok(Frame::data))
            .boxed_unsync()
    }))
}
