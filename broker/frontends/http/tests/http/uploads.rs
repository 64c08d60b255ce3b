//! File uploads: the device's requests, and the storage endpoint.

use std::sync::Arc;

use fleetline_devices::{BeginUpload, DeviceKey, Op, UploadRow};
use fleetline_http_front::{HttpLimits, ObjectLimits};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::world::World;

const FILES: &str = "/devices/d/files";

pub async fn begin(world: &World, name: &str) -> Value {
    let body = json!({ "blobName": name }).to_string();
    let begun = world.device("d", "POST", FILES, &[], body.as_bytes()).await;
    assert_eq!(begun.status, 200, "{begun:?}");
    begun.json()
}

/// The address that SDKs make of the reply, without the host.
pub fn address(begun: &Value, more: &str) -> String {
    let text = |name: &str| begun[name].as_str().unwrap();
    format!("/{}/{}{}{more}", text("containerName"), text("blobName").replace(' ', "%20"), text("sasToken"))
}

pub async fn storage(world: &World, method: &str, target: &str, headers: &[&str], body: &[u8]) -> Reply {
    world.connect().call(method, target, headers, body).await
}

/// Reports that an upload has succeeded.
async fn finish(world: &World, begun: &Value) {
    let body = json!({"correlationId": begun["correlationId"], "isSuccess": true}).to_string();
    let done = world.device("d", "POST", &format!("{FILES}/notifications"), &[], body.as_bytes()).await;
    assert_eq!(done.status, 204, "{done:?}");
}

pub const BLOCK_BLOB: &str = "x-ms-blob-type: BlockBlob";

/// A signed URL stops working when its device is disabled or deleted. It also doesn't work for a new
/// device with the same ID.
#[tokio::test]
async fn a_revoked_device_uploads_nothing() {
    let world = World::new();
    let put = async |target: &str| storage(&world, "PUT", target, &[BLOCK_BLOB], b"x").await.status;
    world.add_device("d").await;
    let target = address(&begin(&world, "f").await, "");
    assert_eq!(put(&target).await, 201);
    world.disable("d").await;
    assert_eq!(put(&target).await, 403);
    assert_eq!(storage(&world, "GET", &target, &[], b"").await.status, 403);
    assert_eq!(world.owner("DELETE", "/devices/d", &["If-Match: *"], "").await.status, 204);
    assert_eq!(put(&target).await, 403);
    world.add_device("d").await;
    let begun = begin(&world, "f").await;
    let target = address(&begun, "");
    world.owner("DELETE", "/devices/d", &["If-Match: *"], "").await;
    world.add_device("d").await;
    assert_eq!(put(&target).await, 403);
    let body = json!({"correlationId": begun["correlationId"], "isSuccess": true}).to_string();
    let done = world.device("d", "POST", &format!("{FILES}/notifications"), &[], body.as_bytes()).await;
    assert_eq!(done.status, 400, "{done:?}");
    assert_eq!(put(&address(&begin(&world, "f").await, "")).await, 201);
}

/// A device may have started this upload before its hub was upgraded from release 0.3.0.
#[tokio::test]
async fn an_upload_without_an_id_can_be_finished() {
    let world = World::new();
    world.add_device("d").await;
    let target = address(&begin(&world, "f").await, "");
    assert_eq!(storage(&world, "PUT", &target, &[BLOCK_BLOB], b"x").await.status, 201);
    let key = DeviceKey::device("d");
    // The name `d/f` in Base64 follows the dot.
    let id = "0123.ZC9m";
    let upload = UploadRow {
        correlation_id: id.to_owned(),
        blob: "d/f".to_owned(),
        started_ms: 0,
        expires_ms: world.hub.now_ms() + 1000,
    };
    let auth_version = world.hub.view(&key).device.auth_version;
    world.hub.apply_to(&key, Op::BeginUpload(BeginUpload { key: key.clone(), auth_version, upload }));
    let body = json!({"correlationId": id, "isSuccess": true}).to_string();
    let done = world.device("d", "POST", &format!("{FILES}/notifications"), &[], body.as_bytes()).await;
    assert_eq!(done.status, 204, "{done:?}");
}

