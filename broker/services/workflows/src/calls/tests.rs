//! Tests of the translations that need no server. `jepsen/interop/python/workflow_connectors.py` makes real calls.

use fleetline_expression::Value;
use fleetline_workflow::connectors::{Chat, ChatFormat, HubAction, ReceiveShape, Stream};
use http::{HeaderMap, Method};
use serde_json::json;

use super::approval::{self, Choice};
use super::hub::HubCall;
use super::hub_changes::Effect;
use super::mail::{self, Body};
use super::{chat, content, html, request, stream};

#[test]
fn a_body_is_decoded_by_its_content_type() {
    let decoded = |content_type, body: &[u8]| content::decode(Some(content_type), body).unwrap().to_serde();
    assert_eq!(decoded("Application/Problem+JSON; charset=utf-8", "\u{feff}[1]".as_bytes()), json!([1]));
    assert_eq!(decoded("application/json", b"Bad Gateway"), json!("Bad Gateway"));
    assert_eq!(decoded("text/plain", b"[1]"), json!("[1]"));
    assert_eq!(decoded("text/plain", b"\xff"), json!({ "$content-type": "text/plain", "$content": "/w==" }));
    let form = decoded("application/x-www-form-urlencoded", b"a=b+c");
    assert_eq!(form["$formdata"], json!([{ "key": "a", "value": "b c" }]));
    assert_eq!(content::encode(&form.into()).unwrap().0, "a=b+c");
    assert_eq!(content::decode(Some("application/json"), b""), None);
}

#[test]
fn a_form_with_too_many_fields_is_not_parsed() {
    for (fields, parsed) in [(10_000, 10_000), (10_001, 0)] {
        let form = content::decode(Some(content::FORM), "a&".repeat(fields).as_bytes()).unwrap();
        assert_eq!(form["$formdata"].items().len(), parsed);
    }
}

#[test]
fn a_response_in_gzip_and_latin1_is_decoded_within_the_limit() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, b"[\"caf\xe9\"]").unwrap();
    let packed = encoder.finish().unwrap();
    let outputs = |body: &[u8], bytes_max| {
        let head = http::Response::builder()
            .header("content-encoding", "gzip")
            .header("content-type", "application/json; charset=ISO-8859-1");
        content::outputs(head.body(body.to_vec().into()).unwrap(), bytes_max)
    };
    let decoded = outputs(&packed, 100).unwrap().to_serde();
    assert_eq!(decoded["body"], json!(["café"]));
    assert_eq!(decoded["headers"], json!({ "content-type": "application/json; charset=utf-8" }));
    assert_eq!(outputs(&packed, 5).unwrap_err().code, "ResponseTooLarge");
    assert_eq!(outputs(b"plain", 100).unwrap_err().code, "InvalidResponse");
    // These five bytes are four empty blocks.
    let padded = [&packed[..10], &[2_u8, 8, 32, 128, 0].repeat(13_000)[..], &packed[10..]].concat();
    assert!(outputs(&padded, 100).unwrap_err().message.contains("more than 50000 compressed blocks"));
}

#[test]
fn a_run_cannot_add_header_lines_or_change_the_framing() {
    let built = |headers| {
        request::from_inputs(
            &json!({ "headers": headers, "body": "x" }).into(),
            Method::POST,
            HeaderMap::new(),
        )
    };
    let request = built(
        json!({ "Host": "a", "Content-Length": 9, "Transfer-Encoding": "chunked", "n": 1, "none": null }),
    )
    .unwrap();
    let expected = json!({ "n": "1", "content-type": "text/plain; charset=utf-8" });
    assert_eq!(content::headers_value(request.headers()).to_serde(), expected);
    assert_eq!(
        built(json!({ "key": "a\r\nb: c" })).unwrap_err().message,
        "the header key contains a control character"
    );
    assert_eq!(built(json!("a: b")).unwrap_err().message, "headers must be an object, but is a string");
}

#[test]
fn text_in_a_mail_never_becomes_a_header() {
    let built = |fields: serde_json::Value| {
        mail::build(&fields.into(), Body::Plain(String::new()), "hub@example.com", "run-1")
    };
    let message = built(json!({ "To": "a@example.com; B <b@example.com>,c@example.com;", "Subject": "hot\r\nBcc: d@example.com" })).unwrap();
    assert_eq!(message.envelope().to().len(), 3);
    let text = String::from_utf8(message.formatted()).unwrap();
    assert!(!text.contains("\nBcc") && text.contains("Message-ID: <run-1@example.com>"), "{text}");
    for (fields, expected) in [
        (json!({ "To": "a@example.com\r\nBcc: d@example.com" }), "is not a mail address"),
        (json!({ "To": " ; " }), "the mail has no recipient"),
        (json!({ "To": "a@example.com", "Attachments": [{ "Name": "a", "ContentBytes": "?" }] }), "Base64"),
    ] {
        let failure = built(fields).unwrap_err();
        assert!(failure.message.contains(expected) && !failure.is_transient, "{failure:?}");
    }
}

