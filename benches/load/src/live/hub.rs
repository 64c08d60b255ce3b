//! Fleetline with its SignalR service and functions: one node, and the helpers to call it.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use fleetline_cli::{Call, ContextArgs, HubArgs, Rest};
use fleetline_realtime_protocol::access_key::{AccessKey, Algorithm};
use fleetline_realtime_protocol::audience::client_audience;
use fleetline_realtime_protocol::connection_string::ConnectionString;
use fleetline_realtime_protocol::token::{Grant, mint};
use http::Method;
use serde_json::{Value, json};

use super::broadcast::Broadcast;
use super::clients::Clients;
use super::publisher::{Entrance, Publisher};
use super::websocket::Opening;
use crate::fleetline::{self, Cluster, partitions};
use crate::process::Servers;
use crate::{Outcome, stamp};

/// The SignalR hub.
pub const HUB: &str = "bench";
/// The method of its clients that is called.
pub const TARGET: &str = "m";
/// How long tokens are valid.
const VALID_S: u64 = 24 * 3600;

/// A node.
pub struct Hub {
    /// Its processes, and the client of its streams.
    pub cluster: Cluster,
    /// Its HTTP without TLS.
    pub http: SocketAddr,
    /// Its MQTT without TLS.
    pub mqtt: SocketAddr,
    /// Its HTTPS.
    pub https: SocketAddr,
    /// Its management.
    pub rest: Rest,
    /// The key that signs tokens for the SignalR hub.
    key: AccessKey,
}

impl Hub {
    /// Starts a node that runs only WebAssembly functions.
    ///
    /// # Errors
    /// When the node doesn't start.
    pub async fn start() -> Outcome<Hub> {
        Hub::start_with(Servers::new()?, &[]).await
    }

    /// Starts a node as a process of `servers`, with further options of `serve`.
    ///
    /// # Errors
    /// When the node doesn't start.
    pub async fn start_with(servers: Servers, options: &[String]) -> Outcome<Hub> {
        let binary = fleetline::binary()?;
        let listeners = ["--http-plain-listen", "--mqtt-plain-listen", "--https-listen"];
        let mut cluster =
            fleetline::start_binary(servers, &binary, 1, partitions(), &listeners, options).await?;
        let [http, mqtt, https] = [0, 1, 2].map(|at| cluster.listeners[0][at].parse());
        let key = access_key(&mut cluster).await?;
        let context = ContextArgs { context: cluster.context.clone() };
        let rest = Rest::new(HubArgs::default().find(&context)?);
        Ok(Hub { cluster, http: http?, mqtt: mqtt?, https: https?, rest, key })
    }

    /// How a client of this node's SignalR hub begins.
    pub fn opening(&self) -> Opening {
        opening(&self.key, self.http)
    }

    /// A backend's request that sends a text to all clients of the hub.
    fn request(&self, text: &str) -> Vec<u8> {
        let path = format!("/api/hubs/{HUB}/:send");
        let body = json!({ "target": TARGET, "arguments": [text] }).to_string();
        let token = token(&self.key, &format!("http://{}{path}", self.http));
        format!(
            "POST {path}?api-version=2022-06-01 HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {token}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.http,
            body.len(),
        )
        .into_bytes()
    }

    /// Changes a part of the realtime setting.
    ///
    /// # Errors
    /// When the hub refuses.
    pub async fn set_realtime(&mut self, part: &str, value: Value) -> Outcome<()> {
        let place = ["hub", "settings", "realtime"];
        let reply = self.rest.call(Call::new(Method::GET, &place)).await?;
        let version = reply.header("etag").ok_or("a setting without a version")?.to_owned();
        let mut setting = reply.json()?;
        setting[part] = value;
        self.rest.call(Call::new(Method::PUT, &place).json(&setting).if_match(&version)?).await?;
        Ok(())
    }

    /// Checks the status of an app with one function.
    ///
    /// # Errors
    /// When an invocation has failed.
    pub async fn check_no_failures(&mut self, app: &str) -> Outcome<()> {
        let status = self.rest.call(Call::new(Method::GET, &["functions", "apps", app])).await?.json()?;
        let function = &status["functions"][0];
        if function["failures"] == 0 { Ok(()) } else { Err(format!("invocations failed: {function}").into()) }
    }

    /// Deploys the function app in a folder.
    ///
    /// # Errors
    /// When it can't run.
    pub async fn deploy(&mut self, app: &str, folder: &Path) -> Outcome<()> {
        fleetline_cli::deploy(&mut self.rest, app, folder, false, &[], |_| ()).await?;
        Ok(())
    }
}

/// Connects that many clients to a node, and a backend.
///
/// # Errors
/// When one can't connect.
pub async fn broadcast(count: usize, bytes: usize) -> Outcome<(Servers, Broadcast<Publisher>)> {
    let hub = Hub::start().await?;
    let clients = Clients::open(hub.http, &hub.opening().into(), count).await?;
    let entrance = Entrance::Request(hub.request(&stamp::text(bytes)));
    let publisher = Publisher::open(hub.http, &entrance).await?;
    Ok((hub.cluster.servers, Broadcast::to_all(clients, publisher)))
}

/// A token for a URL of a node.
fn token(key: &AccessKey, audience: &str) -> String {
    let issued_at_secs = stamp::now() / 1_000_000;
    let grant = Grant {
        audience,
        user_id: None,
        claims: &[],
        issued_at_secs,
        lifetime_secs: VALID_S,
        close_at_secs: None,
    };
    mint(key, Algorithm::Hs256, &grant)
}

/// How a client of the SignalR hub begins: without negotiation, as SignalR's own clients may.
pub fn opening(key: &AccessKey, http: SocketAddr) -> Opening {
    let token = token(key, &client_audience(&format!("http://{http}"), HUB));
    Opening {
        path: format!("/client/?hub={HUB}&access_token={token}"),
        greeting: Some(("{\"protocol\":\"json\",\"version\":1}\x1e".to_owned(), "{}\x1e".to_owned())),
        alive: Some("{\"type\":6}\x1e".to_owned()),
    }
}

/// Waits until the node has made keys for its SignalR hubs.
pub async fn access_key(cluster: &mut Cluster) -> Outcome<AccessKey> {
    for _ in 0..300 {
        cluster.servers.check()?;
        let text = std::fs::read(cluster.context.join("hub.json")).unwrap_or_default();
        let json: Value = serde_json::from_slice(&text).unwrap_or_default();
        if let Some(found) = json["realtime"].as_str() {
            return Ok(AccessKey::new(&ConnectionString::parse(found)?.access_key.ok_or("no access key")?)?);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err("the node names no realtime hubs".into())
}
