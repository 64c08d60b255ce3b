//! A process that holds many clients and tells how many messages they got, and how late.
//!
//! `clients` starts it as `fleetline-bench listen` and gives it an [`Order`] as one line of JSON on its standard
//! input. It opens its connections and says 0; from then on it says how many messages came, all connections
//! together, whenever that has changed. On a further line of input it says what it has seen since the last
//! one ([`Seen`]). It ends with its input.
//!
//! One thread reads all sockets as the kernel names them: beside a server on the same two cores, what a client
//! costs decides what is measured.
//!
//! Invariant: a connection that ends is the end of the process; no figure is of fewer clients than it says.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use futures::StreamExt;
use hdrhistogram::Histogram;
use mio::{Events, Interest, Poll, Token};
use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;

use super::websocket::{self, Opening};
use crate::mqtt::subscriber::{Answers, Subscriber};
use crate::stamp::{self, Scanner};
use crate::{Outcome, load};

/// Connections that are opened at a time.
const AT_A_TIME: usize = 32;
/// Loopback addresses that they come from: one has ports for 28,000, and gets slow before.
const ADDRESSES: usize = 200;
/// Bytes of one read.
const READ_BYTES: usize = 64 * 1024;
/// How often the count is told while it grows.
const REPORT_INTERVAL: Duration = Duration::from_millis(1);
/// How often the input is looked at when nothing comes.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a client says that it is there: half of what SignalR's clients do, as one thread does it for all.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(8);

/// How clients begin, and so what they speak.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Beginning {
    /// WebSocket.
    Socket(Opening),
    /// MQTT.
    Mqtt(Subscriber),
}

impl From<Opening> for Beginning {
    fn from(opening: Opening) -> Beginning {
        Beginning::Socket(opening)
    }
}

/// The clients that a process holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The server.
    pub address: SocketAddr,
    /// How its clients begin.
    pub beginning: Beginning,
    /// Number of its first client.
    pub first: usize,
    /// Connections.
    pub count: usize,
}

/// The messages received since the last query.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Seen {
    /// Microseconds from the time in a message to its arrival, and how many had that.
    pub times: Vec<(u64, u64)>,
}

struct Client {
    stream: mio::net::TcpStream,
    scanner: Scanner,
    /// Where messages are to be acknowledged.
    answers: Option<Answers>,
}

/// All connections of a process.
pub struct Listener {
    poll: Poll,
    events: Events,
    clients: Vec<Client>,
    input: Vec<u8>,
    times: Histogram<u64>,
    /// Messages so far.
    count: u64,
    /// The frame that clients send now and then, how many were sent, and since when.
    alive: Option<Vec<u8>>,
    alive_sent: usize,
    begun: Instant,
}

impl Listener {
    /// Opens the connections.
    ///
    /// # Errors
    /// When one can't be had.
    pub async fn open(order: &Order) -> Outcome<Listener> {
        let dials = (0..order.count).map(|number| async move {
            let socket = TcpSocket::new_v4()?;
            let from = Ipv4Addr::new(127, 0, 1, (1 + number % ADDRESSES) as u8);
            socket.bind((from, 0).into())?;
            let mut stream = socket.connect(order.address).await?;
            stream.set_nodelay(true)?;
            match &order.beginning {
                Beginning::Socket(opening) => opening.open(&mut stream).await?,
                Beginning::Mqtt(subscriber) => subscriber.open(&mut stream, order.first + number).await?,
            }
            Outcome::Ok(stream.into_std()?)
        });
        let mut dials = futures::stream::iter(dials).buffer_unordered(AT_A_TIME);
        let poll = Poll::new()?;
        let mut clients = Vec::with_capacity(order.count);
        let (alive, acknowledges) = match &order.beginning {
            Beginning::Socket(opening) => (opening.alive.as_deref(), false),
            Beginning::Mqtt(subscriber) => (None, subscriber.qos > 0),
        };
        while let Some(stream) = dials.next().await {
            let stream = stream.map_err(|error| format!("client {}: {error}", clients.len()))?;
            let mut stream = mio::net::TcpStream::from_std(stream);
            poll.registry().register(&mut stream, Token(clients.len()), Interest::READABLE)?;
            let answers = acknowledges.then(Answers::default);
            clients.push(Client { stream, scanner: Scanner::default(), answers });
        }
        let alive = alive.map(|text| websocket::frame(text.as_bytes())).transpose()?;
        Ok(Listener {
            poll,
            events: Events::with_capacity(1024),
            clients,
            input: vec![0; READ_BYTES],
            times: load::times()?,
            count: 0,
            alive,
            alive_sent: 0,
            begun: Instant::now(),
        })
    }

    /// Reads what comes, until the questions end; tells as the module's header says.
    ///
    /// # Errors
    /// When a connection ends, or nobody listens.
    pub fn run(mut self, questions: &Receiver<String>, out: &mut impl Write) -> Outcome<()> {
        writeln!(out, "0")?;
        let mut reported = 0;
        let mut reported_at = Instant::now();
        loop {
            self.read(if reported < self.count { REPORT_INTERVAL } else { INPUT_POLL_INTERVAL })?;
            if reported < self.count && reported_at.elapsed() >= REPORT_INTERVAL {
                writeln!(out, "{}", self.count)?;
                (reported, reported_at) = (self.count, Instant::now());
            }
            match questions.try_recv() {
                Ok(_) => writeln!(out, "{}", serde_json::to_string(&self.seen())?)?,
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Ok(()),
            }
            self.say_alive()?;
        }
    }

