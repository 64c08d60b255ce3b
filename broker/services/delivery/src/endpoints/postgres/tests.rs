//! Statements and rows. The cases `routing.postgres.*` of `jepsen/interop` use a real server.

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::rows::Rows;
use super::times::TimeColumn;
use super::*;
use crate::testkit::{batch, context, memory_hub, output};

fn selected(offset: u64, device: &str, fields: &'static str) -> Output {
    Output { selected: Some(Bytes::from(fields)), ..output(offset, device, "") }
}

fn group(
    outputs: &[Output],
    columns: &Columns,
    upsert: Option<&Upsert>,
) -> Result<Vec<Rows>, (usize, String)> {
    rows::make(outputs, columns, upsert).map(|rows| rows::group(rows, &Defaults::default()))
}

/// The statement and the parameter of each group.
fn inserts_with(outputs: &[Output], defaults: &Defaults) -> Vec<(String, Value)> {
    let insert = |rows: Rows| {
        (rows.insert_statement("t", defaults), serde_json::from_str::<Value>(&rows.into_json()).unwrap())
    };
    rows::group(rows::make(outputs, &Columns::default(), None).unwrap(), defaults)
        .into_iter()
        .map(insert)
        .collect()
}

fn inserts(outputs: &[Output]) -> Vec<(String, Value)> {
    inserts_with(outputs, &Defaults::default())
}

fn table(setting: Value) -> PostgresTable {
    let setting: Postgres = serde_json::from_value(setting).unwrap();
    PostgresTable::new(context(&memory_hub(1, 1), "db"), &setting).unwrap()
}

