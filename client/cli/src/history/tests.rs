//! Prints the histories that a fake hub returns.

use super::*;
use crate::fake_hub::{FakeHub, FakeResponse, fake_response};

/// A page. Each row gives its members after `time`.
fn page(rows: &[&str]) -> FakeResponse {
    let rows: Vec<String> =
        rows.iter().map(|row| format!(r#"{{"time":"2027-01-11T09:25:00.1200000Z",{row}}}"#)).collect();
    fake_response(200, &format!(r#"{{"rows":[{}]}}"#, rows.join(",")))
}

fn continued(page: FakeResponse) -> FakeResponse {
    page.with("x-ms-continuation", "1-9")
}

/// The lines of the output, and the notes.
async fn printed(
    hub: &FakeHub,
    subject: Subject,
    words: &[&str],
) -> (Vec<String>, Result<Vec<String>, CliError>) {
    let (args, mut lines) = (crate::parsed_args::parsed::<HistoryArgs>(words), Vec::new());
    let notes =
        print(&hub.rest(), HistoryQuery::device("d"), subject, &args, &mut |line| lines.push(line)).await;
    (lines, notes)
}

#[tokio::test]
async fn a_table_has_one_heading_and_no_control_characters() {
    let hub = FakeHub::start(vec![
        continued(page(&[])),
        continued(page(&[r#""body":"a\r\n\tb\u009b""#])),
        page(&[r#""moduleId":"m","base64":"Gw==""#]),
    ])
    .await;
    let (lines, notes) = printed(&hub, Subject::Telemetry, &[]).await;
    let expected = [
        "TIME                      MODULE  BODY",
        r"2027-01-11T09:25:00.120Z  -       a\r\n\tb\u009b",
        "2027-01-11T09:25:00.120Z  m       base64:Gw==",
    ];
    assert_eq!(lines, expected);
    assert!(notes.unwrap().is_empty());
}

#[tokio::test]
async fn each_kind_of_row_has_its_cells() {
    let disconnect = r#""type":"deviceDisconnected","properties":{"disconnectReason":"revoked","clientAddress":"10.0.0.1"}"#;
    let step = r#""count":3,"values":{"t":{"count":2,"min":1.10,"avg":1.55,"max":2,"skipped":1}}"#;
    for (words, row, expected) in [
        (&[][..], disconnect, "- deviceDisconnected revoked, from 10.0.0.1"),
        (
            &["--field=t", "--field=s", "--field=x"][..],
            r#""values":{"t":1.10,"s":"\u001b[2J"}"#,
            r"1.10 \u001b[2J -",
        ),
        (&["--step=1m", "--field=t"][..], step, "2 1.10 1.55 2"),
        (&["--step=1m"][..], r#""count":3,"values":{}"#, "3"),
    ] {
        let hub = FakeHub::start(vec![page(&[row])]).await;
        let (lines, notes) = printed(&hub, Subject::Events, words).await;
        assert_eq!(lines[1].split_whitespace().skip(1).collect::<Vec<_>>().join(" "), expected);
        assert_eq!(notes.unwrap().concat().ends_with("numbers: 1"), row == step);
    }
}

#[tokio::test]
async fn json_has_one_line_for_each_row_and_stops_at_the_maximum() {
    let row = "\"values\":{\"t\":[1.10,\n2]}";
    let mut hub = FakeHub::start(vec![continued(page(&[row])), continued(page(&[row, row]))]).await;
    let words = ["--json", "--max=2", "--newest", "--since=2s", "--until=1s", "--field=t"];
    let (lines, notes) = printed(&hub, Subject::Telemetry, &words).await;
    assert_eq!(lines, [r#"{"time":"2027-01-11T09:25:00.1200000Z","values":{"t":[1.10, 2]}}"#; 2]);
    assert!(notes.is_ok());
    let asked = hub.asked().await.line;
    assert!(asked.ends_with("&since=2000ms&until=1000ms&order=newest&field=t&limit=2"), "{asked}");
}

#[tokio::test]
async fn csv_has_one_header_and_reports_expired_records() {
    let first = continued(fake_response(200, "time,t\r\n1,2\r\n"));
    let first = first.with("x-partly-expired", "true").with("x-retained-from", "2027-01-11T09:00:00Z");
    let hub = FakeHub::start(vec![first, fake_response(200, "time,t\r\n3,4\r\n")]).await;
    let (lines, notes) = printed(&hub, Subject::Telemetry, &["--csv"]).await;
    assert_eq!(lines, ["time,t", "1,2", "3,4"]);
    assert_eq!(notes.unwrap(), ["note: records before 2027-01-11T09:00:00Z have expired"]);
}

#[tokio::test]
async fn the_options_of_readings_are_sent_and_rows_show_their_series() {
    let rows = [r#""series":"","count":1"#, r#""series":"pump\n1","count":2"#];
    let mut hub = FakeHub::start(vec![page(&rows)]).await;
    let words =
        "--step=1d --by-series --all-numbers --decode=cbor --each=e --series=s --time=device --time-zone -05";
    let (lines, _) = printed(&hub, Subject::Telemetry, &words.split(' ').collect::<Vec<_>>()).await;
    let cells: Vec<&str> = lines.iter().flat_map(|line| line.split_whitespace().skip(1)).collect();
    assert_eq!(cells, ["SERIES", "COUNT", "-", "1", r"pump\n1", "2"]);
    let asked = hub.asked().await.line;
    let expected = "&bySeries=true&numbers=all&decode=cbor&each=e&series=s&time=device&timeZone=-05&";
    assert!(asked.contains(expected), "{asked}");
}

#[tokio::test]
async fn a_spreadsheet_has_one_byte_order_mark() {
    let [first, second] = ["1", "2"].map(|row| fake_response(200, &format!("\u{feff}time\r\n{row}\r\n")));
    let mut hub = FakeHub::start(vec![continued(first), second]).await;
    assert_eq!(printed(&hub, Subject::Telemetry, &["--spreadsheet"]).await.0, ["\u{feff}time", "1", "2"]);
    assert!(hub.asked().await.line.contains("format=spreadsheet"));
}

#[tokio::test]
async fn the_choices_are_listed() {
    let listed = r#"{"fields":[{"name":"t","type":"number"}],"series":["","a"],"hasDeviceTime":true,"arrays":["$body.r"]}"#;
    let hub = FakeHub::start(vec![fake_response(200, listed)]).await;
    let (lines, _) = printed(&hub, Subject::Telemetry, &["--list-fields"]).await;
    let rows: Vec<String> =
        lines.iter().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(rows, ["KIND NAME TYPE", "field t number", "series a -", "each $body.r -", "time device -"]);
}

#[tokio::test]
async fn a_lost_page_fails_the_command() {
    let hub = FakeHub::start(vec![continued(page(&[r#""body":"a""#])), fake_response(0, "")]).await;
    let (lines, notes) = printed(&hub, Subject::Topic, &[]).await;
    assert_eq!((lines.len(), notes.unwrap_err().exit_code()), (2, 1));
}
