//! Chooses the kind of worker for an app that is being deployed, or explains why there is none.

use std::sync::Arc;

use fleetline_workers::{AppFolder, Language, UnsupportedApp, WorkerKind};

use crate::context::Core;
use crate::error::FunctionsError;

/// This call blocks, because it reads the app's files.
pub(super) fn choose(core: &Core, app: &AppFolder) -> Result<Arc<dyn WorkerKind>, FunctionsError> {
    let Some(kind) = core.kinds.iter().find(|kind| kind.fits(app) && kind.installation().is_some()) else {
        return Err(FunctionsError::Invalid(match Language::of(app) {
            Ok(language) => missing(language.name(), "this node"),
            Err(UnsupportedApp::WebAssembly) => missing("wasm", "this node"),
            Err(unsupported) => unsupported.to_string(),
        }));
    };
    Ok(Arc::clone(kind))
}

/// Says that a kind of worker is missing on `nodes`, and how to install it.
pub(super) fn missing(kind: &str, nodes: &str) -> String {
    let runtime = match kind {
        "wasm" => {
            return format!(
                "the WebAssembly runtime is missing on {nodes} (a binary that was built without the cargo feature `wasm` \
                 has none: use `make run WASM=1`, a plain `cargo build` or a package; if the binary has the feature, the \
                 node's log says why the runtime didn't start)"
            );
        }
        "python" => "install Python, ",
        "node" => "install Node.js, ",
        "java" => "install a JDK, ",
        "dotnet-isolated" => "install the ASP.NET Core runtime in PATH or DOTNET_ROOT, ",
        _ => "",
    };
    let image = match kind {
        "python" | "node" => "; in a container, use the image built from packaging/Containerfile",
        _ => "",
    };
    format!(
        "{kind} workers are missing on {nodes} ({runtime}run `fleetline functions workers install DIR`; a node that was \
         started with `--workers DIR` then needs no restart{image})"
    )
}
