//! A device's MQTT connection, which only publishes with QoS 1.
//!
//! It uses the hub's codec instead of a client library, because a library resends and reconnects by itself. The check needs
//! to know which connection has carried each message. Timeouts are the caller's.

use std::io;

use fleetline_client::rest::{Credential, RestOptions};
use fleetline_mqtt::{
    Connect, Limits, Packet, PacketId, Publish, PublishProperties, QoS, Version, decode, encode, frame_len,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

/// The device subscribes to nothing, so it gets only short packets.
const INPUT_BYTES_MAX: usize = 4096;

/// Opens a TLS connection, and verifies the hub's certificate.
pub async fn open(hub: &RestOptions, address: &str) -> io::Result<TlsStream<TcpStream>> {
    let name =
        ServerName::try_from(hub.host_name.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    TlsConnector::from(hub.tls.clone()).connect(name, stream).await
}

pub struct Connection {
    stream: TlsStream<TcpStream>,
    input: Vec<u8>,
    device: String,
}

impl Connection {
    /// Connects, and logs in with the device's key. A refusal has the kind `PermissionDenied`.
    pub async fn login(hub: &RestOptions, address: &str, device: &str, key: &str) -> io::Result<Connection> {
        let token = Credential::of_device(&hub.host_name, device, key).map_err(io::Error::other)?.token();
        let user = format!("{}/{device}/?api-version=2021-04-12", hub.host_name);
        let mut connect = Connect::new(Version::V311, device);
        (connect.username, connect.password) = (Some(user.as_str()), Some(token.as_bytes()));
        let mut output = Vec::new();
        encode::connect(&mut output, &connect).map_err(io::Error::other)?;
        let stream = open(hub, address).await?;
        let mut connection = Connection { stream, input: Vec::new(), device: device.to_owned() };
        connection.write(&output).await?;
        match connection
            .receive(|packet| if let Packet::ConnAck(ack) = packet { Some(ack.code) } else { None })
            .await?
        {
            0 => Ok(connection),
            code => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("the hub refused the login with code {code}"),
            )),
        }
    }

    /// Publishes a message with this number as its message ID.
    pub async fn publish(&mut self, message: u64) -> io::Result<()> {
        let publish = Publish {
            dup: false,
            qos: QoS::AtLeastOnce,
            retain: false,
            topic: &format!(
                "devices/{}/messages/events/$.mid={message}&$.ct=application%2Fjson&$.ce=utf-8",
                self.device
            ),
            packet_id: packet_id(message),
            properties: PublishProperties::default(),
            payload: &body(message).into_bytes(),
        };
        let mut output = Vec::new();
        encode::publish(&mut output, Version::V311, &publish).map_err(io::Error::other)?;
        self.write(&output).await
    }

    /// Waits for the next acknowledgement, which must be that of this message.
    pub async fn acknowledged(&mut self, message: u64) -> io::Result<()> {
        let id = packet_id(message);
        self.receive(|packet| {
            matches!(packet, Packet::PubAck(ack) if Some(ack.packet_id) == id).then_some(())
        })
        .await
    }

    /// Ends the connection properly, so that the device's health shows no trouble.
    pub async fn disconnect(mut self) -> io::Result<()> {
        let mut output = Vec::new();
        encode::disconnect(&mut output, Version::V311, 0);
        self.write(&output).await?;
        self.stream.shutdown().await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Reads one packet, which `expected` must accept.
    async fn receive<T>(&mut self, expected: impl Fn(&Packet<'_>) -> Option<T>) -> io::Result<T> {
        let limits = Limits::from_server();
        let unexpected = || io::Error::other("the hub sent an unexpected packet");
        loop {
            let length = frame_len(&self.input, &limits).map_err(io::Error::other)?;
            if let Some(length) = length.filter(|length| *length <= self.input.len()) {
                let frame: Vec<u8> = self.input.drain(..length).collect();
                return expected(&decode(&frame, Some(Version::V311), &limits).map_err(io::Error::other)?)
                    .ok_or_else(unexpected);
            }
            if self.input.len() > INPUT_BYTES_MAX {
                return Err(unexpected());
            }
            match self.stream.read_buf(&mut self.input).await {
                Ok(1..) => {}
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                _ => return Err(io::Error::other("the hub closed the connection")),
            }
        }
    }
}

/// The body of a message.
pub fn body(message: u64) -> String {
    format!("{{\"fleetlineVerify\":{message}}}")
}

fn packet_id(message: u64) -> Option<PacketId> {
    PacketId::new((message % u64::from(u16::MAX)) as u16 + 1)
}
