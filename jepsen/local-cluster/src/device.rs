//! A device on MQTT 3.1.1 over plain TCP, as small as one can be: one message in flight at a time.
//!
//! Tests use it where it counts what a device sees of a fault, and when. Its calls block; time-outs are the caller's.
//!
//! Not here: public SDKs (`jepsen/interop`), many devices (`jepsen/run`).

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_iothub::connection_string::ConnectionString;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_mqtt::{
    Connect, Limits, Packet, PacketId, Publish, PublishProperties, QoS, SubscribeOptions, Version, decode,
    encode, frame_len,
};

use crate::{LocalCluster, NodeAddresses};

/// How long its token is valid.
const TOKEN_VALID: Duration = Duration::from_secs(86_400);

/// A device of the registry, with what it needs to log in.
#[derive(Clone, Debug)]
pub struct Device {
    name: String,
    user: String,
    resource: String,
    key: SasKey,
    expiry: SystemTime,
}

fn wrong(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

impl Device {
    /// Makes a device.
    ///
    /// # Errors
    /// When the command fails.
    pub fn create(cluster: &LocalCluster, name: &str) -> io::Result<Device> {
        let output = cluster.fleetline(&["device", "create", name])?;
        let line = output.lines().find(|line| line.contains("HostName=")).unwrap_or_default();
        let parsed = ConnectionString::parse(line.trim()).map_err(wrong)?;
        let key = SasKey::from_base64(&parsed.shared_access_key.unwrap_or_default()).map_err(wrong)?;
        let hub = parsed.host_name.split(':').next().unwrap_or_default().to_owned();
        let resource = format!("{hub}/devices/{name}");
        let user = format!("{hub}/{name}/?api-version=2021-04-12");
        Ok(Device { name: name.to_owned(), user, resource, key, expiry: SystemTime::now() + TOKEN_VALID })
    }

    /// The same device, with a token that expires at another time.
    pub fn with_expiry(&self, expiry: SystemTime) -> Device {
        Device { expiry, ..self.clone() }
    }

    /// Logs in at a node.
    ///
    /// # Errors
    /// When the port is closed, the connection ends, nothing comes for `time_limit`, or the hub refuses: then the error
    /// is `PermissionDenied` and names the code.
    pub fn connect(&self, node: NodeAddresses, time_limit: Duration) -> io::Result<DeviceLink> {
        let stream = TcpStream::connect_timeout(&node.mqtt, time_limit)?;
        stream.set_read_timeout(Some(time_limit))?;
        stream.set_nodelay(true)?;
        let topic = format!("devices/{}/messages/events/", self.name);
        let mut link = DeviceLink { stream, input: Vec::new(), last_id: 0, topic };
        let expiry = self.expiry.duration_since(UNIX_EPOCH).unwrap_or_default();
        let token = generate_token(&self.resource, &self.key, expiry.as_secs(), None);
        let mut connect = Connect::new(Version::V311, &self.name);
        connect.username = Some(&self.user);
        connect.password = Some(token.as_bytes());
        let mut out = Vec::new();
        encode::connect(&mut out, &connect).map_err(wrong)?;
        link.stream.write_all(&out)?;
        let code = link.next(|packet| match packet {
            Packet::ConnAck(ack) => Some(ack.code),
            _ => None,
        })?;
        match code {
            0 => Ok(link),
            code => Err(io::Error::new(ErrorKind::PermissionDenied, format!("refused with code {code}"))),
        }
    }
}

/// A device that is logged in.
#[derive(Debug)]
pub struct DeviceLink {
    stream: TcpStream,
    input: Vec<u8>,
    last_id: u16,
    topic: String,
}

impl DeviceLink {
    /// Sends a message; gives when it is acknowledged.
    ///
    /// # Errors
    /// When the connection ends before, or nothing comes for as long as the login had.
    pub fn publish(&mut self, body: &str) -> io::Result<()> {
        self.last_id = self.last_id.checked_add(1).unwrap_or(1);
        let id = PacketId::new(self.last_id);
        let topic = self.topic.clone();
        let payload = body.as_bytes();
        let properties = PublishProperties::default();
        let publish = Publish {
            dup: false,
            qos: QoS::AtLeastOnce,
            retain: false,
            topic: &topic,
            packet_id: id,
            properties,
            payload,
        };
        let mut out = Vec::new();
        encode::publish(&mut out, Version::V311, &publish).map_err(wrong)?;
        self.stream.write_all(&out)?;
        self.next(|packet| match packet {
            Packet::PubAck(ack) if Some(ack.packet_id) == id => Some(()),
            _ => None,
        })
    }

    /// Answers each direct method with the status 200 and the method's own payload.
    ///
    /// # Errors
    /// It returns only when the connection ends, or nothing comes for as long as the login had.
    pub fn echo_methods(&mut self) -> io::Result<()> {
        self.subscribe_methods()?;
        loop {
            let (topic, payload) = self.next(|packet| match packet {
                Packet::Publish(call) => {
                    let (_, request) = call.topic.split_once('?')?;
                    Some((format!("$iothub/methods/res/200/?{request}"), call.payload.to_vec()))
                }
                _ => None,
            })?;
            let answer = Publish {
                dup: false,
                qos: QoS::AtMostOnce,
                retain: false,
                topic: &topic,
                packet_id: None,
                properties: PublishProperties::default(),
                payload: &payload,
            };
            let mut out = Vec::new();
            encode::publish(&mut out, Version::V311, &answer).map_err(wrong)?;
            self.stream.write_all(&out)?;
        }
    }

    /// Calls `on_call` for each direct method, and never answers.
    ///
    /// # Errors
    /// As for [`DeviceLink::echo_methods`].
    pub fn ignore_methods(&mut self, on_call: impl Fn()) -> io::Result<()> {
        self.subscribe_methods()?;
        loop {
            self.next(|packet| matches!(packet, Packet::Publish(_)).then_some(()))?;
            on_call();
        }
    }

    fn subscribe_methods(&mut self) -> io::Result<()> {
        let options = SubscribeOptions::default();
        let id = PacketId::new(1).ok_or(ErrorKind::InvalidInput)?;
        let mut out = Vec::new();
        encode::subscribe(&mut out, Version::V311, id, None, &[("$iothub/methods/POST/#", options)])
            .map_err(wrong)?;
        self.stream.write_all(&out)
    }

    /// Waits until the hub closes the connection. Nothing else may come.
    ///
    /// # Errors
    /// When it breaks instead, or nothing happens for as long as the login had.
    pub fn wait_end(&mut self) -> io::Result<()> {
        match self.stream.read(&mut [0; 64])? {
            0 => Ok(()),
            count => Err(wrong(format!("{count} bytes came instead of the end"))),
        }
    }

    fn next<T>(&mut self, take: impl Fn(&Packet<'_>) -> Option<T>) -> io::Result<T> {
        let limits = Limits::from_server();
        loop {
            let length = frame_len(&self.input, &limits).map_err(wrong)?;
            let Some(length) = length.filter(|length| *length <= self.input.len()) else {
                let mut bytes = [0; 512];
                match self.stream.read(&mut bytes)? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    count => self.input.extend_from_slice(&bytes[..count]),
                }
                continue;
            };
            let frame: Vec<u8> = self.input.drain(..length).collect();
            let packet = decode(&frame, Some(Version::V311), &limits).map_err(wrong)?;
            if let Some(taken) = take(&packet) {
                return Ok(taken);
            }
        }
    }
}
