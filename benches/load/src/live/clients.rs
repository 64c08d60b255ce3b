//! Clients that receive: processes of this program (`listen`) that hold them, and what they have got together.
//!
//! Invariant: when one of the processes ends, nothing more can be waited for: that is an error.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use super::listen::{Beginning, Order, Seen};
use crate::Outcome;
use crate::load::{DRAIN, Tally};

/// Connections that one process holds: files are limited, and so is what one core reads.
const PER_PROCESS: usize = 9_000;
/// The number of client processes, so that one reading thread is not the bottleneck.
const PROCESSES: usize = 2;
const ENDED: &str = "a client process has ended; see above";

/// The messages that all clients have received, and whether all clients are connected.
#[derive(Clone, Copy, Default)]
struct Progress {
    received: u64,
    ended: bool,
}

struct Process {
    child: Child,
    seen: mpsc::Receiver<Seen>,
}

/// All clients of a case.
pub struct Clients {
    /// How many.
    pub count: usize,
    processes: Vec<Process>,
    progress: watch::Receiver<Progress>,
}

impl Clients {
    /// Opens them.
    ///
    /// # Errors
    /// When one can't connect.
    pub async fn open(address: SocketAddr, beginning: &Beginning, count: usize) -> Outcome<Clients> {
        let processes = PROCESSES.min(count).max(count.div_ceil(PER_PROCESS));
        let (progress, watched) = watch::channel(Progress::default());
        let mut clients = Clients { count, processes: Vec::new(), progress: watched };
        let progress = Arc::new(progress);
        let mut opened = Vec::new();
        let mut first = 0;
        for number in 0..processes {
            let count = count / processes + usize::from(number < count % processes);
            let order = Order { address, beginning: beginning.clone(), first, count };
            first += count;
            let (process, is_open) = start(&order, progress.clone()).await?;
            clients.processes.push(process);
            opened.push(is_open);
        }
        for mut is_open in opened {
            is_open.recv().await.ok_or(ENDED)?;
        }
        Ok(clients)
    }

    /// How many processes hold them.
    pub fn processes(&self) -> usize {
        self.processes.len()
    }

    /// Messages that all of them have got so far.
    pub fn received(&self) -> u64 {
        self.progress.borrow().received
    }

    /// Waits until they have got so many, or until `end`.
    ///
    /// # Errors
    /// When clients are lost.
    pub async fn wait(&mut self, received: u64, end: Instant) -> Outcome<()> {
        let is_there = |progress: &Progress| progress.received >= received || progress.ended;
        match timeout_at(end, self.progress.wait_for(is_there)).await {
            Ok(Ok(progress)) if progress.received >= received => Ok(()),
            Ok(_) => Err(ENDED.into()),
            Err(_) => Ok(()),
        }
    }

    /// The end of a phase in which `expected` messages more than `before` were to come: waits for them, and says
    /// how late they were.
    ///
    /// # Errors
    /// When clients are lost.
    pub async fn finish(&mut self, before: u64, expected: u64) -> Outcome<Tally> {
        self.wait(before + expected, Instant::now() + DRAIN).await?;
        let mut tally = Tally::new()?;
        for process in &mut self.processes {
            process.child.stdin.as_mut().ok_or(ENDED)?.write_all(b"\n").await?;
            let seen = process.seen.recv().await.ok_or(ENDED)?;
            seen.times.into_iter().for_each(|(micros, count)| tally.received(micros, count));
        }
        tally.unanswered(expected.saturating_sub(tally.done()));
        Ok(tally)
    }
}

/// Starts a process; the second channel brings something when its clients are connected.
async fn start(
    order: &Order,
    progress: Arc<watch::Sender<Progress>>,
) -> Outcome<(Process, mpsc::Receiver<()>)> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg("listen")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let stdout = child.stdout.take().ok_or(ENDED)?;
    let order = serde_json::to_string(order)? + "\n";
    child.stdin.as_mut().ok_or(ENDED)?.write_all(order.as_bytes()).await?;
    let (seen, reports) = mpsc::channel(1);
    let (opened, is_open) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut lines = BufReader::new(stdout).lines();
        let mut last = 0;
        while let Ok(Some(line)) = lines.next_line().await {
            if let Ok(count) = line.parse::<u64>() {
                // Nobody may wait any more.
                let _ = opened.try_send(());
                progress.send_modify(|all| all.received += count - last);
                last = count;
            } else if let Ok(found) = serde_json::from_str(&line) {
                drop(seen.send(found).await);
            }
        }
        progress.send_modify(|all| all.ended = true);
    });
    Ok((Process { child, seen: reports }, is_open))
}
