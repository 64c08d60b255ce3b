//! The resources that a node's workers share, and the start of a process in its sandbox.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_worker::LogLevel;
use parking_lot::Mutex;

use crate::custom_handler::{Port, Protection};
use crate::disk_limit::{self, Used};
use crate::dotnet;
use crate::file_access::{self, FileAccess, Scratch};
use crate::grpc_server::{GrpcServer, Ticket, random_hex};
use crate::hub_ca;
use crate::language::Language;
use crate::launchers;
use crate::log_forwarding::Lines;
use crate::memory_limit::{self, Watch};
use crate::network_filter::{self, Closed, Network};
use crate::options::Options;
use crate::os_user::{self, Identity};
use crate::pool::Pool;
use crate::port_rules::{self, PortRules};
use crate::process::{Launch, Process};
use crate::runtimes::{Command, Runtimes};
use crate::sandbox::{Confinement, Kernel, Ports};
use crate::session::{Runner, Session};
use crate::shared_temp::{close_data, shared_temp_directory_of};
use crate::start::{Contact, Starter};
use crate::worker::{
    AppFolder, LoadedFunction, LocalRun, LogSink, RuntimeVersion, Worker, WorkerError, WorkerKind,
};

/// The workers of a node: one gate, one watch over memory, and the launchers.
///
/// Created once when a node starts. Dropping it and all its workers stops the gRPC server.
pub struct Workers {
    host: Arc<Host>,
}

pub(crate) struct Host {
    pub(crate) options: Options,
    gate: GrpcServer,
    watch: Arc<Watch>,
    identity: Identity,
    kernel: Kernel,
    network: Network,
    port_rules: PortRules,
    handler_ports: Protection,
    /// The ports of the node that apps need, which may lie in the range for handlers.
    open_ports: Mutex<Vec<u16>>,
    runtimes: Runtimes,
    _scratch: Scratch,
    /// File permissions keep workers out of the node's data directory (`shared_temp`).
    is_data_closed: bool,
    launchers: PathBuf,
    homes: PathBuf,
}

impl Workers {
    /// Opens the gate and writes the launchers into the scratch folder.
    pub async fn start(options: Options) -> io::Result<Self> {
        Self::start_with(options, None).await
    }

    /// As [`Workers::start`], for a node whose data directory `data` contains the scratch folder. If that directory lies
    /// below `/tmp`, it is closed to other users, so that apps can be allowed to write to `/tmp`.
    pub async fn start_for_node(options: Options, data: &Path) -> io::Result<Self> {
        Self::start_with(options, Some(data.to_owned())).await
    }

    async fn start_with(options: Options, data: Option<PathBuf>) -> io::Result<Self> {
        let gate = GrpcServer::open(options.message_bytes, options.in_flight).await?;
        let identity = Identity::of(options.run_as);
        let kernel = Kernel::ask();
        warn(identity, kernel);
        let own = options.scratch.clone();
        let for_runtimes = options.clone();
        let prepare = move || -> io::Result<_> {
            let outside = data.and_then(|data| open_shared_temp(&data, &own, identity));
            let is_data_closed = outside.is_some();
            let scratch = match (outside, identity.example()) {
                (Some(outside), _) => outside,
                (None, Some(user)) => file_access::scratch(&own, user)?,
                (None, None) => Scratch::own(own.clone()),
            };
            let (launchers, homes) = prepare_scratch(&scratch.path)?;
            fs::create_dir_all(&own)?;
            let reach = identity.example().map(|user| FileAccess::new(&scratch.path, &own, user));
            let runtimes = Runtimes::new(for_runtimes, launchers.clone(), reach.transpose()?);
            Ok((
                scratch,
                is_data_closed,
                launchers,
                homes,
                runtimes,
                Protection::available(identity.example()),
            ))
        };
        let prepared = tokio::task::spawn_blocking(prepare).await.map_err(io::Error::other)?;
        let (scratch, is_data_closed, launchers, homes, runtimes, handler_ports) = prepared?;
        let memory_mib = options.memory >> 20;
        tracing::info!(address = %gate.address(), memory_mib, ?handler_ports, "listening for this node's function workers");
        let watch = Arc::new(Watch::default());
        tokio::spawn(memory_limit::run(Arc::downgrade(&watch)));
        let host = Host {
            open_ports: Mutex::new(vec![gate.address().port()]),
            options,
            gate,
            watch,
            identity,
            kernel,
            network: Network::default(),
            port_rules: PortRules::default(),
            handler_ports,
            runtimes,
            _scratch: scratch,
            is_data_closed,
            launchers,
            homes,
        };
        Ok(Self { host: Arc::new(host) })
    }