/// The whole way, on a real folder: begin, put, read, say so, hear of it.
#[tokio::test]
async fn a_file_arrives() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(LocalFileSystem::new_with_prefix(folder.path()).unwrap());
    let limits = HttpLimits { strict_transport: true, ..HttpLimits::default() };
    let world = World::with(store, ObjectLimits::default(), limits);
    world.add_device("d").await;
    let begun = begin(&world, "logs/a b.txt").await;
    assert_eq!(
        (&begun["hostName"], &begun["blobName"]),
        (&json!("hub.example:8443"), &json!("d/logs/a b.txt"))
    );
    assert!(begun["sasToken"].as_str().unwrap().starts_with('?'));
    let target = address(&begun, "");
    let put = storage(&world, "PUT", &target, &[BLOCK_BLOB, "x-ms-version: 2020-10-02"], b"0123456789").await;
    assert_eq!((put.status, put.header("x-ms-version")), (201, Some("2020-10-02")), "{put:?}");
    for name in ["etag", "last-modified", "x-ms-request-id", "date"] {
        assert!(put.header(name).is_some(), "{name}");
    }
    assert!(put.header("last-modified").unwrap().ends_with(" GMT"));
    let got = storage(&world, "GET", &target, &[], b"").await;
    assert_eq!(
        (got.status, got.body.as_slice(), got.header("etag")),
        (200, &b"0123456789"[..], put.header("etag"))
    );
    // It is no page of the hub, whatever the device says that it is.
    for (name, value) in [
        ("content-disposition", "attachment"),
        ("x-content-type-options", "nosniff"),
        ("strict-transport-security", "max-age=2592000"),
    ] {
        assert_eq!(got.header(name), Some(value));
    }
    let part = storage(&world, "GET", &target, &["x-ms-range: bytes=2-4"], b"").await;
    assert_eq!(
        (part.status, part.body.as_slice(), part.header("content-range")),
        (206, &b"234"[..], Some("bytes 2-4/10"))
    );
    let head = storage(&world, "HEAD", &target, &[], b"").await;
    assert_eq!(
        (head.status, head.header("content-length"), head.header("x-ms-blob-type")),
        (200, Some("10"), Some("BlockBlob"))
    );
    // A service reads it by its own right.
    let service = storage(&world, "GET", "/uploads/d/logs/a%20b.txt", &[&world.policy("service")], b"").await;
    assert_eq!(service.body, b"0123456789");

    let before = world.hub.events().len();
    let notify = json!({"correlationId": begun["correlationId"], "isSuccess": true, "statusCode": 200, "statusDescription": null});
    let done = world
        .device("d", "POST", &format!("{FILES}/notifications/"), &[], notify.to_string().as_bytes())
        .await;
    assert_eq!(done.status, 204, "{done:?}");
    let event = world.hub.events().pop().unwrap();
    assert_eq!(
        (world.hub.events().len(), event.endpoints),
        (before + 1, fleetline_devices::endpoints::EVENTS)
    );
    let body: Value = serde_json::from_slice(&event.body).unwrap();
    assert_eq!(body["blobUri"], json!("https://hub.example:8443/uploads/d/logs/a%20b.txt"));
    assert_eq!(
        (&body["deviceId"], &body["blobName"], &body["blobSizeInBytes"]),
        (&json!("d"), &json!("d/logs/a b.txt"), &json!(10))
    );
    // It is over.
    let twice = world
        .device("d", "POST", &format!("{FILES}/notifications"), &[], notify.to_string().as_bytes())
        .await;
    assert_eq!((twice.status, twice.error().as_str()), (400, "InvalidFileUploadCorrelationId"));
}

/// Blocks are put together in the order of the list; nothing is visible before, and no block is left after the upload.
#[tokio::test]
async fn blocks() {
    let store = Arc::new(InMemory::new());
    // Small parts, so that several are written.
    let limits = ObjectLimits { part_bytes: 1000, ..ObjectLimits::default() };
    let world = World::with(store.clone(), limits, HttpLimits::default());
    world.add_device("d").await;
    let begun = begin(&world, "big").await;
    let first = vec![b'1'; 2500];
    let second = vec![b'2'; 700];
    for (id, block) in [("YjI%3D", &second), ("YjE%3D", &first), ("dW51c2Vk", &first)] {
        let put =
            storage(&world, "PUT", &address(&begun, &format!("&comp=block&blockid={id}")), &[], block).await;
        assert_eq!(put.status, 201, "{put:?}");
    }
    assert_eq!(storage(&world, "GET", &address(&begun, ""), &[], b"").await.status, 404);
    let list = address(&begun, "&comp=blocklist");
    let missing = b"<BlockList><Latest>YjE=</Latest><Latest>bm9uZQ==</Latest></BlockList>";
    let refused = storage(&world, "PUT", &list, &[], missing).await;
    assert_eq!((refused.status, refused.header("x-ms-error-code")), (400, Some("InvalidBlockList")));
    assert_eq!(storage(&world, "GET", &address(&begun, ""), &[], b"").await.status, 404);
    let xml =
        b"<?xml version='1.0'?><BlockList><Latest>YjE=</Latest><Uncommitted>YjI=</Uncommitted></BlockList>";
    let done = storage(&world, "PUT", &list, &[], xml).await;
    assert_eq!(done.status, 201, "{done:?}");
    let got = storage(&world, "GET", &address(&begun, ""), &[], b"").await;
    assert_eq!(got.body, [first, second].concat());
    finish(&world, &begun).await;
    let left: Vec<_> =
        futures::StreamExt::collect(object_store::ObjectStore::list(store.as_ref(), None)).await;
    let left: Vec<String> = left
        .into_iter()
        .map(|meta: object_store::Result<object_store::ObjectMeta>| meta.unwrap().location.to_string())
        .collect();
    assert_eq!(left[1..], ["uploads/d/big"]);
    assert!(left[0].starts_with("properties/"), "the file's block list stays: {left:?}");
}

