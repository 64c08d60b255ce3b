//! `ws` and Socket.IO: small servers in Node that send what one client says to all others.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::broadcast::Broadcast;
use super::clients::Clients;
use super::publisher::{Entrance, Publisher};
use super::websocket::Opening;
use crate::process::{Servers, free_ports};
use crate::{Outcome, System, install, stamp};

/// The packages to install.
const PACKAGES: [&str; 2] = ["ws@8.23.3", "socket.io@4.8.4"];

const WS: &str = "
const { WebSocketServer } = require('ws');
const server = new WebSocketServer({ host: '127.0.0.1', port: Number(process.argv[2]), backlog: 1024 });
server.on('connection', (from) => from.on('message', (data, isBinary) => {
  for (const to of server.clients) if (to !== from) to.send(data, { binary: isBinary });
}));
";

/// Its pings are put off: an answer to each would cost its server what the others' don't pay.
const SOCKET_IO: &str = "
const { createServer } = require('node:http');
const { Server } = require('socket.io');
const http = createServer();
const options = { transports: ['websocket'], serveClient: false, pingInterval: 3600000, pingTimeout: 3600000 };
new Server(http, options).on('connection', (from) => from.on('m', (text) => from.broadcast.emit('m', text)));
http.listen(Number(process.argv[2]), '127.0.0.1', 1024);
";

/// Starts a server and connects that many clients.
///
/// # Errors
/// When its packages can't be had, or it doesn't answer.
pub async fn start(system: System, count: usize, bytes: usize) -> Outcome<(Servers, Broadcast<Publisher>)> {
    let text = stamp::text(bytes);
    let (program, opening, frame_text) = match system {
        System::Ws => (WS, Opening { path: "/".to_owned(), ..Opening::default() }, text),
        System::SocketIo => {
            let opening = Opening {
                path: "/socket.io/?EIO=4&transport=websocket".to_owned(),
                // Joins the main namespace.
                greeting: Some(("40".to_owned(), "40{\"sid\"".to_owned())),
                alive: None,
            };
            (SOCKET_IO, opening, format!("42[\"m\",\"{text}\"]"))
        }
        other => return Err(format!("{} sends nothing to browsers", other.name()).into()),
    };
    let script = install::npm("bench-node", &PACKAGES)?.join(format!("{}.cjs", system.name()));
    std::fs::write(&script, program)?;
    let port = free_ports(1)?[0];
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let mut servers = Servers::new()?;
    let node = PathBuf::from("node");
    servers.start(&node, [script.as_os_str(), port.to_string().as_ref()])?;
    servers.wait_listening(address).await?;
    let clients = Clients::open(address, &opening.clone().into(), count).await?;
    let publisher = Publisher::open(address, &Entrance::Frame(opening, frame_text)).await?;
    Ok((servers, Broadcast::to_all(clients, publisher)))
}