    /// Lets apps connect to these ports of the node, which must authenticate their clients.
    pub fn open_ports(&self, ports: &[u16]) {
        self.host.open_ports(ports);
    }

    /// Makes the workers that start from now on trust the hub's CAs. This call blocks.
    pub fn trust(&self, authority_pem: &str) -> io::Result<()> {
        hub_ca::write(&self.host.launchers, authority_pem)
    }

    /// The kinds of apps whose runtimes this node has now.
    #[must_use]
    pub fn kinds(&self) -> Vec<Arc<dyn WorkerKind>> {
        self.all_kinds().into_iter().filter(|kind| kind.installation().is_some()).collect()
    }

    /// All kinds of apps, also those whose runtimes may be installed later. See [`WorkerKind::installation`].
    #[must_use]
    pub fn all_kinds(&self) -> Vec<Arc<dyn WorkerKind>> {
        let host = Arc::clone(&self.host);
        let self_contained: Arc<dyn WorkerKind> =
            Arc::new(Kind { host, language: Language::Dotnet, is_self_contained: true });
        Language::ALL.into_iter().map(|language| self.kind(language)).chain([self_contained]).collect()
    }

    /// Apps in Python.
    #[must_use]
    pub fn python(&self) -> Arc<dyn WorkerKind> {
        self.kind(Language::Python)
    }

    /// Apps in JavaScript and TypeScript.
    #[must_use]
    pub fn node(&self) -> Arc<dyn WorkerKind> {
        self.kind(Language::Node)
    }

    /// Apps in Java.
    #[must_use]
    pub fn java(&self) -> Arc<dyn WorkerKind> {
        self.kind(Language::Java)
    }

    /// Apps in C#.
    #[must_use]
    pub fn dotnet(&self) -> Arc<dyn WorkerKind> {
        self.kind(Language::Dotnet)
    }

    /// Apps with a custom handler.
    #[must_use]
    pub fn custom(&self) -> Arc<dyn WorkerKind> {
        self.kind(Language::Custom)
    }

    fn kind(&self, language: Language) -> Arc<dyn WorkerKind> {
        Arc::new(Kind { host: Arc::clone(&self.host), language, is_self_contained: false })
    }
}

struct Kind {
    host: Arc<Host>,
    language: Language,
    is_self_contained: bool,
}

impl Kind {
    async fn start_pool(
        &self,
        app: AppFolder,
        logs: Arc<dyn LogSink>,
        local: Option<LocalRun>,
    ) -> Result<Arc<dyn Worker>, WorkerError> {
        let options = &self.host.options;
        let lines = Arc::new(Lines::new(logs, options.line_bytes, options.lines_per_second));
        let pool = Pool::start(Arc::clone(&self.host), self.language, app, local, lines).await?;
        Ok(Arc::new(pool))
    }
}

