//! The outside services that a released hub calls: the remote broker of its bridges, and a webhook.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use fleetline_mqtt::{
    ConnAck, Limits, Packet, Publish, PublishProperties, QoS, Version, decode, encode, frame_len,
};

/// A server on a free port, which notes what it receives.
pub struct Service {
    pub port: u16,
    notes: Arc<Notes>,
}

type Notes = Mutex<Vec<String>>;

impl Service {
    /// Notes `connect USER CLIENT_ID` and `publish TOPIC PAYLOAD`. Each subscriber gets `imported` on `down/state`.
    pub fn broker() -> Service {
        Service::start(serve_mqtt)
    }

    /// Notes `PATH BODY` for each request, and accepts it.
    pub fn webhook() -> Service {
        Service::start(serve_http)
    }

    fn start(serve: fn(TcpStream, &Notes) -> io::Result<()>) -> Service {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let service = Service { port: listener.local_addr().unwrap().port(), notes: Arc::default() };
        let notes = service.notes.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let notes = notes.clone();
                std::thread::spawn(move || serve(stream, &notes));
            }
        });
        service
    }

    /// The rest of each note that starts with `kind`.
    pub fn notes(&self, kind: &str) -> Vec<String> {
        let notes = self.notes.lock().unwrap();
        notes.iter().filter_map(|note| Some(note.strip_prefix(kind)?.trim_start().to_owned())).collect()
    }

    pub fn clear(&self) {
        self.notes.lock().unwrap().clear();
    }
}

fn serve_mqtt(mut stream: TcpStream, notes: &Notes) -> io::Result<()> {
    let limits = Limits::default();
    let mut version = None;
    loop {
        let mut frame = Vec::new();
        while frame_len(&frame, &limits).unwrap().is_none_or(|length| frame.len() < length) {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            frame.extend(byte);
        }
        let packet = decode(&frame, version, &limits).unwrap();
        let mut reply = Vec::new();
        match (packet, version) {
            (Packet::Connect(connect), _) => {
                let user = connect.username.unwrap_or_default();
                notes.lock().unwrap().push(format!("connect {user} {}", connect.client_id));
                version = Some(connect.version);
                encode::connack(&mut reply, &ConnAck::new(connect.version, 0)).unwrap();
            }
            (Packet::Subscribe(subscribe), Some(version)) => {
                let codes = vec![1; subscribe.filters.len()];
                encode::suback(&mut reply, version, subscribe.packet_id, &codes).unwrap();
                encode_import(&mut reply, version);
            }
            (Packet::Publish(message), Some(version)) => {
                let payload = String::from_utf8_lossy(message.payload);
                notes.lock().unwrap().push(format!("publish {} {payload}", message.topic));
                if let Some(id) = message.packet_id {
                    encode::puback(&mut reply, version, id, 0);
                }
            }
            (Packet::PingReq, _) => encode::pingresp(&mut reply),
            _ => {}
        }
        stream.write_all(&reply)?;
    }
}

fn encode_import(out: &mut Vec<u8>, version: Version) {
    let message = Publish {
        dup: false,
        qos: QoS::AtMostOnce,
        retain: true,
        topic: "down/state",
        packet_id: None,
        properties: PublishProperties::default(),
        payload: b"imported",
    };
    encode::publish(out, version, &message).unwrap();
}

fn serve_http(stream: TcpStream, notes: &Notes) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).ok_or(io::ErrorKind::UnexpectedEof)?;
    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    notes.lock().unwrap().push(format!("{path} {}", String::from_utf8_lossy(&body)));
    reader.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}
