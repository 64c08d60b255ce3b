//! `fleetline ready`: asks `/readyz` of the node on this machine, for images that have no shell and no HTTP client.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use fleetline_cli::{CliError, ContextArgs};
use fleetline_config::NodeConfig;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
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
    #[arg(long, env = "FLEETLINE_OPS_LISTEN", value_name = "ADDR:PORT")]
    ops_listen: Option<SocketAddr>,
}

/// Succeeds if the node is ready.
pub async fn run(context: &ContextArgs, args: &ReadyArgs) -> Result<(), CliError> {
    let start = Instant::now();
    loop {
        // A node that is starting may not have written its address yet.
        let address = address(context, args);
        let answer = timeout(ANSWER_TIMEOUT, ask(address)).await.unwrap_or_else(|late| Err(late.into()));
        let reason = match answer {
            Ok(answer) if answer.starts_with("HTTP/1.1 200") => {
                println!("ready");
                return Ok(());
            }
            Ok(answer) => answer.lines().last().unwrap_or("it closed the connection").to_owned(),
            Err(error) => error.to_string(),
        };
        if start.elapsed() >= args.wait.unwrap_or_default() {
            return Err(CliError::Failed(format!("the node at {address} is not ready: {reason}")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The description of itself that the node has written into the context directory.
pub fn hub_json(context: &ContextArgs) -> io::Result<Value> {
    Ok(serde_json::from_str(&fleetline_saved::read(context.context.join("hub.json"))?)?)
}

fn address(context: &ContextArgs, args: &ReadyArgs) -> SocketAddr {
    let written = || hub_json(context).ok()?["operations"].as_str()?.parse().ok();
    let given = args.ops_listen.filter(|address| address.port() != 0);
    let known = given.or_else(written).or(args.ops_listen);
    let mut address = known.unwrap_or_else(|| NodeConfig::default().ops_listen);
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }
    address
}

async fn ask(address: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer).await?;
    Ok(answer)
}