#[test]
fn an_approval_link_precedes_the_body_and_names_its_choice() {
    let message = json!({ "Subject": "<script>", "Options": " <b>&\"now\" ,", "Body": "<!--" }).into();
    let signed = |_: &str| "https://hub/callback?sig=1".to_owned();
    let Ok(Body::Html(mail)) = approval::mail_body(&message, "a+b@example.com", &signed) else {
        panic!("no HTML")
    };
    assert!(!mail.contains("<b>") && mail.ends_with("</a></p><div><!--</div>"), "{mail}");
    let text = html::to_text(&mail);
    let query = text.split_once("/callback?").unwrap().1.split_once('>').unwrap().0;
    assert!(query.ends_with("&sig=1"), "{query}");
    let choice = Choice::of(query).unwrap();
    let page = String::from_utf8_lossy(choice.page().body()).into_owned();
    assert!(page.contains("&lt;script&gt;") && !page.contains("<b>"), "{page}");
    let expected = json!({ "SelectedOption": "<b>&\"now\"", "UserEmailAddress": "a+b@example.com" });
    assert_eq!(choice.outputs()["body"].to_serde(), expected);
    assert!(Choice::of("sig=1").is_none());
}

#[test]
fn character_references_are_decoded_once() {
    let markup = "&deg;&#176;&#xB0; &yuml;&euro;&nbsp;&amp;deg; R&D; &#0; &";
    assert_eq!(html::to_text(markup), "°°° ÿ€ &deg; R&D; &#0; &");
}

#[test]
fn html_becomes_readable_text() {
    let markup = "<style>p{}</style><P class=\"a\">1 < 2 &amp;lt;<br/>see <a href='http://a/?b&amp;c'>this</a></P><li>x</li>";
    assert_eq!(html::to_text(markup), "1 < 2 &lt;\nsee this <http://a/?b&c>\n- x");
}

#[test]
fn a_teams_message_finds_its_channel_and_stays_text_in_slack() {
    let channels = [("19:a@thread".to_owned(), "http://chat/a".to_owned())].into();
    let connection = Chat { url: String::new(), channels, format: ChatFormat::Slack };
    let post = |channel: &str| {
        let body = json!({ "subject": "Hot", "body": { "content": "<p>&lt;!channel&gt;</p>" } });
        let path = format!("/v3/beta/teams/t/channels/{channel}/messages");
        chat::http_inputs(&connection, &json!({ "path": path, "body": body }).into())
    };
    let expected =
        json!({ "method": "POST", "uri": "http://chat/a", "body": { "text": "Hot\n&lt;!channel&gt;" } });
    assert_eq!(post("19%253Aa%2540thread").unwrap().to_serde(), expected);
    assert!(post("other").unwrap_err().message.contains("\"other\""));
}

#[test]
fn wrong_parameters_of_hub_actions_are_named() {
    for (action, parameters, expected) in [
        (HubAction::GetTwin, json!({ "deviceId": null }), "deviceId is empty"),
        (HubAction::GetTwin, json!({ "device": "a" }), "deviceId is required"),
        (HubAction::UpdateTwin, json!({ "deviceId": "a", "tags": "{}" }), "tags must be an object"),
        (HubAction::SendCommand, json!({ "deviceId": "a", "ttlSeconds": -1 }), "ttlSeconds must be"),
        (HubAction::RaiseAlarm, json!({ "deviceId": "a" }), "name is required"),
        (
            HubAction::RaiseAlarm,
            json!({ "deviceId": "a", "name": "n", "severity": "high" }),
            "severity must be",
        ),
        (HubAction::SendEvent, json!({ "body": 1, "bodyBase64": "" }), "either body or bodyBase64"),
        (
            HubAction::SendRealtime,
            json!({ "hubName": "h", "target": "t", "userId": null }),
            "userId is empty",
        ),
    ] {
        let failure = HubCall::new(action, &parameters.into()).err().unwrap();
        assert!(failure.message.contains(expected), "{failure:?}");
    }
}

#[test]
fn an_alarm_can_have_each_severity_that_the_editor_offers() {
    let field = HubAction::RaiseAlarm.parameters().iter().find(|field| field.name == "severity").unwrap();
    let given = field.choices.iter().map(|choice| (json!(choice.to_uppercase()), *choice));
    for (severity, expected) in given.chain([(json!(null), "warning")]) {
        let parameters = json!({ "deviceId": 7, "name": "leak", "severity": severity });
        let Ok(HubCall::RaiseAlarm(alarm)) = HubCall::new(HubAction::RaiseAlarm, &parameters.into()) else {
            panic!("{expected} is refused")
        };
        assert_eq!(
            (alarm.device.as_str(), alarm.name.as_str(), alarm.description.as_str()),
            ("7", "leak", "")
        );
        assert_eq!(json!(alarm.severity), expected);
    }
}

#[test]
fn only_managed_stream_connectors_use_base64() {
    for inputs in [
        json!({ "path": "/alarms/messages", "body": { "ContentData": "aG90", "SessionId": 7 } }),
        json!({ "parameters": { "eventHubName": "alarms", "partitionKey": "7", "eventDatas": [{ "contentData": "hot" }] } }),
    ] {
        let Ok(Effect::Events { stream, events }) = stream::send(&Stream::default(), &inputs.into()) else {
            panic!("no events")
        };
        assert_eq!(
            (stream.as_str(), events[0]["bodyBase64"].as_str(), events[0]["partitionKey"].as_str()),
            ("alarms", Some("aG90"), Some("7"))
        );
    }
    let record = Value::from(json!({ "deviceId": "a", "body": [1] }));
    let received = |shape| stream::trigger_body(shape, &record, b"[1]").to_serde();
    assert_eq!(received(ReceiveShape::ServiceBus)["ContentData"], "WzFd");
    assert_eq!(received(ReceiveShape::ServiceBusBuiltIn)[0]["contentData"], json!([1]));
    assert_eq!(received(ReceiveShape::EventHubs)[0]["ContentData"], json!([1]));
}
