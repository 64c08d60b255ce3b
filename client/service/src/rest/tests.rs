//! Retries and paging, against scripted responses over connections in memory.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use parking_lot::Mutex;
use rustls::RootCertStore;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    AlarmFilter, Credential, HistoryQuery, HistoryRow, Message, RestClient, RestOptions, Target, tls_config,
};
use crate::{ErrorKind, TimestampMs};

const NO_CONTENT: &str = "204 No Content\r\n\r\n";
const UNAVAILABLE: &str = "503 Unavailable\r\ncontent-length: 21\r\n\r\n{\"error\":\"no leader\"}";
/// Closes the connection instead of responding.
const LOST: &str = "";
/// Never responds.
const SILENT: &str = "silent";
const QUEUE_FULL: &str =
    "403 Forbidden\r\niothub-errorcode: DeviceMaximumQueueDepthExceeded\r\ncontent-length: 0\r\n\r\n";

/// A client that gets these responses in order, and the requests that have arrived.
fn scripted(responses: &[&'static str]) -> (RestClient, Arc<Mutex<Vec<String>>>) {
    let credential =
        Credential::of_policy("HostName=hub;SharedAccessKeyName=service;SharedAccessKey=a2V5").unwrap();
    let mut options =
        RestOptions::from_parts("hub".to_owned(), tls_config(RootCertStore::empty()), credential);
    let requests = Arc::new(Mutex::new(Vec::new()));
    let (seen, responses) = (requests.clone(), responses.to_vec());
    options.in_process = Some(Arc::new(move || {
        let (near, mut far) = tokio::io::duplex(4096);
        let (seen, responses) = (seen.clone(), responses.clone());
        tokio::spawn(async move {
            let mut buffer = [0u8; 4096];
            while let Ok(count @ 1..) = far.read(&mut buffer).await {
                let request = String::from_utf8_lossy(&buffer[..count]).into_owned();
                if !request.contains(" HTTP/1.1") {
                    continue;
                }
                seen.lock().push(request);
                let index = (seen.lock().len() - 1).min(responses.len() - 1);
                if responses[index] == LOST {
                    return;
                }
                if responses[index] == SILENT {
                    continue;
                }
                far.write_all(format!("HTTP/1.1 {}", responses[index]).as_bytes()).await.unwrap();
            }
        });
        near
    }));
    (RestClient::new(options), requests)
}

#[tokio::test(start_paused = true)]
async fn a_change_is_repeated_only_if_it_had_no_effect() {
    let (hub, requests) = scripted(&[UNAVAILABLE, NO_CONTENT, LOST, NO_CONTENT]);
    hub.delete_identity("d").await.unwrap();
    assert_eq!(hub.delete_identity("d").await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(requests.lock().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_would_lose_a_property_is_refused() {
    let (hub, requests) = scripted(&[NO_CONTENT]);
    let mut message = Message::new("ring");
    message.properties = vec![("unit".to_owned(), "C".to_owned()), ("Unit".to_owned(), "7".to_owned())];
    assert_eq!(hub.send_message("d", &message).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_request_timeout_repeats_a_read_and_not_a_change() {
    let (scripted, _) = scripted(&[SILENT, ok("", "{}"), SILENT]);
    let mut options = RestOptions::clone(&scripted.options);
    options.request_timeout = Duration::from_secs(2);
    let (hub, began) = (RestClient::new(options), tokio::time::Instant::now());
    hub.twin("d").await.unwrap();
    assert_eq!(hub.delete_identity("d").await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(began.elapsed().as_secs(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_is_awaited_only_for_a_connected_device() {
    let (hub, requests) =
        scripted(&[QUEUE_FULL, ok("", r#"{"connectionState":"Disconnected"}"#), NO_CONTENT]);
    let error = hub.send_message("d", &Message::new("ring")).await.unwrap_err();
    assert_eq!((error.kind(), error.kind().is_transient()), (ErrorKind::DeviceQueueFull, false));
    assert_eq!(requests.lock().len(), 2);

    let (hub, _) =
        scripted(&[QUEUE_FULL, ok("", r#"{"connectionState":"Connected"}"#), QUEUE_FULL, NO_CONTENT]);
    hub.send_message("d", &Message::new("ring")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_empty_id_is_refused() {
    let (hub, requests) = scripted(&[ok("", "{}")]);
    let results = [
        hub.identity("").await.map(drop),
        hub.twin(Target::new("d", Some(""))).await.map(drop),
        hub.delete_identity("").await,
        hub.modules("").await.map(drop),
        hub.job("").await.map(drop),
        hub.alarm("").await.map(drop),
        hub.unmute_alarms("").await,
    ];
    assert_eq!(results.map(|result| result.map_err(|error| error.kind())), [Err(ErrorKind::Invalid); 7]);
    assert!(requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn retries_end() {
    let (hub, requests) = scripted(&[UNAVAILABLE]);
    assert_eq!(hub.twin("d").await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(requests.lock().len() > 10);
}

#[tokio::test(start_paused = true)]
async fn a_query_continues_after_a_lost_and_an_empty_page() {
    let (hub, requests) = scripted(&[
        "200 OK\r\nx-ms-continuation: one\r\ncontent-length: 5\r\n\r\n[1,2]",
        LOST,
        "200 OK\r\nx-ms-continuation: two\r\ncontent-length: 2\r\n\r\n[]",
        "200 OK\r\ncontent-length: 3\r\n\r\n[3]",
    ]);
    assert_eq!(hub.query::<u8>("q").try_collect::<Vec<u8>>().await.unwrap(), [1, 2, 3]);
    let requests = requests.lock();
    assert!(
        requests[2].contains("continuation: one") && requests[3].contains("continuation: two"),
        "{requests:?}"
    );
}

/// A successful response. Each of the headers ends with CRLF.
fn ok(headers: &str, body: &str) -> &'static str {
    format!("200 OK\r\n{headers}content-length: {}\r\n\r\n{body}", body.len()).leak()
}

#[tokio::test(start_paused = true)]
async fn a_history_follows_its_pages_and_keeps_the_text_of_values() {
    let values = r#"{"rows":[{"time":"1970-01-01T00:00:01Z","offset":4,"values":{"t":1.10,"huge":1e999}}]}"#;
    let (hub, requests) = scripted(&[
        ok("x-ms-continuation: 5-9\r\n", values),
        LOST,
        ok("x-ms-continuation: 7-9\r\n", r#"{"rows":[]}"#),
        ok("", r#"{"rows":[{"time":"1970-01-01T00:00:02Z","offset":8,"base64":"/wA="}]}"#),
    ]);
    let query = HistoryQuery::topic("a/b c").since(Duration::from_secs(9)).since(Duration::from_secs(2));
    let rows: Vec<HistoryRow> = hub.history(&query.field("t").field("huge")).try_collect().await.unwrap();
    assert_eq!((rows.len(), rows[0].time()), (2, TimestampMs(1000)));
    assert_eq!((rows[0].value("t"), rows[0].number("t")), (Some("1.10"), Some(1.1)));
    assert_eq!((rows[1].body(), rows[1].text()), (&b"\xff\0"[..], None));
    let parameters = "&topic=a%2Fb%20c&limit=1000&since=2000ms&field=t&field=huge&continuation=7-9 HTTP";
    let requests = requests.lock();
    assert!(requests[3].contains(parameters), "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn a_page_of_csv_separates_its_header_and_reports_retention() {
    let headers = "x-retained-from: 1970-01-01T00:00:01Z\r\nx-partly-expired: true\r\n";
    let (hub, _) = scripted(&[ok(headers, "time,\"a\r\nb\"\r\n1,2\r\n")]);
    let page = hub.history_csv(&HistoryQuery::device("d")).try_next().await.unwrap().unwrap();
    assert_eq!((page.header.as_str(), page.rows.as_str()), ("time,\"a\r\nb\"\r\n", "1,2\r\n"));
    assert_eq!((page.retained.from, page.retained.is_partly_expired), (Some(TimestampMs(1000)), true));
}

#[tokio::test(start_paused = true)]
async fn a_list_of_alarms_that_lacks_a_partition_ends_with_an_error() {
    let (hub, requests) = scripted(&[
        ok("", r#"{"alarms":[{"id":"0-a"}],"next":"7.0-a","missingPartitions":[3]}"#),
        ok("", r#"{"alarms":[{"id":"1-b"}],"next":null,"missingPartitions":[]}"#),
    ]);
    let mut alarms = hub.alarms(&AlarmFilter::default().state("all"));
    for id in ["0-a", "1-b"] {
        assert_eq!(alarms.try_next().await.unwrap().unwrap().id(), id);
    }
    let error = alarms.try_next().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().ends_with(": 3"), "{error}");
    assert!(requests.lock()[1].contains("&state=all&after=7.0-a HTTP"));
}