#[test]
fn values_stay_out_of_the_statement_and_names_are_quoted() {
    let found = inserts(&[selected(0, "a", r#"{"a\"b":"'); DROP TABLE t"}"#)]);
    let statement =
        r#"INSERT INTO t ("a""b") SELECT "a""b" FROM json_populate_recordset(ROW((NULL::t).*)::t, $1::json)"#;
    assert_eq!(found, [(statement.to_owned(), json!([{"a\"b": "'); DROP TABLE t"}]))]);
}

#[test]
fn rows_without_known_defaults_share_a_statement_unless_that_reorders_a_sender() {
    let outputs = [
        selected(0, "a", r#"{"x":0}"#),
        selected(1, "b", r#"{"y":1}"#),
        selected(2, "a", r#"{"x":2}"#),
        selected(3, "a", r#"{"y":3}"#),
        selected(4, "b", r#"{"x":4}"#),
        selected(5, "c", r#"{"x":5}"#),
    ];
    let groups: Vec<Value> = inserts(&outputs).into_iter().map(|(_, rows)| rows).collect();
    assert_eq!(
        groups,
        [json!([{"x": 0}, {"x": 2}, {"x": 5}]), json!([{"y": 1}, {"y": 3}]), json!([{"x": 4}])]
    );
}

#[test]
fn rows_with_different_fields_share_a_statement_that_has_the_defaults() {
    let known = [("x", None), ("it's", Some("(7)::integer")), ("always", Some("(1)::integer"))];
    let defaults =
        Defaults(known.map(|(name, default)| (name.to_owned(), default.map(str::to_owned))).into());
    let outputs =
        [r#"{"always":0,"x":0}"#, r#"{"always":1,"it's":1}"#, r#"{"always":2,"x":2}"#, r#"{"id":3}"#];
    let found = inserts_with(&outputs.map(|fields| selected(0, "a", fields)), &defaults);
    let statement = concat!(
        r#"INSERT INTO t ("always", "it's", "x") SELECT "always", "#,
        r#"CASE WHEN fleetline_row -> E'it''s' IS NULL THEN (7)::integer ELSE "it's" END, "x" FROM ROWS FROM ("#,
    );
    assert!(found[0].0.starts_with(statement), "{}", found[0].0);
    assert_eq!(found.iter().map(|(_, rows)| rows.as_array().unwrap().len()).collect::<Vec<_>>(), [3, 1]);
}

#[test]
fn a_message_without_select_has_the_default_columns() {
    let found = inserts(&[output(0, "a", r#"{"kw":1}"#), output(1, "a", "text")]);
    let (statement, rows) = &found[0];
    assert!(
        statement.starts_with(r#"INSERT INTO t ("body", "properties", "sender", "time")"#),
        "{statement}"
    );
    assert_eq!((&rows[0]["sender"], &rows[0]["body"]), (&json!("a"), &json!({"kw": 1})));
    assert_eq!(rows[1]["body"], "dGV4dA==");
    assert_eq!(
        [&rows[0]["properties"], &rows[1]["properties"]],
        [&json!({}), &json!({"$bodyEncoding": "base64"})]
    );
}

/// The JSON that a column gets for a value that is selected from this body.
fn stored(column: &Type, is_array: bool, value: &str, body: &'static [u8]) -> Result<String, String> {
    let mut columns = Columns::default();
    columns.add("v".to_owned(), column.oid(), is_array);
    let mut output =
        Output { selected: Some(format!(r#"{{"v":{value},"w":1.10}}"#).into()), ..output(0, "a", "") };
    output.message.record.body = Bytes::from_static(body);
    let json = group(&[output], &columns, None).map_err(|(_, reason)| reason)?.remove(0).into_json();
    Ok(json.strip_prefix(r#"[{"v":"#).unwrap().strip_suffix(r#","w":1.10}]"#).unwrap().to_owned())
}

#[test]
fn values_are_rewritten_only_where_the_server_would_misread_them() {
    for (column, value, expected) in [
        (Type::INT4, "1.0", "1"),
        (Type::INT8, "9007199254740993.0", "9007199254740993"),
        (Type::INT2, r#"" -32768 ""#, "-32768"),
        (Type::FLOAT8, r#""nan""#, r#""nan""#),
        (Type::TEXT, "1.0", "1.0"),
        (Type::TIMESTAMPTZ, "1700000000", r#""2023-11-14T22:13:20Z""#),
        (Type::TIMESTAMP, r#""1700000000123456""#, r#""2023-11-14T22:13:20.123456Z""#),
        (Type::TIMESTAMPTZ, r#""2023-11-14 22:13""#, r#""2023-11-14T22:13:00Z""#),
        (Type::TIMESTAMP, r#""2026-07-01T14:00:00+02:00""#, r#""2026-07-01T12:00:00Z""#),
        (Type::TIMESTAMP, r#""2026-07-01T12:00:00,5Z""#, r#""2026-07-01T12:00:00.5Z""#),
        (Type::TIMESTAMPTZ, "20260131", r#""2026-01-31T00:00:00Z""#),
        (Type::DATE, r#""2026-07-01T00:30:00+02:00""#, r#""2026-07-01""#),
        (Type::DATE, "20260131", r#""2026-01-31""#),
        (Type::BYTEA, r#""a\\\\""#, r#""\\x615c5c""#),
        (Type::BYTEA, r#""\\x00""#, r#""\\x00""#),
        (Type::BYTEA, "null", "null"),
    ] {
        assert_eq!(stored(&column, false, value, b"{}").as_deref(), Ok(expected), "{column}: {value}");
    }
    assert_eq!(stored(&Type::INT4, true, "[1.0, null, 2]", b"{}").as_deref(), Ok("[1,null,2]"));
    for value in ["0", "120101", "-1700000000", "20260131120000"] {
        let reason = stored(&Type::TIMESTAMPTZ, false, value, b"{}").unwrap_err();
        assert!(reason.contains("not a Unix time"), "{value}: {reason}");
    }
    for (column, value) in [
        (Type::INT4, "1.5"),
        (Type::INT2, "32768"),
        (Type::FLOAT8, r#""12,5""#),
        (Type::NUMERIC, "true"),
        (Type::INT8, "[1]"),
    ] {
        assert!(
            stored(&column, false, value, b"{}").unwrap_err().starts_with(r#"the column "v""#),
            "{value}"
        );
    }
    for column in [Type::TIMESTAMPTZ, Type::DATE] {
        assert!(stored(&column, false, r#""01.07.2026""#, b"{}").unwrap_err().contains("ambiguous"));
    }
}

#[test]
fn a_whole_body_reaches_a_bytea_column_byte_for_byte() {
    let binary = r#"{"base64":"/wA="}"#;
    assert_eq!(stored(&Type::BYTEA, false, binary, b"\xff\x00").as_deref(), Ok(r#""\\xff00""#));
    assert_eq!(stored(&Type::BYTEA, false, "1", b"1\n").as_deref(), Ok(r#""\\x310a""#));
    assert!(stored(&Type::TEXT, false, binary, b"\xff\x00").unwrap_err().contains("bytea"));
    assert_eq!(stored(&Type::JSONB, false, binary, binary.as_bytes()).as_deref(), Ok(binary));
}

#[test]
fn an_endpoint_can_take_the_zone_and_the_date_order_of_its_server() {
    let setting = json!({ "timeZone": "server", "dateOrder": "server", "localTimestamps": true });
    let stored = |zone: &str, column: TimeColumn, text: &str| {
        let mut times = Times::of(&serde_json::from_value(setting.clone()).unwrap()).unwrap();
        times.set_session(zone, "ISO, DMY");
        times.json(column, text, &output(0, "a", "")).ok().map(|json| json.replace('"', ""))
    };
    for (zone, column, text, expected) in [
        ("Europe/Berlin", TimeColumn::Timestamptz, "01.07.2026 14:00", Some("2026-07-01T12:00:00Z")),
        ("Europe/Berlin", TimeColumn::Timestamptz, "86400", None),
        ("Europe/Berlin", TimeColumn::Timestamp, "2026-07-01T14:00:00+05:00", Some("2026-07-01T14:00:00")),
        ("+02:00", TimeColumn::Timestamptz, "2026-07-01 14:00", Some("2026-07-01T14:00:00")),
        ("+02:00", TimeColumn::Timestamptz, "1782864000", Some("2026-07-01T00:00:00Z")),
    ] {
        assert_eq!(stored(zone, column, text).as_deref(), expected, "{zone}: {text}");
    }
}

#[test]
fn an_upsert_refuses_a_time_that_is_more_than_a_day_ahead() {
    let setting =
        Postgres { upsert_key: vec!["k".to_owned()], time_field: "t".to_owned(), ..Postgres::default() };
    let (upsert, now_ms) = (Upsert::of(&setting), output(0, "a", "").message.enqueued.0);
    let is_refused = |time: Value| {
        let output =
            Output { selected: Some(json!({ "k": 1, "t": time }).to_string().into()), ..output(0, "a", "") };
        group(&[output], &Columns::default(), upsert.as_ref()).is_err()
    };
    let day_ms = 86_400_000;
    assert_eq!([json!(now_ms + day_ms), json!(7), json!("2001-01-01")].map(is_refused), [false; 3]);
    assert_eq!([json!(now_ms + day_ms + 1), json!("2036-01-01T00:00:00Z")].map(is_refused), [true; 2]);
}

#[test]
fn an_output_without_fields_is_refused() {
    let refused =
        group(&[selected(0, "a", r#"{"x":0}"#), selected(1, "a", "{}")], &Columns::default(), None).err();
    assert_eq!(refused, Some((1, "the message has none of the selected fields".to_owned())));
}

#[test]
fn only_errors_that_a_row_causes_refuse_it() {
    for state in [
        SqlState::INVALID_TEXT_REPRESENTATION,
        SqlState::UNIQUE_VIOLATION,
        SqlState::STATEMENT_TOO_COMPLEX,
        SqlState::RAISE_EXCEPTION,
    ] {
        assert!(is_caused_by_row(&state), "{state:?}");
    }
    for state in [SqlState::UNDEFINED_COLUMN, SqlState::INVALID_PASSWORD, SqlState::DISK_FULL] {
        assert!(!is_caused_by_row(&state), "{state:?}");
    }
}

#[test]
fn timeouts_and_too_many_connections_are_overload() {
    let is_overload = |state: SqlState| failure_of(Some(&state), String::new()).is_overload();
    let busy = [SqlState::TOO_MANY_CONNECTIONS, SqlState::QUERY_CANCELED, SqlState::LOCK_NOT_AVAILABLE];
    assert_eq!(busy.map(is_overload), [true; 3]);
    assert_eq!([SqlState::UNDEFINED_TABLE, SqlState::CHECK_VIOLATION].map(is_overload), [false; 2]);
}

#[tokio::test]
async fn the_positions_are_in_the_schema_of_the_table() {
    let table = table(json!({"url": "postgres://hub@127.0.0.1/plant", "table": "My Schema.Power"}));
    assert_eq!(table.table, r#""My Schema"."Power""#);
    assert_eq!(table.positions, r#""My Schema".fleetline_positions"#);
}

#[tokio::test]
async fn a_waiting_sender_has_a_position_of_its_own() {
    let table = table(json!({"url": "postgres://hub@127.0.0.1/plant", "table": "power"}));
    let name = |sender: &str, is_resend, is_held| {
        let outputs = [output(0, sender, "{}")];
        table.position_name(Batch { is_resend, is_held, ..batch(&outputs) })
    };
    assert_eq!((name("a", false, false), name("a", true, false)), (Some("db".to_owned()), None));
    assert!(name("leader", true, true).is_some_and(|name| name.starts_with("db/") && name != "db/leader"));
    assert_ne!(name("a", true, true), name("b", true, true));
}

#[tokio::test]
async fn a_server_that_closes_the_connection_fails_the_endpoint() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://hub@{}/plant", listener.local_addr().unwrap());
    let table = table(json!({"url": url, "table": "power"}));
    let outputs = [output(0, "a", "{}")];
    let server = async { listener.accept().await.unwrap().0.read_u64().await.unwrap() };
    let (outcome, request) = tokio::join!(table.deliver(batch(&outputs)), server);
    // The length and the code of an SSLRequest.
    assert_eq!(request, (8 << 32) | 80_877_103);
    assert!(matches!(outcome, Err(Failure::Endpoint { .. })), "{outcome:?}");
    assert!(table.pool.take(&(), |_| true).is_none());
}

#[test]
fn a_position_fits_into_its_two_columns() {
    let position = Position { offset: 7, fingerprint: u32::MAX, index: 2 };
    assert_eq!(to_columns(position), (7, -4_294_967_294));
    assert_eq!(from_columns(7, -4_294_967_294), position);
}

#[test]
fn an_upsert_has_a_statement_for_each_set_of_fields_and_adds_versions() {
    let upsert = Upsert::of(&Postgres { upsert_key: vec!["k".to_owned()], ..Postgres::default() });
    let group = |outputs: &[Output]| group(outputs, &Columns::default(), upsert.as_ref());
    let outputs = [
        selected(0, "a", r#"{"k":1,"x":0}"#),
        selected(1, "b", r#"{"k":1,"y":1}"#),
        selected(2, "c", r#"{"k":1,"x":2}"#),
    ];
    let groups = group(&outputs).unwrap();
    assert_eq!(groups.len(), 2);
    let first: Value = serde_json::from_str(&groups.into_iter().next().unwrap().into_json()).unwrap();
    assert_eq!(
        first[1],
        json!({ "k": 1, "x": 2, "fleetline_version": [outputs[2].message.enqueued.0, 0, 2, 0] })
    );
    for keyless in [selected(3, "a", r#"{"k":null,"x":0}"#), output(3, "a", r#"{"k":1}"#)] {
        assert_eq!(
            group(&[keyless]).err(),
            Some((0, r#"the message has no value for the column "k""#.to_owned()))
        );
    }
}

#[test]
fn an_array_column_keeps_the_memory_limit() {
    let mut columns = Columns::default();
    columns.add("v".to_owned(), Type::INT4.oid(), true);
    let selected = Some(Bytes::from(json!({ "v": vec![0; 10_000] }).to_string()));
    let refusal = |parse_bytes_max: usize| {
        let output = Output { selected: selected.clone(), parse_bytes_max, ..output(0, "a", "") };
        group(&[output], &columns, None).err()
    };
    assert_eq!(refusal(16 << 20), None);
    assert!(refusal(1 << 20).unwrap().1.contains("memory limit"));
}

#[test]
fn a_row_waits_only_for_a_partition_that_may_be_created() {
    let mut row = output(0, "a", "");
    row.message.enqueued.0 = 1_782_864_000_000;
    for (key, waits) in [
        ("2026-07-01 00:00:12+00", true),
        ("2026-06-15", true),
        ("7", true),
        ("nullah-creek", true),
        ("1970-01-01 00:00:12+00", false),
        ("1900-01-01", false),
        ("2036-02-07 06:28:16", false),
        ("null", false),
    ] {
        let detail = format!("Partition key of the failing row contains (time) = ({key}).");
        assert_eq!(may_get_partition(&detail, std::slice::from_ref(&row)), waits, "{key}");
    }
}
