//! `fleetline ready`: asks `/readyz` of the node on this machine, for images that have no shell and no HTTP client.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use fleetline_cli::{CliError, ContextArgs, Starting, output};
use fleetline_config::NodeConfig;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that was launched together with the command may need to announce itself.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Another program may answer on the port.
const ANSWER_BYTES_MAX: u64 = 16 << 10;

/// The flags of `fleetline ready`.
#[derive(Args, Debug)]
pub struct ReadyArgs {
    /// Keep asking for this long, for example 30s. Default: ask once.
    #[arg(long, value_name = "DURATION", value_parser = fleetline_values::parse_timeout)]
    wait: Option<Duration>,
    /// The node's operations port. Default: the address in the context directory, or else 127.0.0.1:4480.
    /// Without this option, a context that you name must exist.
    #[arg(long, env = "FLEETLINE_OPS_LISTEN", value_name = "ADDR:PORT")]
    ops_listen: Option<SocketAddr>,
}

/// Succeeds if the node is ready. The default port never replaces a context that the user named and that doesn't exist.
pub async fn run(context: &ContextArgs, is_named: bool, args: &ReadyArgs) -> Result<(), CliError> {
    let (start, wait) = (Instant::now(), args.wait.unwrap_or_default());
    let needs_context = is_named && args.ops_listen.is_none_or(|address| address.port() == 0);
    loop {
        let waited = start.elapsed();
        let is_missing = needs_context && crate::target::is_missing(context);
        let outcome = match address(context, args, waited) {
            Some(_) if is_missing => Err(format!("the context {} does not exist", context.context.display())),
            Some(address) => check(address).await,
            None => Err(format!("the node of {} is not ready: it is starting", context.context.display())),
        };
        match outcome {
            Ok(()) => {
                output::print("ready");
                return Ok(());
            }
            Err(reason) if waited >= wait => return Err(CliError::Failed(reason)),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn check(address: SocketAddr) -> Result<(), String> {
    let reason = match timeout(ANSWER_TIMEOUT, ask(address)).await.unwrap_or_else(|late| Err(late.into())) {
        Ok(answer) if answer.starts_with("HTTP/1.1 200") => return Ok(()),
        Ok(answer) => answer.lines().last().unwrap_or("it closed the connection").to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("the node at {address} is not ready: {reason}"))
}

/// The description of itself that the node has written into the context directory.
pub fn hub_json(context: &ContextArgs) -> io::Result<Value> {
    Ok(serde_json::from_str(&fleetline_saved::read(context.context.join("hub.json"))?)?)
}

/// `None` while the context's node may still write its address. The default port may belong to another hub on this machine.
fn address(context: &ContextArgs, args: &ReadyArgs, waited: Duration) -> Option<SocketAddr> {
    let is_last = waited >= args.wait.unwrap_or_default();
    let is_starting = Starting::is_announced(&context.context);
    // The address of an earlier start may be outdated.
    let is_written = is_last || !is_starting;
    let written = || hub_json(context).ok().filter(|_| is_written)?["operations"].as_str()?.parse().ok();
    let has_no_node = !is_starting && (is_last || waited >= LAUNCH_TIMEOUT);
    let default = || has_no_node.then(|| args.ops_listen.unwrap_or_else(|| NodeConfig::default().ops_listen));
    let mut address =
        args.ops_listen.filter(|address| address.port() != 0).or_else(written).or_else(default)?;
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }
    Some(address)
}

async fn ask(address: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_other_hub_is_asked_while_the_node_starts() {
        let data = tempfile::tempdir().unwrap();
        let context = ContextArgs { context: data.path().join("client") };
        let args = ReadyArgs { wait: Some(Duration::from_secs(30)), ops_listen: None };
        let port =
            |seconds| address(&context, &args, Duration::from_secs(seconds)).map(|address| address.port());
        assert_eq!([port(0), port(5)], [None, Some(NodeConfig::default().ops_listen.port())]);
        let _starting = Starting::announce(data.path()).unwrap();
        assert_eq!([port(5), port(30)], [None, None]);
        std::fs::create_dir(&context.context).unwrap();
        std::fs::write(context.context.join("hub.json"), r#"{"operations": "127.0.0.1:9"}"#).unwrap();
        assert_eq!([port(5), port(30)], [None, Some(9)]);
    }
}
