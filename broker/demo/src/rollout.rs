//! Two firmware rollouts to some of the aircraft: a good version, and then a bad version that stops its own rollout.
//!
//! The aircraft use hawkBit's device API with their own tokens, as SWUpdate would. The bad version "hangs at boot": an
//! aircraft that installs it never reports again, and the hub counts that silence as a failure.
//!
//! Invariant: the outcomes don't depend on the machine's speed. Only the bad version has a short `within`, and the demo
//! opens the second stage itself when the hub allows it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use data_encoding::HEXLOWER;
use fleetline_cli::{Call, CliError, Rest};
use fleetline_types::cause::Cause;
use fleetline_updates::token;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::recording::Recording;
use crate::retry;
use crate::terminal::Line;

const UPDATE: &str = "transponder";
const GOOD_VERSION: &str = "1.1.0";
const BAD_VERSION: &str = "1.2.0";
/// The console's bar names a rollout that has stopped itself, so this name tells a visitor that nothing is wrong.
const BAD_ROLLOUT: &str = "deliberately-bad-firmware";
/// The aircraft that have an update client.
const AIRCRAFT_MAX: usize = 40;
/// How often the demo looks for aircraft that have registered.
const REGISTRATION_PAUSE: Duration = Duration::from_secs(2);
/// The pause between two polls of any aircraft.
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// Runs both rollouts, and prints their progress. A second run of the demo continues them. Never returns.
pub(crate) async fn show(mut rest: Rest, recording: &Recording, line: &Line) {
    let first = recording.flights.iter().take(AIRCRAFT_MAX);
    let aircraft: BTreeSet<&str> = first.map(|flight| flight.device.as_str()).collect();
    let shown = async {
        let mut clients = Clients { tokens: BTreeMap::new(), hanging: BTreeSet::new() };
        // An aircraft has no identity before its first flight.
        while clients.tokens.len() * 2 <= aircraft.len() {
            sleep(REGISTRATION_PAUSE).await;
            clients.start(&mut rest, &aircraft).await?;
        }
        let bad = Call::new(Method::GET, &["hub", "rollouts", &rollout_name(BAD_VERSION)]);
        if retry::find(&mut rest, bad).await?.is_none() {
            roll_out(&mut rest, &mut clients, GOOD_VERSION, line).await?;
        }
        roll_out(&mut rest, &mut clients, BAD_VERSION, line).await
    };
    if let Err(error) = shown.await {
        line.step_done("rollout", &format!("the firmware rollouts are not shown: {error}"));
    }
    std::future::pending().await
}

fn rollout_name(version: &str) -> String {
    if version == BAD_VERSION { BAD_ROLLOUT.to_owned() } else { format!("{UPDATE}-{version}") }
}

async fn roll_out(
    rest: &mut Rest,
    clients: &mut Clients,
    version: &str,
    line: &Line,
) -> Result<(), CliError> {
    let name = rollout_name(version);
    let request = |method| Call::new(method, &["hub", "rollouts", &name]);
    if retry::find(rest, request(Method::GET)).await?.is_none() {
        let image = format!("{UPDATE} firmware {version}\n").repeat(100);
        let sha256 = HEXLOWER.encode(digest(&SHA256, image.as_bytes()).as_ref());
        let upload = Call::new(Method::PUT, &["hub", "updates", UPDATE, version]).query("sha256", &sha256);
        // The hub accepts the same file and the same plan again.
        retry::call(rest, upload.bytes(image.into())).await?;
        retry::call(rest, request(Method::PUT).json(&plan(version))).await?;
    }
    let mut shown_stage = Value::Null;
    loop {
        let rollout = retry::call(rest, request(Method::GET)).await?.json()?;
        if let Some(outcome) = outcome(&rollout, clients.tokens.len()) {
            line.step_done("rollout", &format!("{UPDATE} {version}: {outcome}"));
            return Ok(());
        }
        if rollout["stage"] != shown_stage {
            shown_stage = rollout["stage"].clone();
            let text =
                format!("{UPDATE} {version}: stage {shown_stage} of 2 is open; see Rollouts in the console");
            line.step_done("rollout", &text);
        }
        if rollout["detail"].as_str().is_some_and(|detail| Cause::AwaitsOperator.is_in(detail)) {
            // A conflict means that the stage is open already, or is on hold again.
            let advance = Call::new(Method::POST, &["hub", "rollouts", &name, "advance"]);
            if retry::call_tolerating(rest, advance, StatusCode::CONFLICT).await?.is_some() {
                continue;
            }
        }
        clients.poll_all(rest).await;
    }
}