#[async_trait]
impl WorkerKind for Kind {
    fn name(&self) -> &'static str {
        if self.is_self_contained { dotnet::SELF_CONTAINED } else { self.language.name() }
    }

    fn fits(&self, app: &AppFolder) -> bool {
        Language::of(app) == Ok(self.language)
            && (self.language != Language::Dotnet
                || dotnet::is_self_contained(&app.root) == self.is_self_contained)
    }

    fn installation(&self) -> Option<u64> {
        if self.is_self_contained { Some(0) } else { self.host.runtimes.installation(self.language) }
    }

    fn runtime_version(&self) -> Option<RuntimeVersion> {
        self.host.runtimes.version(self.language)
    }

    fn open_port(&self, port: u16) {
        self.host.open_ports(&[port]);
    }

    async fn start(&self, app: AppFolder, logs: Arc<dyn LogSink>) -> Result<Arc<dyn Worker>, WorkerError> {
        self.start_pool(app, logs, None).await
    }

    async fn start_local(
        &self,
        mut app: AppFolder,
        logs: Arc<dyn LogSink>,
        local: LocalRun,
    ) -> Result<Arc<dyn Worker>, WorkerError> {
        local.adjust(&mut app.settings);
        self.start_pool(app, logs, Some(local)).await
    }
}

/// If the data lies in a shared directory such as `/tmp`, closes the data to workers and returns their scratch
/// directory. Warns if that is impossible.
fn open_shared_temp(data: &Path, own: &Path, identity: Identity) -> Option<Scratch> {
    let shared = shared_temp_directory_of(data).filter(|_| identity != Identity::Trusted)?;
    let reason = match identity.example().map(|user| close_data(data, own, user)) {
        Some(Ok(scratch)) => return Some(scratch),
        Some(Err(error)) => error.to_string(),
        None => "functions run as the node's own user".to_owned(),
    };
    tracing::warn!(
        data = %data.display(),
        reason,
        "Python and Node functions can't write to {shared}, because the data directory lies below it; move the data \
         directory, or let functions use the directory in TMPDIR"
    );
    None
}

/// Writes the launchers and empties the homes that a former run has left.
fn prepare_scratch(scratch: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let launchers = scratch.join("launchers");
    let homes = scratch.join("homes");
    fs::create_dir_all(scratch)?;
    match fs::remove_dir_all(&launchers) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => fs::create_dir(&launchers)?,
    }
    // An app's leftovers may not be removable (a directory without write permission). That must not stop other apps,
    // and homes have random names.
    if let Err(error) = fs::remove_dir_all(&homes)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(folder = %homes.display(), %error, "could not remove the homes of earlier workers");
    }
    fs::create_dir_all(&homes)?;
    // Workers of another user must traverse these directories, but can see only their own home.
    for folder in [scratch, &homes] {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o711))?;
    }
    fs::set_permissions(&launchers, fs::Permissions::from_mode(0o755))?;
    launchers::write(&launchers)?;
    // Absolute, as workers have another working directory.
    Ok((fs::canonicalize(launchers)?, fs::canonicalize(homes)?))
}

impl Host {
    fn open_ports(&self, ports: &[u16]) {
        self.network.open(ports);
        self.open_ports.lock().extend(ports);
    }

