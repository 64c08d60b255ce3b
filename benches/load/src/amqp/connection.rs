//! The client side of an AMQP 1.0 connection, as lean as a load needs it: login, one session, links.
//!
//! Frames and performatives are those of `protocol/amqp`; the state of connection, session and links is the load's own.
//! Used by `sender` and `reader` for all systems alike, and by the gateways of `scale`.
//!
//! Invariant: the peer's `detach`, `end` and `close` are errors with what it says; nothing ends quietly.

use std::net::SocketAddr;

use fleetline_amqp::frame::{
    Frame, FrameType, PROTOCOL_BYTES, Protocol, begin_frame, finish_frame, frame_len, read_frame,
};
use fleetline_amqp::message::{Header, MessageWriter};
use fleetline_amqp::performative::{
    Attach, Begin, Close, Detach, End, Flow, Open, PeerError, Performative, Role, SenderSettle,
};
use fleetline_amqp::sasl::{Sasl, SaslInit, write_init};
use fleetline_amqp::terminus::{Source, Target};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::Outcome;
use crate::mqtt::dial::{self, Stream};

/// Frames that are taken.
const FRAME_BYTES_MAX: u32 = 64 * 1024;
/// Room for reads.
const READ_BYTES: usize = 256 * 1024;
/// Transfers that the session takes; told again with each credit.
pub const INCOMING_WINDOW: u32 = 1 << 30;
/// The session's channel.
const CHANNEL: u16 = 0;

/// A server, and who calls.
#[derive(Clone)]
pub struct Access {
    /// Where it listens.
    pub address: SocketAddr,
    /// The clients' TLS connector; `None` for plain TCP.
    pub tls: Option<TlsConnector>,
    /// Its name.
    pub host: String,
    /// User and password, for SASL PLAIN. Without them the login is anonymous.
    pub login: Option<(String, String)>,
}

/// Links that are there.
pub struct Attached {
    /// For each handle of the peer ours.
    pub by_peer: Vec<u32>,
    /// The flow frames that were received meanwhile.
    pub flows: Vec<Flow>,
}

/// An open connection with one session.
pub struct Connection {
    stream: Box<dyn Stream>,
    input: Vec<u8>,
    /// The bytes that [`Connection::flush`] will write.
    pub out: Vec<u8>,
    /// Transfers that the peer takes at first.
    pub window: u32,
}

impl Connection {
    /// Connects, logs in, and begins the session.
    ///
    /// # Errors
    /// When the server can't be reached or refuses.
    pub async fn open(access: &Access) -> Outcome<Connection> {
        let stream: Box<dyn Stream> = match &access.tls {
            Some(tls) => Box::new(dial::secure(access.address, tls).await?),
            None => {
                let stream = TcpStream::connect(access.address).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
        };
        let input = Vec::with_capacity(READ_BYTES);
        Connection { stream, input, out: Vec::new(), window: 0 }.begin(access).await
    }

    /// Over a stream on which nothing was said yet.
    async fn begin(mut self, access: &Access) -> Outcome<Connection> {
        let host = Some(access.host.as_str());
        self.out.extend(Protocol::Sasl.header());
        let response =
            access.login.as_ref().map(|(user, password)| format!("\0{user}\0{password}").into_bytes());
        let mechanism = if response.is_some() { "PLAIN" } else { "ANONYMOUS" };
        let init = SaslInit { mechanism, initial_response: response.as_deref(), hostname: host };
        write_init(&mut self.out, &init);
        self.expect(Protocol::Sasl).await?;
        let code = self
            .wait(|frame| match Sasl::read(frame.body)? {
                Sasl::Outcome(code) => Ok(Some(code)),
                _ => Ok(None),
            })
            .await?;
        if code != 0 {
            return Err(format!("login was refused with code {code}").into());
        }
        self.out.extend(Protocol::Amqp.header());
        let open = Open {
            container_id: "bench",
            hostname: host,
            max_frame_size: Some(FRAME_BYTES_MAX),
            ..Open::default()
        };
        self.put(&Performative::Open(open), &[]);
        let begin =
            Begin { incoming_window: INCOMING_WINDOW, outgoing_window: INCOMING_WINDOW, ..Begin::default() };
        self.put(&Performative::Begin(begin), &[]);
        self.expect(Protocol::Amqp).await?;
        self.window = self
            .wait(|frame| match performative(frame)? {
                (Performative::Begin(begin), _) => Ok(Some(begin.incoming_window)),
                _ => Ok(None),
            })
            .await?;
        Ok(self)
    }

    async fn expect(&mut self, protocol: Protocol) -> Outcome<()> {
        self.flush().await?;
        while self.input.len() < PROTOCOL_BYTES {
            self.read().await?;
        }
        if self.input.drain(..PROTOCOL_BYTES).eq(protocol.header()) {
            Ok(())
        } else {
            Err(format!("no header of {protocol:?}").into())
        }
    }

    /// Attaches links to those nodes, in the order of their handles; deliveries to us are settled when they are
    /// sent.
    ///
    /// # Errors
    /// When one is refused.
    pub async fn attach(&mut self, role: Role, addresses: &[String]) -> Outcome<Attached> {
        let settle = if role == Role::Receiver { SenderSettle::Settled } else { SenderSettle::Mixed };
        for (handle, address) in (0..).zip(addresses) {
            write_attach(&mut self.out, handle, role, address, settle);
        }
        let mut attached = Attached { by_peer: vec![u32::MAX; addresses.len()], flows: Vec::new() };
        for _ in addresses {
            let flows = &mut attached.flows;
            let (theirs, ours) = self
                .wait(|frame| match performative(frame)? {
                    (Performative::Attach(attach), _) => {
                        Ok(Some((attach.handle, attach.name.parse::<u32>()?)))
                    }
                    (Performative::Flow(flow), _) => {
                        flows.push(flow);
                        Ok(None)
                    }
                    _ => Ok(None),
                })
                .await?;
            *attached.by_peer.get_mut(theirs as usize).ok_or("a handle beyond all links")? = ours;
        }
        Ok(attached)
    }

    /// Puts a frame behind what is to be written.
    pub fn put(&mut self, performative: &Performative<'_>, payload: &[u8]) {
        write_frame(&mut self.out, performative, payload);
    }

    /// Writes all that was put.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn flush(&mut self) -> Outcome<()> {
        if !self.out.is_empty() {
            self.stream.write_all(&self.out).await?;
            self.stream.flush().await?;
            self.out.clear();
        }
        Ok(())
    }

