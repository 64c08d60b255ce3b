//! Tests routes without delivering anything: on a message from the request, or on the messages in the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::{Action, Resource};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_hub::twin_secrets;
use fleetline_hub::viewer::Viewer;
use fleetline_routes::setting::{self, BuiltIn, ROUTING, Routing};
use fleetline_routes::{FALLBACK_ROUTE, Origin, Output, Rules, testing};
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::{BODY_BYTES_MAX, read_json};
use crate::destination::hub_name;
use crate::endpoints::preview::Preview;
use crate::partitions;
use crate::progress::RouteReport;
use crate::route_matching::{Selection, Selector};
use crate::service::Delivery;
use crate::sparkplug_births::{BirthSource, TrialBirths};
use crate::window_cache::Windows;

const READ_BYTES: u64 = 256 << 10;
/// A test on stored messages ends after this time.
const TEST_TIME: Duration = Duration::from_secs(20);
const SAMPLES_MAX: usize = 100;
/// The bytes of all samples of one endpoint, beyond which no further sample is added.
const SAMPLE_BYTES_MAX: usize = 256 << 10;
/// The parsed samples of all endpoints get this fraction of the memory for one body, because the response copies them.
const SAMPLE_MEMORY_DIVISOR: usize = 16;
/// The JSON that replaces the body of a sample beyond that.
const OMITTED_BODY: &str = r#""(not shown, because of the node's memory limit)""#;

/// `POST /routing/routes/$testall`.
pub(super) async fn all_routes(delivery: Arc<Delivery>, mut request: RestRequest) -> RestResult {
    let body = request.read_body(BODY_BYTES_MAX).await?;
    let settings = delivery.devices.settings();
    let now = TimestampMs(delivery.devices.now_ms());
    let result = testing::test_all(settings.get(&ROUTING), &body, now);
    Ok(json_response(StatusCode::OK, &result.map_err(RestError::invalid)?))
}

/// `POST /routing/routes/$testnew`.
pub(super) async fn new_route(delivery: Arc<Delivery>, mut request: RestRequest) -> RestResult {
    let body = request.read_body(BODY_BYTES_MAX).await?;
    let result = testing::test_new(&body, TimestampMs(delivery.devices.now_ms()));
    Ok(json_response(StatusCode::OK, &result.map_err(RestError::invalid)?))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Question {
    routing: Option<Value>,
    #[serde(deserialize_with = "fleetline_settings::text_values::milliseconds")]
    since_ms: u64,
    samples: usize,
    max_records: u64,
}

impl Default for Question {
    fn default() -> Question {
        Question { routing: None, since_ms: 60 * 60 * 1000, samples: 3, max_records: 100_000 }
    }
}

/// The setting that a `PUT` of this value would store.
fn proposed(mut value: Value, settings: &HubSettings, now_ms: u64) -> Result<Routing, RestError> {
    let current = settings.json(&ROUTING);
    ROUTING.parse_texts(&mut value);
    ROUTING.complete(&mut value, &current, &mut String::new);
    let problems =
        [ROUTING.new_problems(&value, &current), settings.missing_targets(&ROUTING, &value)].concat();
    let problems: Vec<String> = problems.iter().take(10).map(ToString::to_string).collect();
    if !problems.is_empty() {
        return Err(RestError::invalid(problems.join("\n")));
    }
    let mut value = ROUTING.to_stored(value, &current);
    setting::stamp(&mut value, &current, now_ms);
    serde_json::from_value(value).map_err(|error| RestError::invalid(format!("routing: {error}")))
}

/// The messages that one endpoint would have received.
struct Tally {
    name: String,
    rules: Rules,
    preview: Preview,
    /// A request may hold secrets of twins in a form in which they can't be hidden.
    shows_requests: bool,
    births: TrialBirths,
    origins: Vec<Origin>,
    routes: BTreeMap<String, RouteReport>,
    outputs: usize,
    defects: usize,
    samples: Vec<Value>,
    sample_bytes: usize,
}

impl Tally {
    fn new(
        routing: &Routing,
        name: &str,
        hub_name: &str,
        shows_requests: bool,
        births: TrialBirths,
    ) -> Result<Tally, RestError> {
        let rules =
            Rules::new(routing, name, hub_name).map_err(|error| RestError::invalid(error.to_string()))?;
        Ok(Tally {
            name: name.to_owned(),
            origins: rules.origins(),
            rules,
            preview: Preview::of(&routing.endpoints[name].kind).map_err(RestError::invalid)?,
            shows_requests,
            births,
            routes: BTreeMap::new(),
            outputs: 0,
            defects: 0,
            samples: Vec::new(),
            sample_bytes: 0,
        })
    }

    fn add(&mut self, selection: &Selection, samples: usize, memory: &mut usize) {
        for (route, count) in selection.counts.iter() {
            let sum = self.routes.entry(route.to_owned()).or_default();
            sum.matched += count.matched;
            sum.errors += count.errors;
        }
        self.outputs += selection.outputs.len();
        for output in &selection.outputs {
            let request = self.preview.request(output);
            self.defects += usize::from(request.is_err());
            if self.samples.len() < samples && self.sample_bytes < SAMPLE_BYTES_MAX {
                self.sample_bytes += output.size();
                let mut sample = json!({ "route": &*output.route, "defect": request.as_ref().err(), "message": shown(output, memory) });
                if let Some(request) = request.ok().flatten().filter(|_| self.shows_requests) {
                    self.sample_bytes += request["body"].as_str().map_or(0, str::len);
                    sample["request"] = request;
                }
                self.samples.push(sample);
            }
        }
    }
}

/// The message of a sample. Its body is subtracted from the free `memory`, or left out.
fn shown(output: &Output, memory: &mut usize) -> Value {
    let Some(rest) = memory.checked_sub(output.parsed_bytes()) else {
        return Output { selected: Some(OMITTED_BODY.into()), ..output.clone() }.to_json();
    };
    *memory = rest;
    output.to_json()
}

/// A test on stored messages.
struct Trial<'a> {
    delivery: &'a Delivery,
    tallies: Vec<Tally>,
    since: TimestampMs,
    viewer: Viewer,
    samples: usize,
    /// The memory that is left for the bodies of samples.
    sample_memory: usize,
    deadline: Instant,
    records: u64,
    is_complete: bool,
}

