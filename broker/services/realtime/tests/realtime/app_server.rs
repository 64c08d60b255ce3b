//! An app server in the tests: one server connection, with MessagePack of another implementation.

use fleetline_realtime_protocol::Protocol;
use fleetline_realtime_protocol::app_server::Frames;
use futures::{SinkExt, StreamExt};
use rmpv::Value;
use serde_json::json;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message as Frame};

use crate::integration::client::{Client, Wants, connect, open, raw_token};
use crate::integration::world::{ENDPOINT, Node, World};

pub const HANDSHAKE: &str = "{\"protocol\":\"json\",\"version\":1}\u{1e}";
/// Connection types.
pub const NORMAL: u8 = 0;
pub const WEAK: u8 = 2;

/// A MessagePack array.
macro_rules! items {
    ($($item:expr),*) => { rmpv::Value::Array(vec![$(rmpv::Value::from($item)),*]) };
}
pub(crate) use items;

/// A token for a path with its query.
pub fn token(world: &World, node: &Node, path: &str, mut claims: serde_json::Value) -> String {
    claims["aud"] = json!(format!("{ENDPOINT}{path}"));
    claims["exp"] = json!(world.now_secs() + 3_600);
    raw_token(&node.service, &json!({ "alg": "HS256" }), &claims)
}

/// A hub message with one argument.
pub fn call(argument: impl serde::Serialize) -> Vec<u8> {
    format!("{}\u{1e}", json!({ "type": 1, "target": "m", "arguments": [argument] })).into_bytes()
}

pub fn payloads(argument: impl serde::Serialize) -> Value {
    Value::Map(vec![("json".into(), call(argument).into())])
}

/// A client of the hub `chat` that has sent its handshake request.
pub async fn knock(world: &World, node: &Node, claims: serde_json::Value) -> Client {
    let wants = Wants { token: Some(token(world, node, "/client/?hub=chat", claims)), ..Wants::of("chat") };
    let mut client = Client::on(open(world, node, &wants).await.expect("upgraded"), Protocol::Json);
    client.write(HANDSHAKE.into()).await;
    client
}

pub struct AppServer {
    socket: WebSocketStream<DuplexStream>,
    frames: Frames,
    name: String,
}

impl AppServer {
    /// Opens the WebSocket, or returns the HTTP status.
    pub async fn upgrade(node: &Node, hub: &str, name: &str, token: &str) -> Result<AppServer, u16> {
        let mut request =
            format!("ws://hub.test/server/?hub={hub}&cid=1").into_client_request().expect("url");
        request.headers_mut().insert("authorization", format!("Bearer {token}").parse().expect("header"));
        request.headers_mut().insert("x-asrs-server-id", name.parse().expect("header"));
        match tokio_tungstenite::client_async(request, connect(&node.service)).await {
            Ok((socket, _)) => Ok(AppServer { socket, frames: Frames::new(1 << 24), name: name.to_owned() }),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    /// Connects to the hub `chat`, or returns the handshake's error.
    pub async fn handshake(world: &World, node: &Node, name: &str, kind: u8) -> Result<AppServer, String> {
        let token = token(world, node, "/server/?hub=chat", json!({}));
        let mut server = AppServer::upgrade(node, "chat", name, &token).await.expect("upgraded");
        server.send(items![1, 1, kind]).await;
        let error = server.text(2, 1).await;
        if error.is_empty() { Ok(server) } else { Err(error) }
    }

    pub async fn start(world: &World, node: &Node, name: &str) -> AppServer {
        AppServer::handshake(world, node, name, NORMAL).await.expect("accepted")
    }

    pub async fn send(&mut self, message: Value) {
        let mut body = Vec::new();
        rmpv::encode::write_value(&mut body, &message).expect("encoded");
        let mut bytes = Vec::new();
        prost::encode_length_delimiter(body.len(), &mut bytes).expect("room");
        bytes.extend(body);
        self.socket.send(Frame::Binary(bytes.into())).await.expect("sent");
    }

    /// Sends a WebSocket frame with an unknown opcode.
    pub async fn send_invalid_frame(&mut self) {
        self.socket.get_mut().write_all(&[0x8f, 0x80, 1, 2, 3, 4]).await.expect("sent");
    }

    /// The next message other than a keep-alive. It must have this type.
    pub async fn receive(&mut self, kind: u64) -> Value {
        loop {
            while let Some(frame) = self.frames.next_frame().expect("a frame") {
                let message = rmpv::decode::read_value(&mut &frame[..]).expect("MessagePack");
                if message != items![3] {
                    assert_eq!(message[0].as_u64(), Some(kind), "{message}");
                    return message;
                }
            }
            self.frames.feed(self.socket.next().await.expect("open").expect("a frame").into_data());
        }
    }

    /// One text of the next message.
    pub async fn text(&mut self, kind: u64, index: usize) -> String {
        self.receive(kind).await[index].as_str().expect("a text").to_owned()
    }

    /// Sends a request, and returns the status of its acknowledgement.
    pub async fn status(&mut self, request: Value) -> u64 {
        self.send(request).await;
        self.receive(20).await[2].as_u64().expect("a status")
    }

    /// Reads the next client's handshake request, and returns its connection ID.
    pub async fn opened(&mut self) -> String {
        let id = self.text(4, 1).await;
        assert_eq!(self.receive(6).await[2].as_slice(), Some(HANDSHAKE.as_bytes()));
        id
    }

    /// Connects a client of the user `ann` at a node to this app server.
    pub async fn client(&mut self, world: &World, node: &Node) -> (Client, String) {
        let claims = json!({ "nameid": "ann", "asrs.s.sn": self.name, "asrs.s.ssticky": "Required" });
        let mut client = knock(world, node, claims).await;
        let id = self.opened().await;
        self.send(items![6, &*id, &b"{}\x1e"[..]]).await;
        assert_eq!(client.frame().await.expect("a response"), "{}\u{1e}");
        (client, id)
    }
}
