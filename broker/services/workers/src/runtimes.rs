//! The language runtimes of a node, and the program, arguments and environment that start an app in each language.
//!
//! Called by `host.rs`, which adds the connection to the node and the sandbox. These functions block. Nothing is looked up
//! in advance, because a runtime can be installed or updated while the node runs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::custom_handler::Description;
use crate::file_access::FileAccess;
use crate::function_json::files;
use crate::installation::{self, Installation, RuntimeFiles};
use crate::language::Language;
use crate::local_run;
use crate::options::Options;
use crate::process::{output_of, version_of};
use crate::worker::{AppFolder, LocalRun, RuntimeVersion};
use crate::{dotnet, executable, hub_ca, java, network_filter, sandbox};

/// A worker's `PATH`, unless the app's settings set it.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const RUNTIME_VERSION: &str = "FUNCTIONS_WORKER_RUNTIME_VERSION";

pub(crate) struct Runtimes {
    options: Options,
    launchers: PathBuf,
    /// For workers of another user.
    reach: Option<FileAccess>,
    python: Installation,
    node: Installation,
    java: Installation,
    dotnet: Installation,
}

/// How to start an app. The worker's user can access all of these paths.
#[derive(Default)]
pub(crate) struct Command {
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: BTreeMap<String, String>,
    /// The app's files.
    pub(crate) root: PathBuf,
    /// The working directory.
    pub(crate) folder: PathBuf,
    /// The paths that the sandbox opens. An app must not be able to choose them.
    pub(crate) read: Vec<PathBuf>,
}

impl Command {
    pub(crate) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.environment.insert(name.to_owned(), value.into());
    }

    /// Adds an item to a variable that holds a comma-separated list.
    fn append(&mut self, name: &str, item: &str) {
        let list = self.environment.entry(name.to_owned()).or_default();
        list.extend([if list.is_empty() { "" } else { "," }, item]);
    }

    /// Sets a variable unless the app's settings have it.
    pub(crate) fn set_default(&mut self, name: &str, value: impl Into<String>) {
        self.environment.entry(name.to_owned()).or_insert_with(|| value.into());
    }
}

impl Runtimes {
    pub(crate) fn new(options: Options, launchers: PathBuf, reach: Option<FileAccess>) -> Self {
        let (python, node, java, dotnet) = Default::default();
        Self { options, launchers, reach, python, node, java, dotnet }
    }

    /// See [`crate::WorkerKind::installation`].
    pub(crate) fn installation(&self, language: Language) -> Option<u64> {
        let now = Instant::now();
        match language {
            Language::Python => self.python.id(now, || self.python_files()),
            Language::Node => self.node.id(now, || self.node_files()),
            Language::Java => self.java.id(now, || self.java_files()),
            Language::Dotnet => self.dotnet.id(now, dotnet_files),
            Language::Custom => Some(0),
        }
    }

    /// See [`crate::WorkerKind::runtime_version`].
    pub(crate) fn version(&self, language: Language) -> Option<RuntimeVersion> {
        const PYTHON: &str =
            "import platform, sys; print('%d.%d.%d' % sys.version_info[:3], *platform.libc_ver())";
        const NODE: &str = "[process.versions.node, 'glibc', process.report.getReport().header.glibcVersionRuntime].join(' ')";
        let output = match language {
            Language::Python => output_of(&self.python_files()?.program, &["-I", "-c", PYTHON]),
            Language::Node => output_of(&self.node_files()?.program, &["-p", NODE]),
            Language::Java | Language::Dotnet | Language::Custom => return None,
        };
        let output =
            output.inspect_err(|error| tracing::warn!(%error, "a runtime's version is unknown")).ok()?;
        let mut words = output.split_whitespace();
        let version = words.next()?.to_owned();
        let glibc = if words.next() == Some("glibc") { words.next().map(str::to_owned) } else { None };
        Some(RuntimeVersion { version, glibc })
    }

    fn python_files(&self) -> Option<RuntimeFiles> {
        let program = executable::of_node(&self.options.python)?;
        let directory = program.parent().and_then(Path::parent).map(Path::to_owned);
        let is_incomplete = directory.as_deref().is_some_and(installation::lacks_python_packages);
        (!is_incomplete).then_some(RuntimeFiles { program, directory })
    }

    fn node_files(&self) -> Option<RuntimeFiles> {
        let packages = &self.options.node_modules;
        if !installation::has_node_packages(packages) {
            return None;
        }
        let directory = packages.parent().map(Path::to_owned);
        Some(RuntimeFiles { program: executable::of_node(&self.options.node)?, directory })
    }

