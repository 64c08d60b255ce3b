//! The state that all parts of the functions service share on one node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use fleetline_bindings::delivery::OutputSender;
use fleetline_bindings::signalr_api::RealtimeOut;
use fleetline_delivery::owners::OwnerKind;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::named_streams::NamedStream;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::Hub;
use fleetline_runtime::losses;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_runtime::retry::Retry;
use fleetline_types::PartitionId;
use fleetline_worker::{LogLevel, LogLine};
use fleetline_workers::WorkerKind;
use parking_lot::Mutex;

use crate::durable::DurableClients;
use crate::external::External;
use crate::external::outages::Outages;
use crate::ids::hex;
use crate::logs::{AppLogs, KeptLine};
use crate::options::{FunctionsOptions, LocalOptions};
use crate::plain_groups::PlainGroups;
use crate::stats::FunctionStats;

/// Shows lines as they come, for local development.
pub type Printer = Arc<dyn Fn(&KeptLine) + Send + Sync>;

pub(crate) struct Core {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) hub: Arc<dyn Hub>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) realtime: Arc<dyn RealtimeOut>,
    pub(crate) outputs: Arc<OutputSender>,
    pub(crate) kinds: Vec<Arc<dyn WorkerKind>>,
    pub(crate) options: FunctionsOptions,
    /// A random ID of this process, which distinguishes its work from the work of an earlier process on the node.
    pub(crate) run: String,
    pub(crate) printer: OnceLock<Printer>,
    /// The name and the options of the app under local development.
    pub(crate) local: OnceLock<(String, LocalOptions)>,
    pub(crate) plain_groups: PlainGroups,
    pub(crate) external: External,
    pub(crate) outages: Outages,
    pub(crate) dead_letters: Arc<OwnerKind>,
    /// The URL under which clients reach this node, without a path.
    pub(crate) origin: OnceLock<String>,
    pub(crate) durable: DurableClients,
    failure_lines: LogLimit,
    stats: Mutex<BTreeMap<(String, String), Arc<FunctionStats>>>,
    logs: Mutex<BTreeMap<String, Arc<AppLogs>>>,
}

