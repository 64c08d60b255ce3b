//! Generates the keys with which callers invoke an app's functions.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::context::Core;
use crate::durable;
use crate::error::FunctionsError;
use crate::options::APP_KEYS_MAX;
use crate::storage::app_store::AppStore;
use crate::storage::manifest::{Keys, Manifest};

/// The size of a key in bytes, as in the Azure Functions host.
const KEY_BYTES: usize = 40;
/// The name of the key that is created automatically.
pub(super) const DEFAULT_KEY: &str = "default";

/// Generates a key for one function, or without a function for all of them. The name `_master` replaces the master
/// key, and `durabletask_extension` replaces the key for Durable Functions.
pub(crate) async fn generate(
    core: &Core,
    store: &AppStore,
    app: &str,
    function: Option<&str>,
    name: &str,
) -> Result<String, FunctionsError> {
    let key = new_key(core);
    if name.is_empty() || name.len() > 64 {
        return Err(FunctionsError::Invalid("a key's name has 1 to 64 bytes".to_owned()));
    }
    let change = |before: Option<Manifest>| {
        let mut manifest = before.ok_or_else(|| FunctionsError::NotFound(format!("app {app}")))?;
        let keys = &mut manifest.keys;
        match (function, name) {
            (Some(function), _) => {
                let of = keys.functions.entry(function.to_owned()).or_default();
                of.insert(name.to_owned(), key.clone());
            }
            (None, "_master") => keys.master.clone_from(&key),
            (None, durable::KEY_NAME) if !keys.durable.is_empty() => keys.durable.clone_from(&key),
            (None, _) => drop(keys.host.insert(name.to_owned(), key.clone())),
        }
        if keys.count() > APP_KEYS_MAX {
            Err(FunctionsError::TooLarge(format!("an app has at most {APP_KEYS_MAX} keys")))
        } else {
            Ok(Some(manifest))
        }
    };
    store.change(app, change, &[]).await?;
    Ok(key)
}

fn new_key(core: &Core) -> String {
    let mut bytes = [0; KEY_BYTES];
    core.devices.random(&mut bytes);
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Generates missing keys, and drops the keys of functions that no longer exist.
pub(super) fn complete(core: &Core, keys: &mut Keys, functions: &[String], is_durable: bool) {
    if is_durable && keys.durable.is_empty() {
        keys.durable = new_key(core);
    }
    if keys.master.is_empty() {
        keys.master = new_key(core);
    }
    keys.host.entry(DEFAULT_KEY.to_owned()).or_insert_with(|| new_key(core));
    keys.functions.retain(|function, _| functions.contains(function));
    for function in functions.iter().take(APP_KEYS_MAX / 2) {
        let of = keys.functions.entry(function.clone()).or_default();
        of.entry(DEFAULT_KEY.to_owned()).or_insert_with(|| new_key(core));
    }
}