/// A client repeats its list if the response is lost. It may also replace, add or omit blocks.
#[tokio::test]
async fn a_block_list_can_name_the_blocks_of_the_previous_list() {
    let world = World::new();
    world.add_device("d").await;
    let begun = begin(&world, "f").await;
    let send = async |id: &str, content: &str| {
        let target = address(&begun, &format!("&comp=block&blockid={id}"));
        assert_eq!(storage(&world, "PUT", &target, &[], content.as_bytes()).await.status, 201);
    };
    let join = async |ids: &[&str], status: u16, content: &str| {
        let list = format!("<BlockList><Latest>{}</Latest></BlockList>", ids.join("</Latest><Latest>"));
        let joined = storage(&world, "PUT", &address(&begun, "&comp=blocklist"), &[], list.as_bytes()).await;
        let file = storage(&world, "GET", &address(&begun, ""), &[], b"").await;
        assert_eq!((joined.status, file.body.as_slice()), (status, content.as_bytes()), "{ids:?}");
    };
    send("AAAA", "a").await;
    send("BBBB", "b").await;
    join(&["AAAA", "BBBB"], 201, "ab").await;
    join(&["AAAA", "BBBB"], 201, "ab").await;
    send("AAAA", "A").await;
    join(&["AAAA", "BBBB"], 201, "Ab").await;
    send("CCCC", "c").await;
    join(&["BBBB", "CCCC"], 201, "bc").await;
    join(&["AAAA", "BBBB"], 400, "bc").await;
}

#[tokio::test]
async fn a_finished_file_keeps_the_blocks_of_a_file_below_its_name() {
    let world = World::with(Arc::new(InMemory::new()), ObjectLimits::default(), HttpLimits::default());
    world.add_device("d").await;
    let uploads = [begin(&world, "logs").await, begin(&world, "logs/today").await];
    for begun in &uploads {
        let put = storage(&world, "PUT", &address(begun, "&comp=block&blockid=YjE%3D"), &[], b"x").await;
        assert_eq!(put.status, 201, "{put:?}");
    }
    for begun in &uploads {
        let xml = b"<BlockList><Latest>YjE=</Latest></BlockList>";
        let joined = storage(&world, "PUT", &address(begun, "&comp=blocklist"), &[], xml).await;
        assert_eq!(joined.status, 201, "{joined:?}");
    }
}

/// `world` replaces a file, and `other` gets the requests that name the old or the new ETag.
pub async fn assert_if_match_is_honored(world: &World, other: &World) {
    let target = address(&begin(world, "f").await, "");
    let mut conditions = Vec::new();
    for content in ["old", "newer"] {
        let put = storage(world, "PUT", &target, &[BLOCK_BLOB], content.as_bytes()).await;
        conditions.push(format!("If-Match: {}", put.header("etag").unwrap()));
    }
    let (old, new) = (conditions[0].as_str(), conditions[1].as_str());
    let service = other.policy("service");
    let ask = async |method: &str, condition: &str| {
        storage(other, method, "/uploads/d/f", &[service.as_str(), condition], b"").await
    };
    for method in ["GET", "HEAD", "DELETE"] {
        let refused = ask(method, old).await;
        assert_eq!((refused.status, refused.header("x-ms-error-code")), (412, Some("ConditionNotMet")));
    }
    assert_eq!(storage(other, "PUT", &target, &[BLOCK_BLOB, old], b"x").await.status, 412);
    for condition in [new, "If-Match: *"] {
        assert_eq!(ask("GET", condition).await.body, b"newer");
    }
    let put = storage(world, "PUT", &target, &[BLOCK_BLOB, new], b"last").await;
    let last = format!("If-Match: {}", put.header("etag").unwrap());
    assert_eq!(ask("DELETE", &last).await.status, 202);
}