impl Core {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        realtime: Arc<dyn RealtimeOut>,
        kinds: Vec<Arc<dyn WorkerKind>>,
        options: FunctionsOptions,
        dead_letters: Arc<OwnerKind>,
    ) -> Arc<Core> {
        let hub = cluster.hub();
        let devices = cluster.devices();
        let mut random = [0; 8];
        devices.random(&mut random);
        Arc::new(Core {
            external: External::new(cluster.clone()),
            outages: Outages::default(),
            failure_lines: LogLimit::new(),
            origin: OnceLock::new(),
            local: OnceLock::new(),
            durable: DurableClients::default(),
            outputs: Arc::new(OutputSender::new(cluster.as_ref(), realtime.clone())),
            run: hex(&random),
            printer: OnceLock::new(),
            plain_groups: PlainGroups::default(),
            stats: Mutex::default(),
            logs: Mutex::default(),
            cluster,
            hub,
            devices,
            realtime,
            kinds,
            options,
            dead_letters,
        })
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.devices.now_ms()
    }

    /// The options of the app under local development, if that is this app.
    pub(crate) fn local_options(&self, app: &str) -> Option<&LocalOptions> {
        self.local.get().filter(|(name, _)| name == app).map(|(_, options)| options)
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.devices.partitions()).map(PartitionId)
    }

    /// The partitions of devices and of named streams. Functions keep checkpoints and state in both.
    pub(crate) fn all_partitions(&self) -> Vec<PartitionId> {
        self.partitions().chain(self.hub.streams().partitions()).collect()
    }

    /// The names of the named streams, in lower case.
    pub(crate) fn stream_names(&self) -> BTreeSet<String> {
        self.hub.streams().iter().map(|stream| stream.name.to_ascii_lowercase()).collect()
    }

    /// The named stream with this name, if it exists now.
    pub(crate) fn stream(&self, name: &str) -> Option<NamedStream> {
        self.hub.streams().get(name).cloned()
    }

    /// A random GUID.
    pub(crate) fn guid(&self) -> String {
        crate::ids::guid_of(&["random", &self.random_number().to_string(), &self.random_number().to_string()])
    }

    pub(crate) fn random_number(&self) -> u64 {
        let mut random = [0; 8];
        self.devices.random(&mut random);
        u64::from_le_bytes(random)
    }

    /// The host name that the hub has for itself.
    pub(crate) fn host_name(&self) -> String {
        self.devices.settings().host_name.clone()
    }

    /// The URL under which clients reach this node, without a path.
    pub(crate) fn origin(&self) -> String {
        self.origin.get().cloned().unwrap_or_else(|| format!("https://{}", self.host_name()))
    }

    /// The hub's name: the first label of its host name.
    pub(crate) fn hub_name(&self) -> String {
        self.host_name().split('.').next().unwrap_or_default().to_owned()
    }

    /// All names of a hub with these settings as an event hub, which AMQP consumers may use too. The hub's name comes first.
    pub(crate) fn event_hub_names_in(&self, settings: &HubSettings) -> Vec<String> {
        let hosts = settings.host_names.iter().chain(&settings.access.host_names);
        let labels = hosts.filter_map(|host| host.split('.').next()).map(str::to_owned);
        std::iter::once(self.hub_name()).chain(labels).collect()
    }

    pub(crate) fn stats(&self, app: &str, function: &str) -> Arc<FunctionStats> {
        let key = (app.to_owned(), function.to_owned());
        let mut stats = self.stats.lock();
        stats.entry(key).or_insert_with(|| Arc::new(FunctionStats::new(app, function))).clone()
    }

    pub(crate) fn logs(&self, app: &str) -> Arc<AppLogs> {
        let FunctionsOptions { log_lines, log_line_bytes, .. } = self.options;
        let make = || Arc::new(AppLogs::new(self.cluster.node().0, log_lines, log_line_bytes));
        self.logs.lock().entry(app.to_owned()).or_insert_with(make).clone()
    }

    /// Drops the statistics and logs of functions that no longer exist.
    pub(crate) fn keep_only(&self, is_there: impl Fn(&str, Option<&str>) -> bool) {
        self.stats.lock().retain(|(app, function), _| is_there(app, Some(function)));
        self.logs.lock().retain(|app, _| is_there(app, None));
        self.plain_groups.retain(|app| is_there(app, None));
    }

    /// Stores a log line, and prints it during local development.
    pub(crate) fn log(&self, app: &str, function: &str, line: LogLine) {
        if let Some(print) = self.printer.get() {
            print(&KeptLine {
                number: 0,
                at_ms: self.now_ms(),
                node: self.cluster.node().0,
                function: function.to_owned(),
                level: <&str>::from(line.level).to_owned(),
                invocation: line.invocation.clone(),
                message: line.message.clone(),
            });
        }
        self.logs(app).push(self.now_ms(), function, line);
    }

    /// Logs a line of the host. An error reaches the node's log too.
    pub(crate) fn say(&self, app: &str, function: &str, level: LogLevel, message: impl Into<String>) {
        let (category, message) = ("Host".to_owned(), message.into());
        if level == LogLevel::Error {
            self.log_failure(app, function, &message);
        }
        self.log(app, function, LogLine { invocation: None, level, category, message, is_system: true });
    }

    /// Writes a failure to the node's log, which collectors keep. Local development prints the app's own log instead.
    fn log_failure(&self, app: &str, function: &str, text: &str) {
        if self.printer.get().is_none()
            && let Some(suppressed) = self.failure_lines.allow((app, function))
        {
            let error = &text[..text.floor_char_boundary(self.options.log_line_bytes)];
            tracing::warn!(app, function, ?error, suppressed, "a function app has reported a failure");
        }
    }

    /// Logs a failed invocation with its stack trace. `invocation` describes it for the reader.
    pub(crate) fn say_failed(&self, app: &str, function: &str, invocation: &str, message: &str, stack: &str) {
        // The rest of the line is for the text around the failure.
        let text = crate::logs::with_stack(message, stack, self.options.log_line_bytes.saturating_sub(128));
        self.say(app, function, LogLevel::Error, format!("{invocation} failed: {text}"));
    }

    /// Counts and logs an output that the hub has rejected.
    pub(crate) fn output_refused(&self, app: &str, function: &str, reason: &str) {
        self.stats(app, function).effects_refused(1);
        let text = format!("an effect was refused: {reason}");
        self.log_failure(app, function, &text);
        self.say(app, function, LogLevel::Warning, text);
    }

    /// Stores the loss of rejected outputs that have no dead letters.
    pub(crate) async fn outputs_lost(&self, app: &str, function: &str, count: usize) {
        let reader = ReaderId::new(ReaderKind::Function, &format!("{app}/{function}"));
        if let Err(error) = losses::record_rejected(&*self.cluster, &reader, count as u64).await {
            tracing::warn!(%reader, count, %error, "the loss of rejected outputs can't be stored");
        }
    }

    pub(crate) fn retry(&self) -> Retry {
        Retry::backoff(self.options.backoff.0, self.options.backoff.1)
    }
}