    fn java_files(&self) -> Option<RuntimeFiles> {
        let packages = self.java_packages();
        if !java::is_installed(&packages) {
            return None;
        }
        Some(RuntimeFiles { program: java_home()?.join("bin/java"), directory: Some(packages) })
    }

    /// The environment has the app's settings and the variables that the Azure Functions host adds, but nothing of the
    /// node's own environment.
    pub(crate) fn command(
        &self,
        language: Language,
        app: &AppFolder,
        home: &Path,
        local: Option<&LocalRun>,
    ) -> Result<Command, String> {
        let root = app
            .root
            .canonicalize()
            .map_err(|error| format!("the app's folder {}: {error}", app.root.display()))?;
        let root = self.accessible(&root, FileAccess::to)?;
        let mut command = Command {
            environment: app.settings.clone(),
            read: vec![root.clone(), self.launchers.clone()],
            folder: root.clone(),
            root: root.clone(),
            ..Command::default()
        };
        command.set_default("PATH", DEFAULT_PATH);
        command.set_default("LANG", "C.UTF-8");
        for (name, value) in hub_ca::variables(&self.launchers) {
            command.set_default(name, value);
        }
        command.set("FUNCTIONS_WORKER_DIRECTORY", text(&self.launchers.join(language.name())));
        command.set("FUNCTIONS_APPLICATION_DIRECTORY", text(&root));
        command.set("FUNCTIONS_WORKER_RUNTIME", language.name());
        command.set("AzureWebJobsScriptRoot", text(&root));
        command.set("HOME", text(home));
        command.set("TMPDIR", text(home));
        match language {
            Language::Python => self.python(&mut command, local),
            Language::Node => self.node(&mut command, local.is_some()),
            Language::Java => self.java(&mut command, home),
            Language::Dotnet => self.dotnet(&mut command),
            Language::Custom => custom(&mut command, app),
        }?;
        Ok(command)
    }

    fn python(&self, command: &mut Command, local: Option<&LocalRun>) -> Result<(), String> {
        self.interpreter(command, &self.options.python)?;
        if local.is_some() {
            command.arguments.extend(local_run::arguments(Language::Python, &command.environment));
        }
        if let Some(packages) = local.and_then(|local| local.python_packages.as_deref()) {
            command.read.extend(local_run::editable_packages(packages));
            let packages = self.accessible(packages, FileAccess::to_packages)?;
            command.set("FLEETLINE_VIRTUAL_ENV_PACKAGES", text(&packages));
            // The arguments may name a module to run, such as the debugger.
            if !command.arguments.is_empty() {
                let path = command.environment.entry("PYTHONPATH".to_owned()).or_default();
                path.extend([if path.is_empty() { "" } else { ":" }, text(&packages).as_str()]);
            }
            command.read.push(packages);
        }
        command.arguments.push(text(&self.launchers.join("python/worker.py")));
        // As in Azure.
        command.set_default("PYTHON_THREADPOOL_THREAD_COUNT", "1000");
        // The app's directory is read-only.
        command.set_default("PYTHONDONTWRITEBYTECODE", "1");
        Ok(())
    }

    fn node(&self, command: &mut Command, is_local: bool) -> Result<(), String> {
        let program = executable::of_node(&self.options.node);
        self.interpreter(command, program.as_ref().unwrap_or(&self.options.node))?;
        let packages = self.accessible(&self.options.node_modules, FileAccess::to_packages)?;
        command.set("FLEETLINE_NODE_MODULES", text(&packages));
        command.read.push(packages);
        command.read.extend(inherited_package_json(command));
        if command.environment.contains_key(network_filter::VARIABLE) {
            // In each thread, and in processes that it forks.
            command.arguments.extend(["--require".to_owned(), text(&self.launchers.join("node/network.js"))]);
        }
        // The heap is most of what Node holds; the rest is buffers and code.
        command.arguments.push(format!("--max-old-space-size={}", (self.options.memory >> 20) * 3 / 4));
        if is_local {
            command.arguments.extend(local_run::arguments(Language::Node, &command.environment));
        }
        command.arguments.push(text(&self.launchers.join("node/worker.js")));
        Ok(())
    }

    fn interpreter(&self, command: &mut Command, program: &Path) -> Result<(), String> {
        command.set(RUNTIME_VERSION, version_of(program)?);
        command.program = self.accessible(program, FileAccess::to_program)?;
        command.read.extend(sandbox::of_program(&command.program));
        Ok(())
    }

