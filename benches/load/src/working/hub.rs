//! Fleetline in the group `working`: starts the nodes, and adds the reader of each step.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use fleetline_cli::{Call, Rest};
use fleetline_client::{Client, partition_of_key};
use fleetline_realtime_protocol::access_key::AccessKey;
use http::Method;
use serde_json::json;

use super::readers::{GROUP, Readers, WEBHOOK};
use super::step::Step;
use super::{browser, function, twins};
use crate::catch_up::reader::read_as_member;
use crate::health::hub::{set_rules, telemetry, wait_for_alarms, with_devices};
use crate::live::apps::Kind;
use crate::live::toolchain::install_worker;
use crate::load::DRAIN;
use crate::mqtt::brokers::{Brokers, Wanted};
use crate::mqtt::dial;
use crate::process::Servers;
use crate::quiet::counts::Counts;
use crate::routes::hub::{LISTENERS, set_routing};
use crate::routes::receiver::Receiver;
use crate::{Outcome, fleetline, live, routes};

const RULE: &str = "hot";

pub struct Hub {
    rest: Rest,
    client: Client,
    /// The HTTP listener of each node.
    http: Vec<SocketAddr>,
    signalr_key: AccessKey,
    /// The number of devices that send telemetry. Those that update their twins follow them.
    devices: usize,
    /// The webhook closes when it is dropped.
    webhook: Option<Receiver>,
}

impl Hub {
    pub async fn start(binary: &Path, wanted: Wanted, ack_delay_ms: Option<u32>) -> Outcome<(Brokers, Hub)> {
        let mut servers = Servers::new()?;
        servers.environment.extend(ack_delay_ms.map(|ms| ("FLEETLINE_ACK_DELAY", format!("{ms}ms").into())));
        let listeners = [&LISTENERS[..], &["--http-plain-listen"]].concat();
        let options = install_worker(Kind::Python)?;
        let Wanted { nodes, partitions, devices, .. } = wanted;
        let mut cluster =
            fleetline::start_binary(servers, binary, nodes, partitions, &listeners, &options).await?;
        let http =
            cluster.listeners.iter().map(|node| node[LISTENERS.len()].parse()).collect::<Result<_, _>>()?;
        let signalr_key = live::hub::access_key(&mut cluster).await?;
        let client = cluster.client.clone();
        let (mut brokers, rest) =
            with_devices(routes::hub::Hub::of(cluster).await?, devices + twins::DEVICES).await?;
        brokers.wait_all_accept().await?;
        Ok((brokers, Hub { rest, client, http, signalr_key, devices, webhook: None }))
    }

    /// Adds what this step has more than the previous step. `per_s` is the rate of the telemetry.
    pub async fn add(
        &mut self,
        step: Step,
        per_s: u32,
        brokers: &Brokers,
        readers: &mut Readers,
    ) -> Outcome<()> {
        let root = brokers.servers.root();
        match step {
            Step::Ingest => Ok(()),
            Step::Group => self.add_group(readers),
            Step::Route => self.add_route(readers).await,
            Step::Alarm => set_rules(&mut self.rest, &json!({ RULE: { "when": "$body.temp > 80" } })).await,
            Step::Function => readers
                .add_function(function::deploy_silent(&mut self.rest, &self.client, root, &self.http).await?),
            Step::SignalR => self.add_browsers(root, readers).await,
            Step::Twins => twins::start(brokers, self.devices, per_s, readers).await,
        }
    }

    fn add_group(&self, readers: &mut Readers) -> Outcome<()> {
        let inbox = readers.inbox(GROUP)?;
        readers.spawn(read_as_member(self.client.clone(), "bench".to_owned(), move |batch| {
            for record in batch.records() {
                inbox.receive(&record?.body);
            }
            Ok(())
        }));
        Ok(())
    }

    async fn add_route(&mut self, readers: &mut Readers) -> Outcome<()> {
        let inbox = readers.inbox(WEBHOOK)?;
        let webhook = self.webhook.insert(Receiver::visiting(move |body| inbox.receive(body)).await?);
        let routing = json!({
            "routes": [{ "name": "all", "source": "DeviceMessages", "endpointNames": ["bench"] }],
            "endpoints": { "bench": { "kind": "webhook", "url": webhook.url } },
        });
        set_routing(&mut self.rest, &routing).await
    }

    /// Replaces the app without outputs. A new version of it would share the first messages with the old version.
    async fn add_browsers(&mut self, root: &Path, readers: &mut Readers) -> Outcome<()> {
        readers.remove_function();
        self.rest
            .call(Call::new(Method::DELETE, &["functions", "apps", function::SILENT]).confirmed()?)
            .await?;
        function::deploy_forwarding(&mut self.rest, &self.client, root).await?;
        for node in &self.http {
            browser::connect(*node, &live::hub::opening(&self.signalr_key, *node), readers).await?;
        }
        Ok(())
    }

    /// Raises and clears an alarm in each partition. The hub evaluates a partition's messages in order, so it has then
    /// evaluated all earlier messages.
    ///
    /// # Errors
    /// When the alarms don't follow, or the rule has skipped a message.
    pub async fn check_alarm_rule(&mut self, servers: &Servers) -> Outcome<()> {
        let partitions = self.client.partitions().len() as u32;
        let by_partition: BTreeMap<_, _> = (0..self.devices)
            .map(|number| (partition_of_key(dial::device(number).as_bytes(), partitions).0, number))
            .collect();
        for (temp, alarms) in [(99, by_partition.len()), (20, 0)] {
            for device in by_partition.values() {
                self.rest.call(telemetry(*device, temp)).await?;
            }
            let waited = tokio::time::timeout(DRAIN, wait_for_alarms(&mut self.rest, RULE, alarms)).await;
            waited.map_err(|_| format!("the alarm rule doesn't reach {alarms} active alarms"))??;
        }
        let skipped = Counts::read(servers)?.total("fleetline_alarm_skipped_messages_total");
        if skipped > 0.0 {
            Err(format!("the alarm rule has skipped {skipped} messages").into())
        } else {
            Ok(())
        }
    }
}