    fn read(&mut self, wait: Duration) -> Outcome<()> {
        match self.poll.poll(&mut self.events, Some(wait)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
            _ => {}
        }
        for event in &self.events {
            let client = &mut self.clients[event.token().0];
            loop {
                let read = match client.stream.read(&mut self.input) {
                    Ok(0) => return Err("the server closed a connection".into()),
                    Ok(read) => read,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(format!("a connection broke: {error}").into()),
                };
                let now = stamp::now();
                let times = &mut self.times;
                let count = &mut self.count;
                client.scanner.scan(&self.input[..read], |intended| {
                    times.saturating_record(now.saturating_sub(intended));
                    *count += 1;
                });
                if let Some(answers) = &mut client.answers {
                    // The pending output is smaller than a socket's buffer.
                    client.stream.write_all(answers.to(&self.input[..read]))?;
                }
                // A short read has emptied the socket: the kernel tells when there is more (epoll(7)).
                if read < self.input.len() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn seen(&mut self) -> Seen {
        let times = self.times.iter_recorded();
        let times = times.map(|step| (step.value_iterated_to(), step.count_since_last_iteration())).collect();
        self.times.reset();
        Seen { times }
    }

    /// One client after the other, so that nobody waits for all of them.
    fn say_alive(&mut self) -> Outcome<()> {
        let Some(frame) = &self.alive else { return Ok(()) };
        let due = self.begun.elapsed().as_secs_f64() / KEEP_ALIVE_INTERVAL.as_secs_f64()
            * self.clients.len() as f64;
        while self.alive_sent < due as usize {
            let at = self.alive_sent % self.clients.len();
            self.clients[at].stream.write_all(frame)?;
            self.alive_sent += 1;
        }
        Ok(())
    }
}

/// The main loop of a client process.
///
/// # Errors
/// When a connection can't be opened, or ends.
pub async fn serve() -> Outcome<()> {
    let (sender, questions) = channel();
    // Ends with the input, also when the parent has died.
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines().map_while(Result::ok);
        lines.map(|line| sender.send(line)).take_while(Result::is_ok).count()
    });
    let (order, questions) = tokio::task::spawn_blocking(move || (questions.recv(), questions)).await?;
    let listener = Listener::open(&serde_json::from_str(&order?)?).await?;
    tokio::task::spawn_blocking(move || listener.run(&questions, &mut std::io::stdout())).await?
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::net::UnixStream;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Switches to WebSocket, waits for the greeting, answers it.
    async fn accept(listener: &TcpListener) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut read = Vec::new();
        while !read.ends_with(b"\r\n\r\n") {
            assert!(stream.read_buf(&mut read).await.unwrap() > 0);
        }
        assert!(read.starts_with(b"GET /path HTTP/1.1\r\n"));
        stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\n\r\n").await.unwrap();
        let mut greeting = [0; 8];
        stream.read_exact(&mut greeting).await.unwrap();
        assert_eq!(&greeting, b"\x81\x82\0\0\0\0hi");
        stream.write_all(b"\x81\x05hello").await.unwrap();
        stream
    }

    /// Three clients count what they all get, say how late it was, and end with the first connection that does.
    #[tokio::test]
    async fn messages_are_counted_and_timed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let opening = Opening {
            path: "/path".to_owned(),
            greeting: Some(("hi".to_owned(), "hello".to_owned())),
            alive: None,
        };
        let address = listener.local_addr().unwrap();
        let order = Order { address, beginning: opening.into(), first: 0, count: 3 };
        let accepting = async { [accept(&listener).await, accept(&listener).await, accept(&listener).await] };
        let (opened, mut streams) = tokio::join!(Listener::open(&order), accepting);
        let (ask, questions) = channel();
        let (mut out, lines) = UnixStream::pair().unwrap();
        let opened = opened.unwrap();
        let running = std::thread::spawn(move || opened.run(&questions, &mut out));
        let mut message = format!("\u{1}\u{11}{}", stamp::BLANK).into_bytes();
        stamp::put(&mut message, 2, stamp::now() - 5_000_000);
        for stream in &mut streams {
            stream.write_all(&[&message[..], &message].concat()).await.unwrap();
        }
        let mut lines = BufReader::new(lines).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "0");
        assert!(lines.any(|line| line == "6"));
        ask.send(String::new()).unwrap();
        let seen: Seen = serde_json::from_str(&lines.next().unwrap()).unwrap();
        assert_eq!(seen.times.iter().map(|(_, count)| count).sum::<u64>(), 6);
        assert!(seen.times.iter().all(|(micros, _)| *micros >= 4_990_000), "{seen:?}");
        drop(streams);
        assert!(running.join().unwrap().is_err());
    }
}