#[tokio::test]
async fn a_request_for_a_replaced_version_is_refused() {
    let world = World::new();
    world.add_device("d").await;
    assert_if_match_is_honored(&world, &world).await;
}

/// The SDKs begin a download with a range, and take status 416 for an empty file.
#[tokio::test]
async fn an_unreadable_file_does_not_look_empty() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(LocalFileSystem::new_with_prefix(folder.path()).unwrap());
    let world = World::with(store, ObjectLimits::default(), HttpLimits::default());
    world.add_device("d").await;
    let target = address(&begin(&world, "f").await, "");
    assert_eq!(storage(&world, "PUT", &target, &[BLOCK_BLOB], b"").await.status, 201);
    let range = ["x-ms-range: bytes=0-99"];
    assert_eq!(storage(&world, "GET", &target, &range, b"").await.status, 416);
    // Not even root can open a link to itself.
    let path = folder.path().join("uploads/d/f");
    std::fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(&path, &path).unwrap();
    assert_eq!(storage(&world, "GET", &target, &range, b"").await.status, 500);
}

/// Bounds hold for blobs, blocks together, and what a list makes of them.
#[tokio::test]
async fn files_are_bounded() {
    let limits =
        ObjectLimits { part_bytes: 100, blob_bytes_max: 1000, blocks_max: 3, ..ObjectLimits::default() };
    let world = World::with(Arc::new(InMemory::new()), limits, HttpLimits::default());
    world.add_device("d").await;
    let begun = begin(&world, "f").await;
    let large = storage(&world, "PUT", &address(&begun, ""), &[BLOCK_BLOB], &[b'x'; 1001]).await;
    assert_eq!((large.status, large.header("x-ms-error-code")), (413, Some("RequestBodyTooLarge")));
    // One that doesn't say how long it is.
    let chunked = format!(
        "PUT {} HTTP/1.1\r\nhost: h\r\n{BLOCK_BLOB}\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n",
        address(&begun, "")
    );
    let chunks = "64\r\n".to_owned() + &"x".repeat(100) + "\r\n";
    let reply = world.connect().raw((chunked + &chunks.repeat(11) + "0\r\n\r\n").as_bytes()).await;
    assert!(reply.starts_with("HTTP/1.1 413 "), "{reply}");
    assert_eq!(storage(&world, "GET", &address(&begun, ""), &[], b"").await.status, 404);
    for (id, bytes, status) in [
        ("MQ%3D%3D", 600, 201),
        ("Mg%3D%3D", 500, 413),
        ("Mw%3D%3D", 400, 201),
        ("NA%3D%3D", 0, 201),
        ("NQ%3D%3D", 0, 400),
    ] {
        let put = storage(
            &world,
            "PUT",
            &address(&begun, &format!("&comp=block&blockid={id}")),
            &[],
            &vec![b'x'; bytes],
        )
        .await;
        assert_eq!(put.status, status, "{id}");
    }
    let twice = b"<BlockList><Latest>MQ==</Latest><Latest>MQ==</Latest></BlockList>";
    assert_eq!(storage(&world, "PUT", &address(&begun, "&comp=blocklist"), &[], twice).await.status, 413);
}