    /// Starts a process and takes it through all steps.
    pub(crate) async fn start_process(
        self: &Arc<Self>,
        language: Language,
        app: &AppFolder,
        local: Option<LocalRun>,
        lines: &Arc<Lines>,
    ) -> Result<(Runner, Vec<LoadedFunction>), String> {
        let (host, own) = (Arc::clone(self), with_valid_settings(app, lines));
        let prepared = tokio::task::spawn_blocking(move || host.prepare(language, own, local.as_ref())).await;
        let (launch, contact, root) = prepared.map_err(|error| error.to_string())??;
        if language == Language::Custom && self.handler_ports == Protection::Reserved {
            let text = "this node can't close the handler's port to other machines: listen on 127.0.0.1 only";
            lines.say(LogLevel::Warning, text.to_owned());
        }
        let home = launch.home.clone();
        let own_user = launch.user.map(|(uid, _)| uid).filter(|uid| os_user::is_own(*uid));
        let process = Process::start(launch, Arc::clone(lines)).await;
        let process = process.map_err(|error| format!("{} can't be run: {error}", language.name()))?;
        let limits = memory_limit::Limits {
            memory: self.options.memory,
            disk: Used { bytes: self.options.disk, files: self.options.disk_files },
            disk_free: self.options.disk_free,
        };
        let watched = self.watch.add(process.group(), limits, disk_limit::Places { home, user: own_user });
        let launcher = self.launchers.join(language.name());
        let starter =
            Starter { options: &self.options, language, app, launcher: &launcher, root: &root, lines };
        let mut started = starter.run(process, contact).await?;
        let functions = std::mem::take(&mut started.functions);
        let session = Arc::new(Session::new(&started, &self.options));
        let threads =
            app.settings.get("PYTHON_THREADPOOL_THREAD_COUNT").filter(|_| language == Language::Python);
        let runner = Runner {
            session,
            process: started.process,
            channel: started.channel,
            lines: Arc::clone(lines),
            watched,
            terminate: self.options.limits.terminate,
            threads: threads.and_then(|text| text.trim().parse().ok()).unwrap_or(usize::MAX).max(1),
        };
        Ok((runner, functions))
    }

    /// Returns how to start a process, how to reach it, and where it finds the app's files. This call blocks.
    fn prepare(
        &self,
        language: Language,
        mut app: AppFolder,
        local: Option<&LocalRun>,
    ) -> Result<(Launch, Contact, PathBuf), String> {
        let id = random_hex(8).map_err(|error| error.to_string())?;
        let home = self.homes.join(&id);
        let is_trusted = self.identity == Identity::Trusted;
        let mut ports = Vec::new();
        if !is_trusted && !network_filter::is_open(&app.settings) {
            let closed = self.network.closed(self.gate.address().port(), self.kernel.network);
            let numbers: Vec<String> = closed.ports.iter().map(u16::to_string).collect();
            app.settings.insert(network_filter::VARIABLE.to_owned(), numbers.join(","));
            ports = self.ports(language, &app, closed)?;
        }
        let contact = self.contact(language, &id, &mut app).map_err(|error| error.to_string())?;
        let mut command = self.runtimes.command(language, &app, &home, local)?;
        let mut secret = String::new();
        if let Contact::Grpc(ticket) = &contact {
            self.add_grpc_arguments(language, ticket, &mut command);
            secret.clone_from(&ticket.secret);
        }
        let user = self.identity.user(app.settings.get(crate::APP).map(String::as_str));
        if user.is_some_and(|(uid, _)| os_user::is_own(uid)) {
            // It has no entry in the list of users, where libraries of Python would look.
            command.set_default("LOGNAME", "nobody");
        }
        let Command { program, arguments, environment, root, folder, read } = command;
        let launch = Launch {
            language,
            program,
            arguments,
            environment,
            folder,
            user,
            confinement: (!is_trusted).then(|| self.confinement(read, &home, ports)),
            home,
            secret,
            memory: self.options.memory,
            file: self.options.disk,
        };
        Ok((launch, contact, root))
    }

    /// A handler's port is added to the settings, because its arguments can refer to them.
    fn contact(&self, language: Language, id: &str, app: &mut AppFolder) -> io::Result<Contact> {
        if language != Language::Custom {
            return self.gate.expect().map(Contact::Grpc);
        }
        let port = Port::choose(self.handler_ports)?;
        let number = port.address().port().to_string();
        let variables = [
            ("FUNCTIONS_CUSTOMHANDLER_PORT", number.as_str()),
            ("FUNCTIONS_CUSTOMHANDLER_WORKER_ID", id),
            ("FUNCTIONS_HTTPWORKER_PORT", &number),
            ("FUNCTIONS_HTTPWORKER_ID", id),
        ];
        app.settings.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        Ok(Contact::Http(port))
    }

