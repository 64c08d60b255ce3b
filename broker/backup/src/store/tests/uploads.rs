//! The store of uploaded files: its retries, abandoned uploads, health, long names, and the trial of its permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_config::ObjectPlace;
use futures::TryStreamExt;
use http::Method;
use object_store::client::{HttpRequest, HttpResponse};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{accept, answer, bucket, parameter, refusal, retrying_bucket, s3_page};
use crate::Store;
use crate::store::MonitoredStore;
use crate::store::retrying::RetryLimits;
use crate::store::store_check::{try_operations, try_store};

fn place() -> ObjectPlace {
    "s3://bucket".parse().unwrap()
}

/// A bucket without objects that accepts all writes.
fn empty(request: &HttpRequest) -> HttpResponse {
    match *request.method() {
        Method::GET if parameter(request, "list-type").is_some() => s3_page(&[], ""),
        Method::GET | Method::HEAD => refusal(404, "NoSuchKey"),
        _ => accept(request),
    }
}

/// A bucket that keeps records, and the requests that it gets. All records have the content of upload 1 of `file`.
fn with_records() -> (Store, Arc<Mutex<Vec<String>>>) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = requests.clone();
    let store = retrying_bucket(RetryLimits::DEVICE, move |request| {
        let is_record = request.uri().path().starts_with("/bucket/pending/");
        let upload = parameter(request, "uploadId").map(|id| format!(" {id}")).unwrap_or_default();
        seen.lock().push(format!(
            "{} {}{upload}",
            request.method(),
            if is_record { "record" } else { "file" }
        ));
        if is_record && request.method() == Method::PUT {
            assert_eq!(request.body().content_length(), "1\nfile\n1".len());
        }
        if request.method() == Method::GET { answer(200, "1\nfile\n1") } else { accept(request) }
    });
    (Arc::new(store.with_records(Some(Path::from("pending")))), requests)
}

#[tokio::test(start_paused = true)]
async fn a_dropped_upload_is_aborted_and_a_completed_upload_is_not() {
    for (is_completed, end) in [(false, "DELETE file 1"), (true, "POST file 1")] {
        let (store, requests) = with_records();
        let mut upload = store.put_multipart(&Path::from("file")).await.unwrap();
        for _ in 0..2 {
            upload.put_part("part".into()).await.unwrap();
        }
        if is_completed {
            upload.complete().await.unwrap();
        }
        drop(upload);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(
            *requests.lock(),
            ["POST file", "PUT record", "PUT file 1", "PUT file 1", end, "DELETE record"]
        );
    }
}

#[tokio::test]
async fn deleting_the_record_of_a_killed_node_aborts_its_upload() {
    let (store, requests) = with_records();
    store.delete(&Path::parse("pending/upload.0~transfer").unwrap()).await.unwrap();
    assert_eq!(*requests.lock(), ["GET record", "DELETE file 1", "DELETE record"]);
}