impl Trial<'_> {
    /// Evaluates at most `quota` records of a partition. Records that arrive meanwhile are left out.
    async fn read(&mut self, partition: PartitionId, origin: &Origin, quota: u64) -> Result<(), HubError> {
        let hub = self.delivery.cluster.hub();
        let mut next = hub.resolve(partition, ReadFrom::Time(self.since)).await?;
        let end = hub.resolve(partition, ReadFrom::Latest).await?;
        let gaps = hub.gaps(partition, end).await?;
        let stop = end.min(gaps.forward(next, quota));
        let new = |_| (Windows::of_test(self.delivery.cluster.clone(), next..stop), Offset(0));
        let mut states: Vec<(Windows, Offset)> = (0..self.tallies.len()).map(new).collect();
        while next < stop && Instant::now() < self.deadline {
            let mut page = Page::read(&*hub, partition, next, READ_BYTES, Duration::from_secs(1)).await?;
            page.next = page.next.min(stop).max(page.first);
            // The first page of a window reads the whole window.
            let Ok(evaluated) = timeout_at(self.deadline, self.evaluate(&page, origin, &mut states)).await
            else {
                break;
            };
            evaluated?;
            self.records += gaps.count(page.first..page.next);
            next = page.next;
        }
        self.is_complete &= next >= end;
        Ok(())
    }

    /// `states` has the windows of each endpoint in the page's partition, and the first record that it hasn't counted.
    async fn evaluate(
        &mut self,
        page: &Page,
        origin: &Origin,
        states: &mut [(Windows, Offset)],
    ) -> Result<(), HubError> {
        for (tally, (windows, counted)) in self.tallies.iter_mut().zip(states) {
            let mut from = page.first;
            while from < page.next && tally.origins.contains(origin) {
                let selector = Selector {
                    births: BirthSource::Trial(&tally.births),
                    windows: Some(&*windows),
                    viewer: self.viewer,
                    count_from: *counted,
                    ..Selector::new(&*self.delivery.devices, &tally.rules, origin)
                };
                let selection = selector.select(page, from).await?;
                tally.add(&selection, self.samples, &mut self.sample_memory);
                *counted = (*counted).max(selection.counted_until());
                from = selection.next;
            }
        }
        Ok(())
    }

    fn result(&self, routing: &Routing) -> Value {
        let names = routing.routes.iter().map(|route| route.name.as_str());
        let names = names.chain((routing.built_in == BuiltIn::Routed).then_some(FALLBACK_ROUTE));
        let route = |name: &str| {
            // All endpoints of a route have the same counts.
            let count =
                self.tallies.iter().find_map(|tally| tally.routes.get(name)).copied().unwrap_or_default();
            json!({ "name": name, "matched": count.matched, "errors": count.errors })
        };
        let endpoint = |tally: &Tally| json!({ "name": tally.name, "outputs": tally.outputs, "defects": tally.defects, "samples": tally.samples });
        json!({
            "records": self.records,
            "isComplete": self.is_complete,
            "routes": names.map(route).collect::<Value>(),
            "endpoints": self.tallies.iter().map(endpoint).collect::<Value>(),
        })
    }
}

