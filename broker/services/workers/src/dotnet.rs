//! How to start a C# app in the isolated worker model. The output of `dotnet publish` contains Microsoft's worker, so
//! there is no launcher. These functions block.

use std::path::{Path, PathBuf};

use crate::executable;
use crate::function_json::{files, read_json};

/// The kind of apps that include the runtime. It is a separate kind, because nodes without .NET can run it.
pub(crate) const SELF_CONTAINED: &str = "dotnet-self-contained";

/// The worker's entry point, according to the app's `worker.config.json`.
pub(crate) enum Entry {
    /// A program that includes the runtime.
    SelfContained(PathBuf),
    /// An assembly that the node's `dotnet` runs.
    Assembly(String),
}

impl Entry {
    pub(crate) fn read(root: &Path) -> Result<Self, String> {
        let config = read_json(&root.join("worker.config.json"))?;
        let missing = |name: &str| format!("worker.config.json names {name:?}, which is not in the app");
        if let Some(name) = own_program(&config) {
            return executable::of_app(root, name)?.map(Self::SelfContained).ok_or_else(|| missing(name));
        }
        let name = config["description"]["defaultWorkerPath"].as_str().unwrap_or_default();
        if root.join(name).is_file() { Ok(Self::Assembly(name.to_owned())) } else { Err(missing(name)) }
    }
}

/// Whether the app names a program of its own instead of `dotnet`.
pub(crate) fn is_self_contained(root: &Path) -> bool {
    read_json(&root.join("worker.config.json")).is_ok_and(|config| own_program(&config).is_some())
}

fn own_program(config: &serde_json::Value) -> Option<&str> {
    config["description"]["defaultExecutablePath"].as_str()?.strip_prefix("{WorkerRoot}")
}

/// The directory with the program `dotnet` and its runtimes.
pub(crate) fn installation() -> Option<PathBuf> {
    let named = std::env::var_os("DOTNET_ROOT").map(|root| Path::new(&root).join("dotnet"));
    let usual = ["/usr/lib/dotnet/dotnet", "/usr/share/dotnet/dotnet"].map(PathBuf::from);
    let programs = named.into_iter().chain(executable::of_node(Path::new("dotnet"))).chain(usual);
    let mut folders = programs.filter_map(|program| Some(program.canonicalize().ok()?.parent()?.to_owned()));
    folders.find(|folder| folder.join("shared/Microsoft.NETCore.App").is_dir())
}

/// Environment variables that the app's settings can override. `memory` is the worker's limit in bytes.
pub(crate) fn defaults(memory: u64) -> Vec<(&'static str, String)> {
    let mut all = vec![
        // An app runs on a later runtime if its own is not installed.
        ("DOTNET_ROLL_FORWARD", "Major"),
        // No debugger sockets, and no inotify instances, of which a user has few.
        ("DOTNET_EnableDiagnostics", "0"),
        ("DOTNET_hostBuilder__reloadConfigOnChange", "false"),
        // The server collector keeps a heap for each core.
        ("DOTNET_gcServer", "0"),
        // ASP.NET Core logs five lines for each request.
        ("Logging__LogLevel__Microsoft", "Error"),
    ];
    if !has_icu() {
        // The runtime would abort.
        all.push(("DOTNET_SYSTEM_GLOBALIZATION_INVARIANT", "1"));
        all.push(("DOTNET_SYSTEM_GLOBALIZATION_PREDEFINED_CULTURES_ONLY", "false"));
    }
    // The collector would plan with the machine's memory. The heap may take the whole limit, so that the node usually
    // restarts the worker first: the worker never answers an invocation that gets an OutOfMemoryException.
    let heap = ("DOTNET_GCHeapHardLimit", format!("{memory:x}"));
    all.into_iter().map(|(name, value)| (name, value.to_owned())).chain([heap]).collect()
}

fn has_icu() -> bool {
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let folders = [multiarch.as_str(), "/usr/lib64", "/usr/lib", "/usr/local/lib"];
    let mut libraries = folders.into_iter().flat_map(|folder| files(Path::new(folder)));
    libraries.any(|path| path.to_string_lossy().contains("/libicuuc.so."))
}