    fn java(&self, command: &mut Command, home: &Path) -> Result<(), String> {
        let installation = java_home().ok_or("`java` is neither in JAVA_HOME nor in PATH")?;
        let installation = self.accessible(&installation, FileAccess::to)?;
        let packages = self.accessible(&self.java_packages(), FileAccess::to)?;
        command.program = installation.join("bin/java");
        command.arguments = java::arguments(&packages, home, self.options.memory, &command.environment);
        // Distributions keep a JDK's configuration in /etc.
        let configuration = files(Path::new("/etc")).filter(|path| text(path).starts_with("/etc/java"));
        command.read.extend(configuration.chain([installation, packages]));
        command.read.extend(["/etc/crypto-policies", "/etc/pki/ca-trust/extracted"].map(PathBuf::from));
        Ok(())
    }

    /// `PREFIX/java`, next to `PREFIX/node/node_modules`.
    fn java_packages(&self) -> PathBuf {
        self.options.node_modules.parent().unwrap_or(Path::new("")).with_file_name("java")
    }

    fn dotnet(&self, command: &mut Command) -> Result<(), String> {
        match dotnet::Entry::read(&command.root)? {
            dotnet::Entry::SelfContained(program) => command.program = program,
            dotnet::Entry::Assembly(assembly) => {
                let installation =
                    dotnet::installation().ok_or("`dotnet` is neither in DOTNET_ROOT nor in PATH")?;
                // An SDK in the same directory is large, and not needed.
                let runtime =
                    |reach: &FileAccess, path: &Path| reach.to_parts(path, &["dotnet", "host", "shared"]);
                let installation = self.accessible(&installation, runtime)?;
                command.program = installation.join("dotnet");
                command.arguments.push(assembly);
                command.read.push(installation);
            }
        }
        for (name, value) in dotnet::defaults(self.options.memory) {
            command.set_default(name, value);
        }
        command.set("FUNCTIONS_WORKER_DIRECTORY", text(&command.root));
        // The connection to the node must not go through the app's proxy.
        let name = if command.environment.contains_key("no_proxy") { "no_proxy" } else { "NO_PROXY" };
        command.append(name, "127.0.0.1");
        Ok(())
    }

    /// The path itself, or a copy that the worker's user can access.
    fn accessible(
        &self,
        path: &Path,
        how: impl FnOnce(&FileAccess, &Path) -> io::Result<PathBuf>,
    ) -> Result<PathBuf, String> {
        let found = self.reach.as_ref().map_or_else(|| Ok(path.to_owned()), |reach| how(reach, path));
        found.map_err(|error| format!("what the app needs can't be given to its worker: {error}"))
    }
}

fn dotnet_files() -> Option<RuntimeFiles> {
    Some(RuntimeFiles { program: dotnet::installation()?.join("dotnet"), directory: None })
}

fn java_home() -> Option<PathBuf> {
    let named = std::env::var_os("JAVA_HOME").map(|home| Path::new(&home).join("bin/java"));
    let mut programs = named.into_iter().chain(executable::of_node(Path::new("java")));
    programs.find_map(|program| Some(program.canonicalize().ok()?.parent()?.parent()?.to_owned()))
}

/// The nearest `package.json` above a Node app that has none. Node 26 exits if it can't read that file. Older versions
/// ignore it then, so they must not get it: its `type` could change how they load the app.
fn inherited_package_json(command: &Command) -> Option<PathBuf> {
    let (major, _) = command.environment.get(RUNTIME_VERSION)?.split_once('.')?;
    if major.parse::<u32>().ok()? < 26 {
        return None;
    }
    let mut files = command.root.ancestors().map(|folder| folder.join("package.json"));
    // A link would open another file to the app.
    files.find(|file| file.is_file()).filter(|file| !file.starts_with(&command.root) && !file.is_symlink())
}

fn custom(command: &mut Command, app: &AppFolder) -> Result<(), String> {
    // Go listens with Multipath TCP by default, and such a socket takes no packet filter.
    command.append("GODEBUG", "multipathtcp=0");
    command.set("FUNCTIONS_APP_ROOT_PATH", text(&command.root));
    let Description { program, arguments, folder } =
        Description::read(app, &command.root, &command.environment)?;
    (command.program, command.arguments, command.folder) = (program, arguments, folder);
    Ok(())
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
