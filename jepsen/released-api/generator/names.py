"""Chooses the path by which the generated code names a type or a trait."""

from api import Api, Crate

# Rustdoc knows only where a third party's item is defined, which is often a private module. Such an item is
# exported from the longest of these modules that contains it, or else from the root of its crate. In `std`, the
# default is the first module.
PUBLIC_MODULES = [
    "futures::future",
    "futures::stream",
    "http::request",
    "http::response",
    "http_body_util::combinators",
    "hyper::body",
    "hyper::upgrade",
    "jiff::civil",
    "jiff::tz",
    "object_store::aws",
    "prost::encoding",
    "ring::hmac",
    "rustls::client",
    "rustls::pki_types::pem",
    "rustls::server",
    "serde::de",
    "std::os::fd",
    "std::sync::atomic",
    "std::sync::mpsc",
    "tokio::io",
    "tokio::net",
    "tokio::runtime",
    "tokio::sync",
    "tokio::sync::broadcast",
    "tokio::sync::mpsc",
    "tokio::sync::oneshot",
    "tokio::sync::watch",
    "tokio::task",
    "tokio::time",
    "tokio_rustls::server",
]
# Crates that are used through another crate.
FACADES = {
    "alloc": "std",
    "clap_builder": "clap",
    "core": "std",
    "futures_core": "futures",
    "rustls_pki_types": "rustls::pki_types",
    "serde_core": "serde",
}
# Items that these rules get wrong.
PUBLIC_PATHS = {
    "object_store::client::http::connection::HttpConnector": "object_store::client::HttpConnector",
    "rustls::crypto::signer::CertifiedKey": "rustls::sign::CertifiedKey",
    "serde_json::raw::RawValue": "serde_json::value::RawValue",
}


class Names:
    def __init__(self, api: Api, dependencies: set[str]) -> None:
        self.api = api
        self.dependencies = dependencies | {"std"}

    def of_id(self, crate: Crate, id: int) -> str | None:
        """None if the item is private, or belongs to a crate that the check doesn't depend on."""
        if item := self.api.find(crate, id):
            return self.api.main_path(item)
        if id not in crate.summaries or crate.summaries[id]["path"][0] in self.api.crates:
            return None
        parts: list[str] = crate.summaries[id]["path"]
        owner, *modules, name = parts
        owner = FACADES.get(owner, owner)
        defined = "::".join([owner, *modules, name])
        default = f"std::{modules[0]}" if owner == "std" else owner
        candidates = [module for module in PUBLIC_MODULES if defined.startswith(f"{module}::")]
        module = max(candidates, key=len, default=default)
        path = PUBLIC_PATHS.get(defined, f"{module}::{name}")
        return path if path.split("::")[0] in self.dependencies else None
