//! As much of Kafka's protocol as a producer needs: Metadata version 4, Produce version 7, record batches of magic 2.
//!
//! One connection a partition, to its leader; a batch holds whatever has come while the last one was in flight.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::Outcome;

const PRODUCE: (i16, i16) = (0, 7);
const METADATA: (i16, i16) = (3, 4);
/// Bytes of records that one batch takes of those who wait.
const BATCH_BYTES: usize = 60_000;
/// Batches of a connection that are in flight: with more they are smaller.
const IN_FLIGHT: usize = 2;
/// How long the server may wait for replicas.
const TIMEOUT_MS: i32 = 30_000;

type Answer = oneshot::Sender<Result<(), String>>;

/// Some records, and who waits for them.
struct Unit {
    records: usize,
    answer: Answer,
}

/// Sends to one partition.
#[derive(Clone)]
pub struct Partition {
    units: mpsc::UnboundedSender<Unit>,
}

impl Partition {
    /// Connects to the partition's leader; all records have this body.
    ///
    /// # Errors
    /// When it isn't there.
    pub async fn connect(
        leader: SocketAddr,
        topic: &str,
        partition: i32,
        body: Arc<[u8]>,
    ) -> Outcome<Partition> {
        let stream = TcpStream::connect(leader).await?;
        stream.set_nodelay(true)?;
        let (units, waiting) = mpsc::unbounded_channel();
        let topic = topic.to_owned();
        tokio::spawn(async move {
            // Waiting senders notice the error, because their reply channels are dropped.
            if let Err(error) = run(stream, waiting, &topic, partition, &body).await {
                eprintln!("  kafka: {error}");
            }
        });
        Ok(Partition { units })
    }

    /// Sends so many records, and waits until they are acknowledged.
    ///
    /// # Errors
    /// When they aren't.
    pub async fn send(&self, records: usize) -> Outcome<()> {
        let (answer, answered) = oneshot::channel();
        self.units.send(Unit { records, answer }).map_err(|_| "the connection has ended")?;
        Ok(answered.await??)
    }
}