/// Sends one request of each kind that an upload needs.
async fn use_store(store: &MonitoredStore) {
    let (file, block) = (Path::from("uploads/d/f"), Path::from("blocks/d/f/01"));
    drop(store.head(&file).await);
    drop(store.put(&block, "block".into()).await);
    drop(store.list(block.parent().as_ref()).try_collect::<Vec<ObjectMeta>>().await);
    drop(store.put(&file, "file".into()).await);
    if let Ok(mut upload) = store.put_multipart(&file).await
        && upload.put_part("part".into()).await.is_ok()
    {
        drop(upload.complete().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_denies_one_kind_of_request_is_reported() {
    type Denies = fn(&HttpRequest) -> bool;
    let rows: [(Denies, &str); 5] = [
        (|request| request.uri().path().ends_with("/01"), "writes below blocks/"),
        (|request| parameter(request, "partNumber").is_some(), "multipart uploads below uploads/"),
        (super::is_completion, "multipart uploads below uploads/"),
        (|request| parameter(request, "list-type").is_some(), "listings below blocks/"),
        (|request| request.method() == Method::HEAD, "reads below uploads/"),
    ];
    for (denies, text) in rows {
        let is_repaired = Arc::new(AtomicBool::new(false));
        let repaired = is_repaired.clone();
        let inner = bucket(RetryLimits::DEVICE, move |request| {
            let is_denied = denies(request) && !repaired.load(Ordering::Relaxed);
            if is_denied { refusal(403, "AccessDenied") } else { empty(request) }
        });
        let store = MonitoredStore::new(place(), 0, Some(inner));
        use_store(&store).await;
        store.check().await.expect("one failure is no outage");
        use_store(&store).await;
        for _ in 0..2 {
            let failure = store.check().await.unwrap_err().to_string();
            assert!(failure.contains(text) && failure.contains("403"), "{failure}");
        }
        sleep(Duration::from_secs(400)).await;
        store.check().await.expect("no upload has failed lately");
        use_store(&store).await;
        store.check().await.unwrap_err();
        is_repaired.store(true, Ordering::Relaxed);
        use_store(&store).await;
        store.check().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_refused_all_writes_heals_without_an_upload() {
    let is_repaired = Arc::new(AtomicBool::new(false));
    let repaired = is_repaired.clone();
    let inner = bucket(RetryLimits::DEVICE, move |request| {
        let is_denied = request.method() != Method::GET && !repaired.load(Ordering::Relaxed);
        if is_denied { refusal(403, "AccessDenied") } else { empty(request) }
    });
    let store = MonitoredStore::new(place(), 0, Some(inner));
    use_store(&store).await;
    use_store(&store).await;
    for _ in 0..2 {
        store.check().await.unwrap_err();
    }
    is_repaired.store(true, Ordering::Relaxed);
    store.check().await.unwrap();
}

#[tokio::test]
async fn long_names_are_split_only_in_a_bucket_that_refuses_them() {
    for refuses in [true, false] {
        let written = Arc::new(Mutex::new(String::new()));
        let key = written.clone();
        let inner = bucket(RetryLimits::DEVICE, move |request| {
            let path = request.uri().path().trim_start_matches("/bucket/").replace("%7E", "~");
            if refuses && path.split('/').any(|segment| segment.len() > 255) {
                return refusal(400, "XMinioInvalidObjectName");
            }
            if request.method() == Method::PUT {
                *key.lock() = path;
            } else if parameter(request, "list-type").is_some() {
                return s3_page(&[key.lock().as_str()], "");
            }
            empty(request)
        });
        let store = MonitoredStore::new(place(), 0, Some(inner));
        store.check().await.unwrap();
        let file = Path::from(format!("uploads/d/{}", "x".repeat(300)));
        store.put(&file, "file".into()).await.unwrap();
        assert_eq!(written.lock().contains("~/~"), refuses);
        let listed: Vec<ObjectMeta> = store.list(None).try_collect().await.unwrap();
        assert_eq!(listed[0].location, file);
        store.delete(&file).await.unwrap();
    }
}

/// A bucket that behaves as the trial expects.
fn for_trial(request: &HttpRequest) -> HttpResponse {
    if parameter(request, "list-type").is_some() {
        return s3_page(&["t/small"], "");
    }
    if !request.uri().path().ends_with("/small") || !matches!(*request.method(), Method::GET | Method::HEAD) {
        return empty(request);
    }
    if !request.headers().contains_key("range") {
        return answer(200, "first");
    }
    let mut response = answer(206, "ir");
    response.headers_mut().insert("content-range", "bytes 1-2/5".parse().unwrap());
    response
}

#[tokio::test(start_paused = true)]
async fn the_trial_names_the_missing_permission() {
    type Denies = fn(&HttpRequest) -> bool;
    fn is_of_parts(request: &HttpRequest) -> bool {
        parameter(request, "uploadId").is_some()
    }
    let rows: [(Denies, &[&str]); 7] = [
        (|_| false, &[]),
        (|request| request.method() == Method::PUT, &["s3:PutObject"]),
        (
            |request| request.method() == Method::GET && request.uri().path().ends_with("small"),
            &["s3:GetObject"],
        ),
        (|request| parameter(request, "list-type").is_some(), &["s3:ListBucket"]),
        (|request| request.method() == Method::DELETE && !is_of_parts(request), &["s3:DeleteObject"]),
        (|request| request.method() == Method::DELETE && is_of_parts(request), &["s3:AbortMultipartUpload"]),
        (super::is_completion, &["s3:PutObject, and kms:Decrypt with SSE-KMS"]),
    ];
    for (denies, missing) in rows {
        let store = bucket(RetryLimits::TRIAL, move |request| {
            if denies(request) { refusal(403, "AccessDenied") } else { for_trial(request) }
        });
        let steps = try_operations(&*store, &place(), &Path::from("t")).await;
        let failed = steps.iter().filter(|step| step.error.is_some());
        assert_eq!(failed.map(|step| step.missing_permission.unwrap()).collect::<Vec<_>>(), missing);
    }
    let store = bucket(RetryLimits::TRIAL, |_| refusal(403, "InvalidAccessKeyId"));
    for step in try_operations(&*store, &place(), &Path::from("t")).await {
        assert!(step.error.unwrap().contains("InvalidAccessKeyId"));
        assert_eq!(step.missing_permission, None, "a wrong key lacks no permission");
    }
}

#[tokio::test]
async fn the_trial_leaves_nothing_in_a_directory() {
    let folder = tempfile::tempdir().unwrap();
    let steps = try_store(&ObjectPlace::Folder(folder.path().to_owned())).await.unwrap();
    assert!(steps.len() == 8 && steps.iter().all(|step| step.error.is_none()), "{steps:?}");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);

    let file = folder.path().join("file");
    std::fs::write(&file, "in the way").unwrap();
    let steps = try_store(&ObjectPlace::Folder(file)).await.unwrap();
    assert!(steps.len() == 1 && steps[0].error.is_some(), "{steps:?}");
}
