//! The expressions and templates of routes, evaluated for a message whose body is part of the input.

use fleetline_batch::RecordRef;
use fleetline_routes::setting::{Route, Routing};
use fleetline_routes::{Counts, Message, Origin, Output, Rules, Template};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde_json::Value;

use crate::{Seen, Target};

pub(crate) const RULES: Target = Target {
    name: "route-rule",
    about: "a route selects JSON objects, an output survives being stored, and a template makes no reserved topic",
    run: rules,
    seeds,
    len_max: 512,
    quick: 10_000,
};

/// The input has five lines: a condition, `each`, `select`, a template and the body.
fn rules(data: &[u8], seen: &mut Seen) {
    let mut lines = data.splitn(5, |byte| *byte == b'\n');
    let [condition, each, select, template] =
        [(); 4].map(|()| String::from_utf8_lossy(lines.next().unwrap_or_default()).into_owned());
    let route = Route { condition, each, select, endpoint_names: vec!["e".to_owned()], ..Route::default() };
    let Ok(rules) = Rules::new(&Routing { routes: vec![route], ..Routing::default() }, "e", "hub") else {
        return seen.mark("invalid", 0);
    };
    let properties: [(&[u8], &[u8]); 1] = [(b"level", b"high")];
    let record =
        RecordRef { properties: &properties, body: lines.next().unwrap_or_default(), ..RecordRef::default() };
    let message = Message {
        origin: Origin::Devices,
        partition: PartitionId(0),
        offset: Offset(0),
        enqueued: TimestampMs(0),
        record: record.alone().unwrap(),
    };
    let mut outputs = Vec::new();
    rules.evaluate(&message, fleetline_routes::Inputs::default(), &mut outputs, &mut Counts::default());
    seen.count("outputs", outputs.len());
    let template = Template::parse(&template).ok();
    for output in &outputs {
        assert!(output.selected.is_none() || output.json_body().unwrap().get().starts_with('{'));
        let stored: Value = serde_json::to_value(output).unwrap();
        assert_eq!(serde_json::from_value::<Output>(stored).unwrap().to_json(), output.to_json());
        let topic = template.as_ref().and_then(|template| template.render_topic(output).ok());
        seen.mark("topic", usize::from(topic.is_some()));
        assert!(topic.is_none_or(|topic| !topic.is_empty() && !topic.starts_with('$')));
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "level = 'high' AND NOT is_defined({$dt-subject})\n\n\na/${level}\nON",
        "$body.t > 1 OR $twin.tags.a = 1\n\n$body.t * 2 AS t, $enqueuedTime, $body\n${t}/${$body.s}\n{\"t\":2,\"s\":\"x\"}",
        "$item.kw > 0\n$body.list\n$item.kw, upper($item.n[0]) AS n\n${n}\n{\"list\":[{\"kw\":1,\"n\":[\"a\"]},{\"kw\":2}]}",
        "$key != 'x'\n$body.a[*].b.*\n$parent.$key AS i, CASE WHEN $item > 1 THEN FORMAT_TIME($item, '%F %T', 'CET') ELSE TO_UTC(FROM_UNIXTIME($item, 'ms'), '+01:00') END AS t\n${i}\n{\"a\":[{\"b\":{\"c\":1,\"d\":2}}]}",
        "\n\nCOALESCE($body.x, AS_STRING(ROUND($body.n, 1))) AS n, HEX_TO_NUMBER(BASE64_TO_HEX(TO_BASE64($body.n))) AS h\n${n}\n{\"n\":1.25}",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}