async fn run(
    stream: TcpStream,
    mut waiting: mpsc::UnboundedReceiver<Unit>,
    topic: &str,
    partition: i32,
    body: &[u8],
) -> Outcome<()> {
    let (mut from, mut to) = stream.into_split();
    let (sent, mut answers) = mpsc::channel::<Vec<Answer>>(IN_FLIGHT);
    let reading = async {
        while let Some(waiting) = answers.recv().await {
            let outcome = produced(read(&mut from).await?);
            waiting.into_iter().for_each(|answer| drop(answer.send(outcome.clone())));
        }
        Outcome::Ok(())
    };
    let writing = async {
        let mut next: VecDeque<Unit> = VecDeque::new();
        loop {
            // Room first: what comes until then goes with it.
            let room = sent.reserve().await?;
            if next.is_empty() {
                let Some(first) = waiting.recv().await else { return Outcome::Ok(()) };
                next.push_back(first);
            }
            while let Ok(more) = waiting.try_recv() {
                next.push_back(more);
            }
            let mut records = 0;
            let mut answers = Vec::new();
            while let Some(unit) =
                next.pop_front_if(|unit| records == 0 || (records + unit.records) * body.len() <= BATCH_BYTES)
            {
                records += unit.records;
                answers.push(unit.answer);
            }
            to.write_all(&produce(topic, partition, &batch(body, records))).await?;
            room.send(answers);
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = writing => ended,
    }
}

/// Where the leaders of a topic's partitions listen, once it has as many; it is made when it isn't there.
///
/// # Errors
/// When the server isn't ready.
pub async fn leaders(server: SocketAddr, topic: &str, partitions: usize) -> Outcome<Vec<SocketAddr>> {
    let mut stream = TcpStream::connect(server).await?;
    let mut body = Vec::new();
    body.put_i32(1);
    put_text(&mut body, topic);
    body.put_u8(1);
    stream.write_all(&request(METADATA, &body)).await?;
    let mut answer = read(&mut stream).await?;
    answer.try_get_i32()?;
    let mut brokers = Vec::new();
    for _ in 0..answer.try_get_i32()? {
        let node = answer.try_get_i32()?;
        let host = text(&mut answer)?;
        let port = answer.try_get_i32()?;
        text(&mut answer)?;
        brokers.push((node, format!("{host}:{port}")));
    }
    text(&mut answer)?;
    answer.try_get_i32()?;
    let mut leaders = Vec::new();
    for _ in 0..answer.try_get_i32()? {
        answer.try_get_i16()?;
        text(&mut answer)?;
        answer.try_get_u8()?;
        for _ in 0..answer.try_get_i32()? {
            answer.try_get_i16()?;
            let partition = answer.try_get_i32()?;
            let leader = answer.try_get_i32()?;
            for _ in 0..2 {
                let replicas = answer.try_get_i32()?;
                (0..replicas).try_for_each(|_| answer.try_get_i32().map(drop))?;
            }
            let address = brokers.iter().find(|(node, _)| *node == leader);
            leaders.push((partition, address.ok_or("a partition without a leader")?.1.parse()?));
        }
    }
    if leaders.len() < partitions {
        return Err(format!("{} of {partitions} partitions are there", leaders.len()).into());
    }
    leaders.sort_unstable_by_key(|(partition, _)| *partition);
    Ok(leaders.into_iter().map(|(_, address)| address).collect())
}

/// The body of the next answer.
async fn read(from: &mut (impl AsyncReadExt + Unpin)) -> Outcome<Bytes> {
    let length = tokio::time::timeout(Duration::from_secs(60), from.read_i32()).await??;
    let mut answer = vec![0; usize::try_from(length)?];
    from.read_exact(&mut answer).await?;
    Ok(Bytes::from(answer).slice(4..))
}

fn request((kind, version): (i16, i16), body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(body.len() + 32);
    out.put_i32(0);
    out.put_i16(kind);
    out.put_i16(version);
    out.put_i32(0);
    put_text(&mut out, "bench");
    out.extend_from_slice(body);
    let length = out.len() as u32 - 4;
    out[..4].copy_from_slice(&length.to_be_bytes());
    out
}

fn produce(topic: &str, partition: i32, batch: &[u8]) -> Vec<u8> {
    let mut body = Vec::with_capacity(batch.len() + 64);
    body.put_i16(-1);
    // All replicas that are in sync.
    body.put_i16(-1);
    body.put_i32(TIMEOUT_MS);
    body.put_i32(1);
    put_text(&mut body, topic);
    body.put_i32(1);
    body.put_i32(partition);
    body.put_u32(batch.len() as u32);
    body.extend_from_slice(batch);
    request(PRODUCE, &body)
}

/// Parses the response to the only batch of a request.
fn produced(mut answer: Bytes) -> Result<(), String> {
    let mut code = || {
        answer.try_get_i32()?;
        text(&mut answer)?;
        answer.try_get_i32()?;
        answer.try_get_i32()?;
        Outcome::Ok(answer.try_get_i16()?)
    };
    match code() {
        Ok(0) => Ok(()),
        Ok(code) => Err(format!("error {code}")),
        Err(error) => Err(error.to_string()),
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_u16(text.len() as u16);
    out.extend_from_slice(text.as_bytes());
}

/// Empty where there is none.
fn text(from: &mut Bytes) -> Outcome<String> {
    let length = usize::try_from(from.try_get_i16()?).unwrap_or_default();
    if from.len() < length {
        return Err("an answer ends early".into());
    }
    Ok(String::from_utf8(from.split_to(length).to_vec())?)
}

fn put_number(out: &mut Vec<u8>, number: i64) {
    let mut left = ((number << 1) ^ (number >> 63)) as u64;
    while left > 0x7f {
        out.push(left as u8 | 0x80);
        left >>= 7;
    }
    out.push(left as u8);
}

/// So many records with this body.
fn batch(body: &[u8], records: usize) -> Vec<u8> {
    let mut rest = Vec::with_capacity(64 + records * (body.len() + 12));
    rest.put_i16(0);
    rest.put_u32(records as u32 - 1);
    rest.put_i64(0);
    rest.put_i64(0);
    // No producer that counts.
    rest.put_i64(-1);
    rest.put_i16(-1);
    rest.put_i32(-1);
    rest.put_u32(records as u32);
    let mut record = Vec::with_capacity(body.len() + 12);
    for number in 0..records {
        record.clear();
        record.push(0);
        put_number(&mut record, 0);
        put_number(&mut record, number as i64);
        put_number(&mut record, -1);
        put_number(&mut record, body.len() as i64);
        record.extend_from_slice(body);
        put_number(&mut record, 0);
        put_number(&mut rest, record.len() as i64);
        rest.extend_from_slice(&record);
    }
    let mut out = Vec::with_capacity(rest.len() + 21);
    out.put_i64(0);
    out.put_u32(rest.len() as u32 + 9);
    out.put_i32(-1);
    out.put_u8(2);
    out.put_u32(crc32c::crc32c(&rest));
    out.extend_from_slice(&rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers as Kafka writes them, and a batch whose lengths fit.
    #[test]
    fn batches_have_their_form() {
        let number = |number| {
            let mut out = Vec::new();
            put_number(&mut out, number);
            out
        };
        assert_eq!(
            (number(0), number(-1), number(64), number(300)),
            (vec![0], vec![1], vec![128, 1], vec![216, 4])
        );
        let batch = batch(b"abc", 2);
        assert_eq!(u32::from_be_bytes(batch[8..12].try_into().unwrap()) as usize, batch.len() - 12);
        assert_eq!(batch[61..71], [18, 0, 0, 0, 1, 6, b'a', b'b', b'c', 0]);
        assert_eq!(batch[71..75], [18, 0, 0, 2]);
    }
}
