//! The QUIC clients of `mqtt5` and `flowsdk`, for the cases in `python/topics_quic.py`.
//!
//! `python/kit_quic.py` describes the arguments, the commands and the events. A client keeps its defaults, unless its
//! name has an option after the dot.

mod flowsdk_clients;
mod mqtt5_client;

use std::fmt::Debug;

use tokio::sync::mpsc;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Commands = mpsc::UnboundedReceiver<Command>;

struct Login {
    address: String,
    user: String,
    password: String,
    client_id: String,
    /// The hub's CA certificate, in PEM.
    authority: String,
}

enum Command {
    Subscribe { filter: String, qos: u8 },
    Publish { topic: String, qos: u8, payload: String },
    Migrate,
}

impl Command {
    fn parse(line: &str) -> Result<Self> {
        Ok(match line.split(' ').collect::<Vec<_>>()[..] {
            ["subscribe", filter, qos] => Self::Subscribe { filter: filter.into(), qos: qos.parse()? },
            ["publish", topic, qos, payload] => {
                Self::Publish { topic: topic.into(), qos: qos.parse()?, payload: payload.into() }
            }
            ["migrate"] => Self::Migrate,
            _ => return Err(format!("unknown command: {line}").into()),
        })
    }
}

/// Prints the outcome of a request.
fn report(event: &str, subject: &str, is_success: bool, outcome: &dyn Debug) {
    if is_success {
        println!("{event} {subject}");
    } else {
        println!("failed {subject} {outcome:?}");
    }
}

fn report_message(payload: &[u8], qos: u8) {
    println!("message {} {qos}", String::from_utf8_lossy(payload));
}

fn read_commands() -> Commands {
    let (sender, commands) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(std::result::Result::ok) {
            sender.send(Command::parse(&line).expect("a valid command")).expect("the client is running");
        }
    });
    commands
}

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [client, address, user, password, client_id] =
        arguments.try_into().map_err(|_| "usage: interop-quic CLIENT HOST:PORT USER PASSWORD CLIENT_ID")?;
    let authority = std::fs::read_to_string(std::env::var("SSL_CERT_FILE")?)?;
    let login = Login { address, user, password, client_id, authority };
    match client.split_once('.').unwrap_or((&client, "")) {
        ("mqtt5", option) => mqtt5_client::run(login, option, read_commands()).await,
        ("flowsdk_async", "") => flowsdk_clients::run_async_client(login, read_commands()).await,
        ("flowsdk_quic", "") => flowsdk_clients::run_quic_client(login, read_commands()).await,
        _ => Err(format!("unknown client: {client}").into()),
    }
}
