//! Starts the processes that read a backlog, and measures them. Both systems' readers speak the same lines:
//!
//! | Direction | Line | Meaning |
//! |---|---|---|
//! | output | `ready` | The process has started. |
//! | input | an empty line | The time runs: join the group, and read. |
//! | output | `end PARTITION` | The process has read the last record of that partition. |
//! | input | its end | All partitions are read. |
//! | output | `read RECORDS` | The process has read so many records, and exits. |

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::select_all;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::Outcome;
use crate::load::Measured;
use crate::process::{Servers, peak_mib};

/// A group has stalled if no reader says anything for this long.
const SILENCE_MAX: Duration = Duration::from_secs(15 * 60);

/// One reading of the whole backlog.
pub struct Pass {
    /// The rate, and the cost for the servers.
    pub measured: Measured,
    /// The most resident memory that each process has had.
    pub peak_mib: Vec<u64>,
    /// The deliveries beyond the number of records.
    pub repeated: u64,
}

struct Reader {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Reader {
    fn start(mut command: Command) -> Outcome<Reader> {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("a reader has no output")?).lines();
        Ok(Reader { child, lines })
    }

    /// The rest of the next line that starts with `prefix`. Cancel-safe.
    async fn next(&mut self, prefix: &str) -> Outcome<String> {
        loop {
            let line =
                timeout(SILENCE_MAX, self.lines.next_line()).await.map_err(|_| "the readers have stalled")?;
            if let Some(rest) = line?.ok_or("a reader has failed")?.strip_prefix(prefix) {
                return Ok(rest.to_owned());
            }
        }
    }
}

/// Runs the readers until each partition has been read to its end.
///
/// # Errors
/// When a reader fails or stalls, or all together have read fewer than `records`.
pub async fn read_backlog(
    commands: Vec<Command>,
    partitions: usize,
    records: u64,
    servers: &mut Servers,
) -> Outcome<Pass> {
    let mut readers = commands.into_iter().map(Reader::start).collect::<Outcome<Vec<_>>>()?;
    for reader in &mut readers {
        reader.next("ready").await?;
    }
    let (cpu_before, begun) = (servers.cpu_seconds()?, Instant::now());
    for reader in &mut readers {
        reader.child.stdin.as_mut().ok_or("a reader has no input")?.write_all(b"\n").await?;
    }
    let mut ended = BTreeSet::new();
    while ended.len() < partitions {
        ended.insert(select_all(readers.iter_mut().map(|reader| Box::pin(reader.next("end ")))).await.0?);
    }
    let measured = Measured {
        per_s: records as f64 / begun.elapsed().as_secs_f64(),
        cpu_s_per_million: (servers.cpu_seconds()? - cpu_before) / records as f64 * 1e6,
        rss_mib: servers.rss_mib()?,
        ..Measured::default()
    };
    let (mut peaks, mut read) = (Vec::new(), 0);
    for reader in &mut readers {
        peaks.push(peak_mib(reader.child.id().ok_or("a reader has ended")?)?);
        drop(reader.child.stdin.take());
    }
    for reader in &mut readers {
        read += reader.next("read ").await?.parse::<u64>()?;
    }
    let repeated =
        read.checked_sub(records).ok_or_else(|| format!("{read} of {records} records were read"))?;
    Ok(Pass { measured, peak_mib: peaks, repeated })
}