/// `POST /routing/test`.
pub(super) async fn on_stored_messages(delivery: Arc<Delivery>, mut request: RestRequest) -> RestResult {
    let question: Question = read_json(&mut request).await?;
    let lacks_stream =
        |value: &Value| !delivery.devices.settings().missing_targets(&ROUTING, value).is_empty();
    if question.routing.as_ref().is_some_and(lacks_stream) {
        // Another node may have just created the stream.
        delivery.cluster.latest_settings().await?;
    }
    let settings = delivery.devices.settings();
    let now_ms = delivery.devices.now_ms();
    let routing = match question.routing {
        Some(value) => proposed(value, &settings, now_ms)?,
        None => settings.get(&ROUTING).clone(),
    };
    let viewer = Viewer::of(&request.principal);
    // Such routes would find no passwords, so the result would be misleading.
    if !viewer.sees_secrets() && twin_secrets::mentions_registries(&json!(routing).to_string()) {
        let text =
            "a test of routes that read registry credentials needs the action devices/read or twins/write";
        return Err(RestError::new(StatusCode::UNAUTHORIZED, text));
    }
    let tally = |name: &String| {
        Tally::new(
            &routing,
            name,
            hub_name(&settings.host_name),
            viewer.sees_secrets(),
            TrialBirths::new(delivery.devices.clone()),
        )
    };
    let tallies = routing.endpoints.keys().map(tally).collect::<Result<Vec<Tally>, RestError>>()?;
    // Even the number of matches reveals the content of messages.
    let reads_topics = tallies.iter().any(|tally| tally.origins.contains(&Origin::Topics));
    if reads_topics && !request.principal.may(Action::ListenMqtt, Resource::Hub) {
        let text = "a test of routes that read MQTT topics needs the action mqtt/listen";
        return Err(RestError::new(StatusCode::UNAUTHORIZED, text));
    }
    let mut sources = partitions::all(&*delivery.cluster);
    sources.retain(|(_, origin)| tallies.iter().any(|tally| tally.origins.contains(origin)));

    let Ok(_permit) = tokio::time::timeout(TEST_TIME, delivery.tests.acquire()).await else {
        return Err(RestError::unavailable("this node is busy with other route tests"));
    };
    let mut trial = Trial {
        delivery: &delivery,
        tallies,
        since: TimestampMs(now_ms.saturating_sub(question.since_ms)),
        viewer,
        samples: question.samples.min(SAMPLES_MAX),
        sample_memory: delivery.devices.memory_pool().parse_limit() / SAMPLE_MEMORY_DIVISOR,
        deadline: Instant::now() + TEST_TIME,
        records: 0,
        is_complete: true,
    };
    for (done, (partition, origin)) in sources.iter().enumerate() {
        // A partition with few records leaves more to the following partitions.
        let quota =
            question.max_records.saturating_sub(trial.records).div_ceil((sources.len() - done) as u64);
        trial.read(*partition, origin, quota).await?;
    }
    Ok(json_response(StatusCode::OK, &viewer.json(trial.result(&routing))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::output;

    #[test]
    fn samples_share_their_memory() {
        // This takes 42 kB when it is parsed.
        let large = format!("[{}]", vec![r#"{"v":0}"#; 60].join(","));
        let mut memory = 64 << 10;
        let bodies = [large.as_str(), large.as_str(), "[]"]
            .map(|body| shown(&output(0, "d", body), &mut memory)["body"].to_string());
        assert_eq!(bodies, [large.as_str(), OMITTED_BODY, "[]"]);
    }
}