    /// The kernel's port rules for an app with network restrictions.
    fn ports(&self, language: Language, app: &AppFolder, closed: Closed) -> Result<Vec<Ports>, String> {
        if !self.kernel.network {
            return Ok(Vec::new());
        }
        let of_node = if language.has_launcher() {
            closed.rules
        } else {
            Some(self.port_rules.closing(port_rules::strict(&closed.ports, &app.settings))?)
        };
        let reserved = self.handler_ports.reserved(&self.open_ports.lock());
        let of_handlers = reserved.map(|ports| self.port_rules.closing(ports)).transpose()?;
        Ok(of_node.into_iter().chain(of_handlers).collect())
    }

    fn confinement(&self, read: Vec<PathBuf>, home: &Path, ports: Vec<Ports>) -> Confinement {
        let scratch = self.options.scratch.clone();
        let is_other = self.identity.example().is_some();
        // The directories next to the workers' directory belong to the node too. They hold the code of all apps.
        let around = |folder: &Path| folder.parent().unwrap_or(folder).to_owned();
        let own = [Some(around(&scratch)), self.homes.parent().map(around)];
        Confinement {
            read,
            write: vec![home.to_owned()],
            kept: scratch,
            is_data_closed: self.is_data_closed,
            closed: if is_other { own.into_iter().flatten().collect() } else { Vec::new() },
            ports,
            by_user: is_other && !self.kernel.files,
        }
    }

    /// Adds the arguments of the Azure Functions host, in their old and new spelling.
    fn add_grpc_arguments(&self, language: Language, ticket: &Ticket, command: &mut Command) {
        let id = ticket.id.as_str();
        let host = self.gate.address().ip().to_string();
        let port = self.gate.address().port().to_string();
        let uri = format!("http://{host}:{port}/");
        let longest = self.options.message_bytes.to_string();
        let mut pairs = vec![
            ("--host", host.as_str()),
            ("--port", &port),
            ("--requestId", id),
            ("--grpcMaxMessageLength", &longest),
            ("--functions-uri", &uri),
            ("--functions-request-id", id),
            ("--functions-grpc-max-message-length", &longest),
        ];
        if language == Language::Dotnet {
            // Every user of the machine can read arguments. Older workers read the second variable.
            command.set("Functions__Worker__WorkerId", ticket.id_with_secret());
            command.set("WorkerId", ticket.id_with_secret());
        } else {
            pairs.extend([("--workerId", id), ("--functions-worker-id", id)]);
        }
        command
            .arguments
            .extend(pairs.into_iter().flat_map(|(name, value)| [name.to_owned(), value.to_owned()]));
    }
}

/// The app without the settings that can't be environment variables.
fn with_valid_settings(app: &AppFolder, lines: &Lines) -> AppFolder {
    let mut app = app.clone();
    for (name, _) in app.settings.extract_if(.., |name, value| !is_variable(name, value)) {
        let text = format!("the setting {name:?} can't be an environment variable and is left out");
        lines.say(LogLevel::Warning, text);
    }
    app
}

/// Warns about the isolation features that this kernel lacks.
fn warn(identity: Identity, kernel: Kernel) {
    match identity {
        Identity::Trusted => {}
        Identity::Own | Identity::Other(..) if !kernel.files => tracing::warn!(
            "this kernel has no Landlock (Linux 5.13): function apps are isolated only by their users"
        ),
        // That is reported when an app starts.
        Identity::Confined if !kernel.files => {}
        Identity::Confined if !kernel.signals => tracing::warn!(
            "before Linux 6.12 a function app can end processes of this node's user, the node included: run the node as root"
        ),
        _ if !kernel.network => tracing::warn!(
            "before Linux 6.7, C# apps, custom handlers and programs that an app starts can reach this node's internal ports"
        ),
        _ => {}
    }
}

fn is_variable(name: &str, value: &str) -> bool {
    !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0')
}