#[tokio::test]
async fn storage_refusals() {
    let world = World::new();
    world.add_device("d").await;
    let begun = begin(&world, "f").await;
    let good = address(&begun, "");
    let rows = [
        ("PUT", good.replace("/f?", "/g?"), BLOCK_BLOB, 403, "AuthenticationFailed"),
        ("PUT", good.replace("se=2026", "se=2027"), BLOCK_BLOB, 403, "AuthenticationFailed"),
        ("PUT", "/uploads/d/f".to_owned(), BLOCK_BLOB, 403, "AuthenticationFailed"),
        ("GET", "/uploads/d/f".to_owned(), "x: y", 403, "AuthenticationFailed"),
        ("PUT", "/uploads/d/../e/f".to_owned(), BLOCK_BLOB, 400, "InvalidUri"),
        ("PUT", "/uploads/d/%2e%2e/f".to_owned(), BLOCK_BLOB, 400, "InvalidUri"),
        ("PUT", good.clone(), "x-ms-blob-type: PageBlob", 400, "InvalidHeaderValue"),
        ("PUT", format!("{good}&comp=appendblock"), BLOCK_BLOB, 400, "InvalidQueryParameterValue"),
        ("PUT", format!("{good}&comp=block"), BLOCK_BLOB, 400, "InvalidBlockId"),
        ("PUT", format!("{good}&comp=blocklist"), "x: y", 400, "InvalidXmlDocument"),
        ("GET", good.clone(), "x: y", 404, "BlobNotFound"),
        ("DELETE", good.clone(), "x: y", 405, "UnsupportedHttpVerb"),
    ];
    for (method, target, header, status, code) in rows {
        let reply = storage(&world, method, &target, &[header], b"").await;
        assert_eq!(
            (reply.status, reply.header("x-ms-error-code")),
            (status, Some(code)),
            "{method} {target}"
        );
        let body = String::from_utf8(reply.body).unwrap();
        assert!(body.starts_with("<?xml") && body.contains(&format!("<Code>{code}</Code>")), "{body}");
    }
    assert_eq!(storage(&world, "PUT", &good, &[BLOCK_BLOB], b"1").await.status, 201);
    let again = storage(&world, "PUT", &good, &[BLOCK_BLOB, "If-None-Match: *"], b"2").await;
    assert_eq!((again.status, again.header("x-ms-error-code")), (409, Some("BlobAlreadyExists")));
    assert_eq!(storage(&world, "GET", &good, &["range: bytes=5-9"], b"").await.status, 416);
    world.hub.advance(60 * 60 * 1000);
    assert_eq!(storage(&world, "GET", &good, &[], b"").await.status, 403);
}

/// Ten at a time; the id may be in the path; a failure tells nobody and frees a place.
#[tokio::test]
async fn uploads_end() {
    let world = World::new();
    world.add_device("d").await;
    let mut begun = Vec::new();
    for number in 0..10 {
        begun.push(begin(&world, &format!("f{number}")).await);
    }
    let full = world.device("d", "POST", FILES, &[], b"{\"blobName\":\"more\"}").await;
    assert_eq!((full.status, full.error().as_str()), (403, "DeviceMaximumActiveFileUploadLimitExceeded"));
    let events = world.hub.events().len();
    let id = begun[0]["correlationId"].as_str().unwrap();
    let failed = b"{\"isSuccess\":false,\"statusCode\":500,\"statusDescription\":\"x\"}";
    let path = format!("{FILES}/notifications/{id}");
    assert_eq!(world.device("d", "POST", &path, &[], failed).await.status, 204);
    assert_eq!(world.hub.events().len(), events);
    begin(&world, "more").await;
    // It never came.
    let claimed = json!({"correlationId": begun[1]["correlationId"], "isSuccess": true, "statusCode": 200});
    let refused = world
        .device("d", "POST", &format!("{FILES}/notifications"), &[], claimed.to_string().as_bytes())
        .await;
    assert_eq!((refused.status, refused.error().as_str()), (400, "InvalidFileUploadCompletionStatus"));
    // Another device's upload.
    world.add_device("e").await;
    let path = format!("/devices/e/files/notifications/{}", begun[2]["correlationId"].as_str().unwrap());
    assert_eq!(world.device("e", "POST", &path, &[], failed).await.error(), "InvalidFileUploadCorrelationId");
    for body in ["", "{}", "{\"blobName\":\"\"}", "{\"blobName\":\"../e/f\"}", "{\"blobName\":7}"] {
        assert_eq!(world.device("d", "POST", FILES, &[], body.as_bytes()).await.status, 400, "{body}");
    }
}