fn plan(version: &str) -> Value {
    // Aircraft never finish the bad version, so a short time only shows the stop sooner.
    let within = if version == BAD_VERSION { "10s" } else { "30d" };
    json!({
        "update": format!("{UPDATE} {version}"),
        "target": format!("properties.reported.attributes.equipment = '{UPDATE}'"),
        "within": within,
        "stages": [{ "percent": 25, "wait": "manual" }, { "percent": 100 }],
        "stop": { "failedPercent": 50, "minDevices": 3 },
    })
}

/// How a rollout has ended, once it has.
fn outcome(rollout: &Value, aircraft: usize) -> Option<String> {
    let detail = rollout["detail"].as_str().unwrap_or_default();
    if rollout["status"] != "running" {
        return Some(detail.to_owned());
    }
    // The counts lack a partition that doesn't answer, and an aircraft whose offer is being tried again.
    let succeeded = rollout["devices"]["succeeded"].as_u64()?;
    (succeeded >= aircraft as u64).then(|| format!("{succeeded} of {aircraft} aircraft have installed it"))
}

/// The update clients of the aircraft.
struct Clients {
    tokens: BTreeMap<String, String>,
    /// The aircraft that have installed the bad version.
    hanging: BTreeSet<String>,
}

impl Clients {
    /// Starts the clients of the aircraft that have an identity. Each reports its equipment, which the rollouts target.
    async fn start(&mut self, rest: &mut Rest, aircraft: &BTreeSet<&str>) -> Result<(), CliError> {
        for device in aircraft {
            if self.tokens.contains_key(*device) {
                continue;
            }
            let Some(identity) = retry::find(rest, Call::new(Method::GET, &["devices", device])).await?
            else {
                continue;
            };
            let identity = identity.json()?;
            let key = identity["authentication"]["symmetricKey"]["primaryKey"].as_str();
            let Some(token) = key.filter(|_| identity["status"] == "enabled").and_then(token::derive) else {
                continue;
            };
            self.tokens.insert((*device).to_owned(), token);
            let attributes = json!({ "data": { "equipment": UPDATE } });
            retry::call(rest, self.request(Method::PUT, device, &["configData"])?.json(&attributes)).await?;
        }
        Ok(())
    }

    async fn poll_all(&mut self, rest: &mut Rest) {
        let devices: Vec<String> = self.tokens.keys().cloned().collect();
        for device in devices {
            sleep(POLL_PAUSE).await;
            // Like a real client, an aircraft tries again at its next poll.
            if !self.hanging.contains(&device)
                && let Err(error) = self.poll(rest, &device).await
            {
                tracing::debug!(device, %error, "an aircraft's poll for updates has failed");
            }
        }
    }

    /// Installs the update that the hub offers, if there is one.
    async fn poll(&mut self, rest: &mut Rest, device: &str) -> Result<(), CliError> {
        let answer = rest.call(self.request(Method::GET, device, &[])?).await?.json()?;
        let Some(link) = answer["_links"]["deploymentBase"]["href"].as_str() else { return Ok(()) };
        let id = link.rsplit('/').next().unwrap_or_default();
        let action = rest.call(self.request(Method::GET, device, &["deploymentBase", id])?).await?.json()?;
        let chunk = &action["deployment"]["chunks"][0];
        let file = chunk["artifacts"][0]["filename"].as_str().unwrap_or_default();
        rest.call(self.request(Method::GET, device, &["softwaremodules", id, "artifacts", file])?).await?;
        if chunk["version"] == BAD_VERSION {
            self.hanging.insert(device.to_owned());
            return Ok(());
        }
        let feedback = json!({ "status": { "execution": "closed", "result": { "finished": "success" } } });
        rest.call(self.request(Method::POST, device, &["deploymentBase", id, "feedback"])?.json(&feedback))
            .await?;
        Ok(())
    }

    fn request(&self, method: Method, device: &str, path: &[&str]) -> Result<Call, CliError> {
        let token = self.tokens.get(device).map_or("", String::as_str);
        Call::new(method, &[&["DEFAULT", "controller", "v1", device], path].concat())
            .header(AUTHORIZATION, &format!("TargetToken {token}"))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_updates::plan::{Plan, Wait};

    use super::*;

    #[test]
    fn slow_aircraft_cannot_stop_the_good_version() {
        let good = Plan::parse(&plan(GOOD_VERSION).to_string()).unwrap();
        assert!(good.within.duration() >= Duration::from_secs(24 * 3600));
        assert_eq!(good.wait_after(0), Wait::Manual, "the second stage must not wait for `within`");
    }

    #[test]
    fn partial_counts_do_not_end_a_rollout() {
        let rollout = json!({ "status": "running", "detail": "complete", "devices": { "succeeded": 20 } });
        assert_eq!(outcome(&rollout, 21), None);
        assert_eq!(outcome(&rollout, 20).unwrap(), "20 of 20 aircraft have installed it");
    }
}
