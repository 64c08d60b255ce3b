//! The real S3 and Azure clients against scripted stores, without sockets and in virtual time.

mod uploads;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_native::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo};
use fleetline_types::{LogId, LogIndex, Term};
use futures::{TryStreamExt, stream};
use http::Method;
use http_body_util::StreamBody;
use hyper::body::Frame;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectMeta, ObjectStoreExt, RetryConfig};
use parking_lot::Mutex;
use reqwest::Url;
use tokio::time::Instant;

use super::cloud::{build_bucket, open_container};
use super::retrying::{RetryLimits, Retrying};
use crate::verify_earlier_pieces::check_group;
use crate::writer::{PART_BYTES_MIN, Writer};
use crate::{
    ArchiveError, Backup, Catalog, Check, Copy, CreateOptions, Nodes, Piece, Pruned, Refusal, Store, create,
    prune, verify,
};

const MODIFIED: &str = "Thu, 01 Jan 1970 00:00:01 GMT";
const PIECE: &str = "groups/1/00000000000001-1.fls";
/// The status by which a script breaks the link instead of answering.
const BROKEN: u16 = 599;

type Script = dyn Fn(&HttpRequest) -> HttpResponse + Send + Sync;

#[derive(Clone)]
struct Scripted(Arc<Script>);

impl fmt::Debug for Scripted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Scripted")
    }
}

impl HttpConnector for Scripted {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Scripted {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = (self.0)(&request);
        if response.status().as_u16() == BROKEN {
            return Err(HttpError::new(HttpErrorKind::Interrupted, std::io::Error::other("reset")));
        }
        Ok(response)
    }
}

/// A bucket without the library's own retries.
fn bucket(
    retry_limits: RetryLimits,
    script: impl Fn(&HttpRequest) -> HttpResponse + Send + Sync + 'static,
) -> Store {
    Arc::new(retrying_bucket(retry_limits, script))
}

fn retrying_bucket(
    retry_limits: RetryLimits,
    script: impl Fn(&HttpRequest) -> HttpResponse + Send + Sync + 'static,
) -> Retrying {
    bucket_at(Scripted(Arc::new(script)), retry_limits)
}

fn bucket_at(connector: impl HttpConnector + Clone, retry_limits: RetryLimits) -> Retrying {
    let builder = AmazonS3Builder::new()
        .with_endpoint("https://store.invalid")
        .with_bucket_name("bucket")
        .with_access_key_id("id")
        .with_secret_access_key("key")
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
    build_bucket(builder, connector, retry_limits).unwrap()
}

fn container(script: impl Fn(&HttpRequest) -> HttpResponse + Send + Sync + 'static) -> Store {
    let login = "AccountName=a;AccountKey=a2V5;BlobEndpoint=https://store.invalid";
    open_container("container", login, Scripted(Arc::new(script))).unwrap()
}