    /// Reads what there is, or waits for it. Nothing is lost when it is dropped before.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn read(&mut self) -> Outcome<()> {
        self.input.reserve(READ_BYTES / 2);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err("the server closed the connection".into()),
            _ => Ok(()),
        }
    }

    /// Gives each whole frame that was read, until something was found.
    ///
    /// # Errors
    /// Those of `on`, and when there is something else than frames.
    pub fn frames<T>(&mut self, mut on: impl FnMut(&Frame<'_>) -> Outcome<Option<T>>) -> Outcome<Option<T>> {
        let mut at = 0;
        let mut found = None;
        while found.is_none()
            && let Some(length) = frame_len(&self.input[at..], FRAME_BYTES_MAX)?
            && let Some(bytes) = self.input.get(at..at + length)
        {
            let frame = read_frame(bytes)?;
            at += length;
            if !frame.body.is_empty() {
                found = on(&frame)?;
            }
        }
        self.input.drain(..at);
        Ok(found)
    }

    /// Writes what was put, and reads until something was found.
    async fn wait<T>(&mut self, mut on: impl FnMut(&Frame<'_>) -> Outcome<Option<T>>) -> Outcome<T> {
        self.flush().await?;
        loop {
            if let Some(found) = self.frames(&mut on)? {
                return Ok(found);
            }
            self.read().await?;
        }
    }
}

/// Appends a frame of the session.
pub fn write_frame(out: &mut Vec<u8>, performative: &Performative<'_>, payload: &[u8]) {
    let start = begin_frame(out, FrameType::Amqp, CHANNEL);
    performative.write(out);
    out.extend_from_slice(payload);
    finish_frame(out, start);
}

/// Appends the attach frame of a link whose name is its handle.
pub fn write_attach(out: &mut Vec<u8>, handle: u32, role: Role, address: &str, settle: SenderSettle) {
    let (from, to) = match role {
        Role::Receiver => (Some(address), None),
        Role::Sender => (None, Some(address)),
    };
    let mut source = Vec::new();
    let mut target = Vec::new();
    Source { address: from, ..Source::default() }.write(&mut source);
    Target { address: to, ..Target::default() }.write(&mut target);
    let name = handle.to_string();
    let mut attach = Attach::new(&name, handle, role);
    (attach.source_raw, attach.target_raw) = (&source, &target);
    attach.snd_settle_mode = settle;
    write_frame(out, &Performative::Attach(Box::new(attach)), &[]);
}

/// A frame's performative and payload.
///
/// # Errors
/// When it can't be read, or is the end of something.
pub fn performative<'a>(frame: &Frame<'a>) -> Outcome<(Performative<'a>, &'a [u8])> {
    let mut body = frame.body;
    let found = Performative::read(&mut body)?;
    let (what, error) = match &found {
        Performative::Detach(Detach { error, .. }) => ("a link", error),
        Performative::End(End { error }) => ("the session", error),
        Performative::Close(Close { error }) => ("the connection", error),
        _ => return Ok((found, body)),
    };
    let why = |error: &PeerError<'_>| format!("{} {}", error.condition, error.description);
    Err(format!("the server ended {what}: {}", error.as_ref().map_or_else(String::new, why)).into())
}

/// A message whose body is that many bytes, and which shall survive.
pub fn message(bytes: usize) -> Vec<u8> {
    let mut out = Vec::new();
    MessageWriter::new(&mut out)
        .header(&Header { durable: true, ..Header::default() })
        .data(&vec![b'x'; bytes]);
    out
}