/// A file keeps its content type and metadata until it is replaced, whether it is sent whole or in blocks.
#[tokio::test]
async fn files_keep_their_type_and_metadata() {
    let world = World::new();
    world.add_device("d").await;
    let begun = begin(&world, "/tmp/page.html").await;
    let target = address(&begun, "");
    let described = async |method| {
        let got = storage(&world, method, &target, &[], b"").await;
        assert_eq!(got.header("content-security-policy"), Some("sandbox; default-src 'none'"));
        (got.header("content-type").unwrap().to_owned(), got.head.contains("\r\nx-ms-meta-Camera: north\r\n"))
    };
    let headers = [BLOCK_BLOB, "content-type: text/html", "x-ms-meta-Camera: north"];
    assert_eq!(storage(&world, "PUT", &target, &headers, b"x").await.status, 201);
    for method in ["GET", "HEAD"] {
        assert_eq!(described(method).await, ("text/html".to_owned(), true));
    }
    let large = format!("x-ms-meta-a: {}", "x".repeat(8 << 10));
    assert_eq!(storage(&world, "PUT", &target, &[BLOCK_BLOB, &large], b"x").await.status, 400);
    assert_eq!(described("GET").await, ("text/html".to_owned(), true));
    // The type of a block list isn't the type of the file.
    let list = b"<BlockList><Latest>YQ==</Latest></BlockList>";
    for (header, kept) in [
        ("x-ms-blob-content-type: image/png", "image/png"),
        ("content-type: application/xml", "application/octet-stream"),
    ] {
        storage(&world, "PUT", &address(&begun, "&comp=block&blockid=YQ%3D%3D"), &[], b"x").await;
        assert_eq!(
            storage(&world, "PUT", &address(&begun, "&comp=blocklist"), &[header], list).await.status,
            201
        );
        assert_eq!(described("HEAD").await, (kept.to_owned(), false));
    }
}

#[tokio::test]
async fn an_upload_with_a_wrong_checksum_or_an_unsupported_feature_changes_nothing() {
    const MD5: &str = "Content-MD5: JfnnlDI7RTiF9RgfG2JNCw==";
    const CRC64: &str = "x-ms-content-crc64: iJh5CoYUi64=";
    let world = World::new();
    world.add_device("d").await;
    let target = address(&begin(&world, "f").await, "");
    let put = storage(&world, "PUT", &target, &[BLOCK_BLOB, MD5, CRC64], b"123456789").await;
    assert_eq!((put.status, put.header("content-md5")), (201, Some("JfnnlDI7RTiF9RgfG2JNCw==")), "{put:?}");
    for (method, more, header, code) in [
        ("PUT", "", MD5, "Md5Mismatch"),
        ("PUT", "", "x-ms-blob-content-md5: JfnnlDI7RTiF9RgfG2JNCw==", "Md5Mismatch"),
        ("PUT", "", CRC64, "Crc64Mismatch"),
        ("PUT", "", "Content-MD5: 25f9e794", "InvalidHeaderValue"),
        ("PUT", "&comp=block&blockid=YQ%3D%3D", MD5, "Md5Mismatch"),
        ("PUT", "&comp=blocklist", CRC64, "Crc64Mismatch"),
        ("PUT", "", "x-ms-structured-body: XSM/2.0", "InvalidHeaderValue"),
        ("PUT", "", "x-ms-copy-source: https://example.invalid/f", "UnsupportedHeader"),
        ("PUT", "", "If-None-Match: \"1\"", "UnsupportedHeader"),
        ("GET", "&snapshot=1", "x: y", "UnsupportedQueryParameter"),
    ] {
        let refused = storage(&world, method, &format!("{target}{more}"), &[BLOCK_BLOB, header], b"").await;
        assert_eq!((refused.status, refused.header("x-ms-error-code")), (400, Some(code)), "{more} {header}");
    }
    let asked = ["x-ms-range: bytes=0-99", "x-ms-range-get-content-md5: true"];
    let got = storage(&world, "GET", &target, &asked, b"").await;
    assert_eq!((&got.body[..], got.header("content-md5")), (&b"123456789"[..], put.header("content-md5")));
}

#[tokio::test]
async fn the_framing_of_a_structured_body_is_not_stored() {
    const FRAMING: &str = "x-ms-structured-body: XSM/1.0; properties=crc64";
    let world = World::new();
    world.add_device("d").await;
    let target = address(&begin(&world, "f").await, "");
    let head = [1, 48, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1, 0, 1, 0, 9, 0, 0, 0, 0, 0, 0, 0];
    let crc = 0xae8b_1486_0a79_9888_u64.to_le_bytes();
    let framed = [&head[..], b"123456789", &crc, &crc].concat();
    let headers = [BLOCK_BLOB, FRAMING, "x-ms-structured-content-length: 9"];
    let put = storage(&world, "PUT", &target, &headers, &framed).await;
    assert_eq!((put.status, put.header("x-ms-structured-body")), (201, Some("XSM/1.0; properties=crc64")));
    assert_eq!(storage(&world, "PUT", &target, &headers, &framed[..30]).await.status, 400);
    assert_eq!(storage(&world, "GET", &target, &[], b"").await.body, b"123456789");
    assert_eq!(storage(&world, "GET", &target, &[FRAMING], b"").await.body, framed);
}