fn parameter(request: &HttpRequest, name: &str) -> Option<String> {
    let url = Url::parse(&request.uri().to_string()).unwrap();
    url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

fn answer(status: u16, body: impl Into<Bytes>) -> HttpResponse {
    let body: Bytes = body.into();
    let head = http::Response::builder().status(status).header("content-length", body.len());
    head.header("etag", "\"e\"").header("last-modified", MODIFIED).body(HttpResponseBody::from(body)).unwrap()
}

fn refusal(status: u16, code: &str) -> HttpResponse {
    answer(status, format!("<Error><Code>{code}</Code></Error>"))
}

/// A page of an S3 listing. A name that ends with a slash is a common prefix.
fn s3_page(names: &[&str], more: &str) -> HttpResponse {
    let row = |name: &&str| {
        if name.ends_with('/') {
            return format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>");
        }
        let fields = "<Size>4</Size><ETag>e</ETag><LastModified>1970-01-01T00:00:01Z</LastModified>";
        format!("<Contents><Key>{name}</Key>{fields}</Contents>")
    };
    let rows: String = names.iter().map(row).collect();
    answer(200, format!("<ListBucketResult>{rows}{more}</ListBucketResult>"))
}

fn azure_page(names: &[&str]) -> HttpResponse {
    let row = |name: &&str| {
        let fields = format!(
            "<Last-Modified>{MODIFIED}</Last-Modified><Content-Length>4</Content-Length><Content-Type>x</Content-Type>"
        );
        format!("<Blob><Name>{name}</Name><Properties>{fields}</Properties></Blob>")
    };
    let rows: String = names.iter().map(row).collect();
    answer(200, format!("<EnumerationResults><Blobs>{rows}</Blobs></EnumerationResults>"))
}

/// Accepts each request of an S3 upload.
fn accept(request: &HttpRequest) -> HttpResponse {
    let body =
        if request.method() == Method::POST { "<R><UploadId>1</UploadId><ETag>e</ETag></R>" } else { "" };
    answer(200, body)
}

fn is_completion(request: &HttpRequest) -> bool {
    request.method() == Method::POST && parameter(request, "uploadId").is_some()
}

async fn write_piece(store: &Store) -> Result<(u64, String), ArchiveError> {
    let mut writer = Writer::begin(store, PIECE, None, 2).await?;
    writer.write(&Bytes::from_static(b"rows")).await?;
    writer.end().await
}

fn backup_with_piece() -> Backup {
    let piece =
        Piece { object: PIECE.to_owned(), first: 1, last: 1, bytes: 4, sha256: String::new(), sealed: false };
    let groups = BTreeMap::from([(1, Copy { term: 1, last: 1, pieces: vec![piece] })]);
    Backup { groups, etags: BTreeMap::from([(PIECE.to_owned(), "e".to_owned())]), ..Backup::new(1) }
}

const TRUNCATED: &str = "<IsTruncated>true</IsTruncated>";

#[tokio::test]
async fn a_listing_without_continuation_tokens_is_read_to_its_end() {
    const NAMES: [&str; 5] = ["a", "b c+d", "e", "f/", "g"];
    for extra in ["", "<NextContinuationToken/>", "<NextMarker>LAST</NextMarker>"] {
        let store = bucket(RetryLimits::DEVICE, move |request| {
            let marker = parameter(request, "marker").unwrap_or_default();
            assert!(marker.is_empty() || parameter(request, "continuation-token").is_none());
            let rest: Vec<&str> = NAMES.into_iter().filter(|name| *name > marker.as_str()).collect();
            if rest.len() <= 2 {
                return s3_page(&rest, "<IsTruncated>false</IsTruncated>");
            }
            s3_page(&rest[..2], &format!("{TRUNCATED}{}", extra.replace("LAST", rest[1])))
        });
        let listed = store.list_with_delimiter(None).await.unwrap();
        let names: Vec<String> = listed.objects.iter().map(|file| file.location.to_string()).collect();
        assert_eq!(names, ["a", "b c+d", "e", "g"], "{extra}");
        assert_eq!(listed.common_prefixes, [Path::from("f")]);
        let streamed: Vec<ObjectMeta> = store.list(None).try_collect().await.unwrap();
        assert_eq!(streamed, listed.objects);
    }
}

#[tokio::test]
async fn prune_deletes_nothing_if_a_listing_cannot_be_continued() {
    let names = ["backups/00000000000001.json", "backups/00000000000002.json"];
    let memory: Store = Arc::new(InMemory::new());
    let mut manifests = BTreeMap::new();
    for (made_ms, name) in (1..).zip(names) {
        Backup::new(made_ms).write(&memory).await.unwrap();
        let bytes = memory.get(&Path::from(name)).await.unwrap().bytes().await.unwrap();
        manifests.insert(format!("/bucket/{name}"), bytes);
    }
    let store = bucket(RetryLimits::BACKUP, move |request| {
        assert_eq!(request.method(), Method::GET);
        match parameter(request, "prefix").as_deref() {
            None => answer(200, manifests[request.uri().path()].clone()),
            Some("backups/") => s3_page(&names, ""),
            Some("groups/") => s3_page(&["groups/1/"], TRUNCATED),
            Some(_) => s3_page(&[], ""),
        }
    });
    let error = prune(&store, 100, 100, crate::Check::default(), drop).await.unwrap_err().to_string();
    assert!(error.contains("truncates its listing"), "{error}");
}

#[tokio::test]
async fn prune_does_not_take_another_document_for_an_empty_listing() {
    for document in
        ["<Error><Code>Busy</Code></Error>", "<html><body>Back soon</body></html>", "<Message>Busy</Message>"]
    {
        let store = bucket(RetryLimits::BACKUP, move |request| {
            assert_eq!(request.method(), Method::GET);
            match parameter(request, "prefix").as_deref() {
                Some("backups/") => answer(200, document),
                Some("groups/") => s3_page(&["groups/1/"], ""),
                Some("groups/1/") => s3_page(&[PIECE], ""),
                _ => s3_page(&[], ""),
            }
        });
        let error = prune(&store, 0, 1 << 40, crate::Check::default(), drop).await.unwrap_err().to_string();
        assert!(error.contains("not a listing"), "{error}");
    }
    let store = bucket(RetryLimits::BACKUP, |_| answer(200, "<?xml version=\"1.0\"?>\n<ListBucketResult/>"));
    assert_eq!(prune(&store, 0, 1 << 40, crate::Check::default(), drop).await.unwrap(), Pruned::default());
}

#[tokio::test]
async fn a_backup_fails_if_the_store_lists_a_new_piece_with_another_size() {
    let store = bucket(RetryLimits::BACKUP, |request| match parameter(request, "prefix").as_deref() {
        Some("groups/1/") => s3_page(&["groups/1/00000000000005-1.fls"], ""),
        Some(_) => s3_page(&[], ""),
        None => accept(request),
    });
    let options = CreateOptions { check: Check::Metadata, ..CreateOptions::default() };
    let error = create(&LargeHub, &store, None, 5, options, drop).await.unwrap_err().to_string();
    assert!(error.contains("was changed or removed"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn only_backups_wait_minutes_for_a_busy_store() {
    let busy = |retry_limits: RetryLimits, status: u16, seconds: u64| {
        let until = Instant::now() + Duration::from_secs(seconds);
        bucket(
            retry_limits,
            move |request| if Instant::now() < until { refusal(status, "No") } else { accept(request) },
        )
    };
    for status in [408, 429, 500, 503] {
        write_piece(&busy(RetryLimits::BACKUP, status, 290)).await.unwrap();
    }
    busy(RetryLimits::BACKUP, 503, 290).delete(&Path::from(PIECE)).await.unwrap();
    write_piece(&busy(RetryLimits::BACKUP, 503, 320)).await.unwrap_err();
    write_piece(&busy(RetryLimits::BACKUP, 403, 1)).await.unwrap_err();
    write_piece(&busy(RetryLimits::DEVICE, 503, 1)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_running_backup_waits_for_the_successor_of_a_revoked_key() {
    for (has_key_files, first_refused, code, succeeds) in [
        (true, 1, "InvalidAccessKeyId", true),
        (true, 3, "ExpiredToken", true),
        (true, 0, "InvalidAccessKeyId", false),
        (true, 1, "AccessDenied", false),
        (false, 1, "InvalidAccessKeyId", false),
    ] {
        let requests = AtomicU32::new(0);
        let store = retrying_bucket(RetryLimits::BACKUP, move |request| {
            let number = requests.fetch_add(1, Ordering::Relaxed);
            if (first_refused..first_refused + 10).contains(&number) {
                refusal(403, code)
            } else {
                accept(request)
            }
        });
        let store: Store = Arc::new(store.with_key_files(has_key_files));
        assert_eq!(write_piece(&store).await.is_ok(), succeeds, "{has_key_files} {first_refused} {code}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_repeats_only_the_request_that_has_failed() {
    let parts = Arc::new(Mutex::new(Vec::new()));
    let seen = parts.clone();
    let requests = AtomicU32::new(0);
    let store = bucket(RetryLimits::BACKUP, move |request| {
        seen.lock().extend(parameter(request, "partNumber"));
        let fails = requests.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
        if fails { refusal(503, "SlowDown") } else { accept(request) }
    });
    write_piece(&store).await.unwrap();
    assert_eq!(*parts.lock(), ["1", "1", "2", "2"]);
}

#[tokio::test]
async fn a_completion_whose_response_was_lost_counts_if_the_piece_is_right() {
    for (stored, is_right) in [("rows", true), ("rats", false)] {
        let store = bucket(RetryLimits::BACKUP, move |request| {
            if is_completion(request) {
                refusal(404, "NoSuchUpload")
            } else if request.method() == Method::GET {
                answer(200, stored)
            } else {
                accept(request)
            }
        });
        assert_eq!(write_piece(&store).await.is_ok(), is_right);
    }
}

/// Each response breaks after one byte, so the download takes twice as long as a request is retried.
#[tokio::test(start_paused = true)]
async fn a_download_resumes_as_long_as_it_makes_progress() {
    let content: Bytes = (0..=250_u8).cycle().take(600).collect();
    for retry_limits in [RetryLimits::BACKUP, RetryLimits::DEVICE] {
        let all = content.clone();
        let store = bucket(retry_limits, move |request| {
            let mut response = answer(200, all.clone());
            let mut first = 0;
            if let Some(range) = request.headers().get("range") {
                assert_eq!(request.headers()["if-match"], "\"e\"");
                let range = range.to_str().unwrap().strip_prefix("bytes=").unwrap();
                first = range.strip_suffix("-599").unwrap().parse::<usize>().unwrap();
                response = answer(206, all.slice(first..));
                response.headers_mut().insert("content-range", format!("bytes {range}/600").parse().unwrap());
            }
            let broken = HttpError::new(HttpErrorKind::Interrupted, std::io::Error::other("reset"));
            let frames = [Ok(Frame::data(all.slice(first..=first))), Err(broken)];
            response.map(|_| HttpResponseBody::new(StreamBody::new(stream::iter(frames))))
        });
        assert_eq!(store.get(&Path::from(PIECE)).await.unwrap().bytes().await.unwrap(), content);
    }
}

#[tokio::test]
async fn checksums_are_sent_only_to_a_store_that_demands_them() {
    for is_locked in [true, false] {
        let store = bucket(RetryLimits::DEVICE, move |request| {
            let has_checksum =
                request.headers().keys().any(|name| name.as_str().starts_with("x-amz-checksum-"));
            if is_completion(request) || has_checksum == is_locked {
                return accept(request);
            }
            assert!(is_locked);
            answer(400, "Content-MD5 OR x-amz-checksum- HTTP header is required")
        });
        store.put(&Path::from("announcement"), "text".into()).await.unwrap();
        write_piece(&store).await.unwrap();
    }
}

/// As in S3, the creation of an upload needs no checksum, but decides whether its parts may have one.
#[tokio::test]
async fn the_first_request_to_a_locked_bucket_can_begin_an_upload_in_parts() {
    let aborted = Arc::new(Mutex::new(Vec::new()));
    let seen = aborted.clone();
    let store = bucket(RetryLimits::DEVICE, move |request| {
        let has = |name: &str| request.headers().contains_key(name);
        let Some(id) = parameter(request, "uploadId") else {
            let id = if has("x-amz-checksum-algorithm") { "checked" } else { "plain" };
            return answer(200, format!("<R><UploadId>{id}</UploadId></R>"));
        };
        if request.method() == Method::DELETE {
            seen.lock().push(id);
            answer(204, "")
        } else if request.method() == Method::PUT && !has("x-amz-checksum-sha256") {
            answer(400, "Content-MD5 OR x-amz-checksum- HTTP header is required")
        } else if id == "plain" {
            answer(400, "Checksum Type mismatch occurred")
        } else {
            accept(request)
        }
    });
    write_piece(&store).await.unwrap();
    assert_eq!(*aborted.lock(), ["plain"]);
}

/// A hub that retains a terabyte. Each of its groups is a little larger than the smallest part.
struct LargeHub;

impl Nodes for LargeHub {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        let retention = Some((0, 1 << 40));
        Ok(Metadata { retention, ..crate::model_tests::metadata("c", 1, 0) })
    }

    async fn part(&self, _: &NodeInfo, _: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        Ok(ArchivePiece {
            id: "x".to_owned(),
            last: LogId { term: Term(1), index: LogIndex(5) },
            first: LogIndex(1),
            kept_from: LogIndex(1),
            bytes: vec![0_u8; PART_BYTES_MIN + 1].into(),
            is_last: true,
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_breaks_during_each_large_part_gets_small_parts() {
    let store = bucket(RetryLimits::ROUTE, |request| {
        if parameter(request, "prefix").is_some() {
            s3_page(&[], "")
        } else if request.body().content_length() > PART_BYTES_MIN {
            answer(BROKEN, "")
        } else {
            accept(request)
        }
    });
    let options = CreateOptions { check: Check::Metadata, ..CreateOptions::default() };
    let lines = Mutex::new(Vec::<String>::new());
    create(&LargeHub, &store, None, 5, options, |line| lines.lock().push(line)).await.unwrap();
    assert_eq!(lines.lock().iter().filter(|line| line.contains("starts over")).count(), 2);
}

#[tokio::test]
async fn an_archived_manifest_affects_only_its_backup() {
    let store = container(|request| match parameter(request, "prefix") {
        Some(_) => azure_page(&["backups/00000000000001.json"]),
        None => refusal(409, "BlobArchived"),
    });
    let catalog = Catalog::read(&store).await.unwrap();
    assert!(catalog.unreadable[0].reason.contains("archive tier"));
}

#[tokio::test]
async fn an_archived_piece_is_not_reused() {
    let store = bucket(RetryLimits::BACKUP, |request| match parameter(request, "prefix") {
        Some(_) => s3_page(&[PIECE], ""),
        None => refusal(403, "InvalidObjectState"),
    });
    let checked = check_group(&store, &backup_with_piece(), 1, Check::Metadata).await;
    assert!(matches!(checked, Err(ArchiveError::Unusable(reason)) if reason.contains("archive tier")));
}

#[tokio::test]
async fn expired_credentials_say_nothing_about_a_backup() {
    let store = container(|_| refusal(403, "AuthenticationFailed"));
    assert!(matches!(verify(&store, &backup_with_piece()).await, Err(ArchiveError::Store(_))));
}

#[tokio::test]
async fn prune_continues_after_a_locked_file() {
    let deletions = Arc::new(AtomicU32::new(0));
    let counter = deletions.clone();
    let store = container(move |request| match parameter(request, "prefix").as_deref() {
        Some("running/") => azure_page(&["running/00000000000001.json", "running/00000000000002.json"]),
        Some(_) => azure_page(&[]),
        None => {
            let status = if counter.fetch_add(1, Ordering::Relaxed) == 0 { 409 } else { 202 };
            let part = format!("--b\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} Reason\r\n\r\n--b--\r\n");
            let mut response = answer(202, part);
            response.headers_mut().insert("content-type", "multipart/mixed; boundary=b".parse().unwrap());
            response
        }
    });
    let warnings = Mutex::new(Vec::new());
    let warn = |warning: String| warnings.lock().push(warning);
    assert_eq!(prune(&store, 0, 1 << 40, Check::Metadata, warn).await.unwrap(), Pruned::default());
    assert_eq!(deletions.load(Ordering::Relaxed), 2);
    assert!(warnings.lock()[0].contains("running/00000000000001.json"));
}
