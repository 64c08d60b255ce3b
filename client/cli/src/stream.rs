//! `fleetline stream …`: writing and reading records.

use std::io::{ErrorKind, Stdout, Write, stdout};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ConsumeError, ConsumerOptions, GroupError, GroupEvent, GroupMember, MemberOptions, Offset,
    PartitionId, Producer, ReceivedBatch, Record, SendError, SendReceipt,
};
use fleetline_saved::escape;
use fleetline_values::Unit;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, stdin};
use tokio::sync::{mpsc, oneshot};

use crate::output::{Details, Format};
use crate::time::{integer, read_from, show};
use crate::{CliError, ContextArgs, consumer_groups};

/// Commands on the stream.
#[derive(Subcommand, Debug)]
pub enum StreamCommand {
    /// Produces one record per line of standard input, or generated records with --count.
    ///
    /// Example: `echo 21.5 | fleetline stream produce --key thermostat-7`. A line of the form `KEY<TAB>BODY` sets
    /// its own key. A record is acknowledged once a majority has it on disk. The summary counts records as stored,
    /// failed (not stored) or unknown (no response).
    Produce(ProduceArgs),
    /// Reads records and waits for new records.
    ///
    /// Example: `fleetline stream consume --from earliest`. With --group, members of the consumer group share the
    /// partitions, and a later run resumes at the group's checkpoints.
    Consume(ConsumeArgs),
    /// Reads new records only: `consume --from latest`.
    Tail(TailArgs),
    /// Lists consumer groups, or shows one group's members, checkpoints and lag.
    Groups {
        /// The consumer group.
        group: Option<String>,
    },
}

/// The arguments of `stream produce`.
#[derive(Args, Debug)]
pub struct ProduceArgs {
    /// The partition key, such as a device ID, for lines that don't set their own.
    #[arg(long, default_value = "cli")]
    key: String,
    /// Generate this many records instead of reading standard input.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// The size of each generated record in bytes.
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = integer::<usize>(Unit::Bytes, 0..=u64::MAX))]
    size: usize,
    /// Spread generated records over this many keys.
    #[arg(long, default_value_t = 100)]
    keys: u64,
}

/// How records are shown.
#[derive(Args, Clone, Debug)]
pub struct ShowArgs {
    /// Print one JSON object per record.
    #[arg(long)]
    json: bool,
    /// Stop after this many records.
    #[arg(long, value_name = "N")]
    max: Option<u64>,
    /// Only this partition.
    #[arg(long)]
    partition: Option<u32>,
}

/// The arguments of `stream consume`.
#[derive(Args, Debug)]
pub struct ConsumeArgs {
    /// Where to start: earliest, latest, offset:N, time:RFC3339 or time:-10m. A group's checkpoint takes
    /// precedence.
    #[arg(long, default_value = "earliest", value_parser = read_from)]
    from: ReadFrom,
    /// Join this consumer group, share its partitions and save checkpoints.
    #[arg(long)]
    group: Option<String>,
    #[command(flatten)]
    show: ShowArgs,
}

/// The arguments of `stream tail`.
#[derive(Args, Debug)]
pub struct TailArgs {
    #[command(flatten)]
    show: ShowArgs,
}

/// A client for a named stream, or for the device stream.
pub(crate) async fn connect(context: &ContextArgs, stream: Option<&str>) -> Result<Client, CliError> {
    let client = context.connect().await?;
    match stream {
        Some(name) => Ok(client.stream(name).await?),
        None => Ok(client),
    }
}

/// Runs a command on a named stream, or on the device stream.
pub(crate) async fn run(
    context: &ContextArgs,
    stream: Option<&str>,
    command: StreamCommand,
    format: Format,
) -> Result<(), CliError> {
    let client = connect(context, stream).await?;
    match command {
        StreamCommand::Produce(args) => produce(&client, &args).await,
        StreamCommand::Consume(ConsumeArgs { from, group: None, show }) => consume(&client, from, show).await,
        StreamCommand::Consume(ConsumeArgs { from, group: Some(group), show }) => {
            consume_group(&client, &group, from, show).await
        }
        StreamCommand::Tail(TailArgs { show }) => consume(&client, ReadFrom::Latest, show).await,
        StreamCommand::Groups { group } => {
            consumer_groups::groups(context, &client, stream, group, Details::Stderr, format).await
        }
    }
}

/// Bytes of a line of standard input.
const LINE_BYTES_MAX: u64 = 16 << 20;
/// The time without an acknowledgement after which the user gets a hint.
const NO_ACK_HINT_DELAY: Duration = Duration::from_secs(3);
const WAITING: &str = "no acknowledgement yet, still trying; `fleetline cluster status` shows whether the partition has a leader";
/// The maximum number of unacknowledged records.
const OPEN_MAX: usize = 100_000;
/// How long a member may take to leave its group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Outcomes {
    ok: u64,
    failed: u64,
    unknown: u64,
    first_error: Option<String>,
}

impl Outcomes {
    fn add(&mut self, outcome: Result<(), SendError>) {
        match outcome {
            Ok(()) => self.ok += 1,
            Err(error) => {
                match error {
                    SendError::Unknown(_) => self.unknown += 1,
                    _ => self.failed += 1,
                }
                self.first_error.get_or_insert(error.to_string());
            }
        }
    }
}

async fn produce(client: &Client, args: &ProduceArgs) -> Result<(), CliError> {
    let producer = client.producer(Default::default())?;
    let (sender, mut receipts) = mpsc::channel::<SendReceipt>(OPEN_MAX);
    let progress = match args.count {
        Some(count) => ProgressBar::new(count),
        None => ProgressBar::no_length(),
    };
    progress.set_draw_target(ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("{pos} records {per_sec} {wide_bar} {eta}") {
        progress.set_style(style);
    }
    let bar = progress.clone();
    let collecting = tokio::spawn(async move {
        let mut outcomes = Outcomes::default();
        let mut is_reported = false;
        while let Some(receipt) = receipts.recv().await {
            let mut receipt = std::pin::pin!(receipt);
            let outcome = match tokio::time::timeout(NO_ACK_HINT_DELAY, &mut receipt).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    if !std::mem::replace(&mut is_reported, true) {
                        bar.suspend(|| progress!("{WAITING}"));
                    }
                    receipt.await
                }
            };
            outcomes.add(outcome.map(drop));
            bar.inc(1);
        }
        outcomes
    });
    let begun = Instant::now();
    let sent = match args.count {
        Some(count) => produce_made_up(&producer, args, count, &sender).await,
        None => produce_lines(&producer, args, &sender).await,
    };
    drop(sender);
    producer.flush().await;
    let outcomes = collecting.await.map_err(|error| CliError::Failed(error.to_string()))?;
    progress.finish_and_clear();
    let seconds = begun.elapsed().as_secs_f64();
    let rate = outcomes.ok as f64 / seconds.max(0.001);
    say!(
        "ok {}  failed {}  unknown {}  in {seconds:.2} s ({rate:.0} records/s)",
        outcomes.ok,
        outcomes.failed,
        outcomes.unknown
    );
    sent?;
    match (outcomes.failed, outcomes.unknown, outcomes.first_error) {
        (0, 0, _) => Ok(()),
        (0, _, error) => Err(CliError::Unknown(error.unwrap_or_default())),
        (_, _, error) => Err(CliError::Failed(error.unwrap_or_default())),
    }
}

async fn produce_made_up(
    producer: &Producer,
    args: &ProduceArgs,
    count: u64,
    receipts: &mpsc::Sender<SendReceipt>,
) -> Result<(), CliError> {
    let mut body = vec![b'.'; args.size];
    for n in 0..count {
        let key = format!("{}-{}", args.key, n % args.keys.max(1));
        let text = n.to_string();
        let end = text.len().min(body.len());
        body[..end].copy_from_slice(&text.as_bytes()[..end]);
        let receipt = producer.send(Record::new(&key, &body)).await?;
        drop(receipts.send(receipt).await);
    }
    Ok(())
}

async fn produce_lines(
    producer: &Producer,
    args: &ProduceArgs,
    receipts: &mpsc::Sender<SendReceipt>,
) -> Result<(), CliError> {
    // Bodies are bytes: lines need not be text.
    let mut lines = BufReader::new(stdin());
    let mut line = Vec::new();
    loop {
        line.clear();
        let read = (&mut lines).take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut line).await?;
        if read == 0 {
            return Ok(());
        }
        let whole = line.strip_suffix(b"\n");
        if whole.is_none() && read as u64 > LINE_BYTES_MAX {
            return Err(CliError::Failed(format!("a line is longer than {LINE_BYTES_MAX} bytes: split it")));
        }
        let (key, body) = key_and_body(whole.unwrap_or(&line), &args.key)?;
        let receipt = producer.send(Record::new(key, body)).await?;
        drop(receipts.send(receipt).await);
    }
}

/// Splits `KEY<TAB>BODY`. A line without a tab is a body for `key`. A trailing carriage return is removed.
fn key_and_body<'a>(line: &'a [u8], key: &'a str) -> Result<(&'a str, &'a [u8]), CliError> {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let Some(at) = line.iter().position(|byte| *byte == b'\t') else {
        return Ok((key, line));
    };
    let named = std::str::from_utf8(&line[..at]);
    let key = named.map_err(|_| {
        let shown = String::from_utf8_lossy(&line[..at.min(64)]).into_owned();
        CliError::Failed(format!("key {shown:?} before the tab is not UTF-8: only the body may be bytes"))
    })?;
    Ok((key, &line[at + 1..]))
}

/// Prints records until enough are printed, or the output is closed.
struct Printer<W> {
    out: W,
    json: bool,
    left: u64,
}

impl<W: Write> Printer<W> {
    fn new(out: W, show: &ShowArgs) -> Printer<W> {
        Printer { out, json: show.json, left: show.max.unwrap_or(u64::MAX) }
    }

    fn is_done(&self) -> bool {
        self.left == 0
    }

    /// Prints a batch, or its beginning. Returns the offset after the last printed record.
    ///
    /// Returns `None` if the output is closed, because its reader may have dropped any number of the last lines.
    fn print(&mut self, batch: &ReceivedBatch) -> Result<Option<Offset>, CliError> {
        let mut next = None;
        for record in batch.records() {
            if self.is_done() {
                return Ok(next);
            }
            let record = record.map_err(|error| CliError::Failed(error.to_string()))?;
            let partition = batch.partition().index();
            let offset = record.offset.0;
            let device = String::from_utf8_lossy(&record.device);
            let body = String::from_utf8_lossy(&record.body);
            let line = if self.json {
                let object = json!({
                    "partition": partition, "offset": offset, "device": device, "body": body,
                    "enqueued_ms": batch.enqueued().0,
                });
                object.to_string()
            } else {
                format!("{partition}/{offset}  {}  {device}  {body}", show(batch.enqueued()))
            };
            if !self.write_line(&line)? {
                return Ok(None);
            }
            next = Some(record.offset.plus(1));
        }
        Ok(Some(batch.next_offset()))
    }

    /// Returns false if the output is closed, which ends the command successfully.
    fn write_line(&mut self, line: &str) -> Result<bool, CliError> {
        match writeln!(self.out, "{}", escape::line(line)) {
            Ok(()) => {
                self.left -= 1;
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                self.left = 0;
                Ok(false)
            }
            Err(error) => Err(CliError::Failed(format!("the records can't be printed: {error}"))),
        }
    }
}

fn report_gap(partition: PartitionId, first: Offset, next: Offset) {
    progress!(
        "partition {}: records {first} to {next} were deleted by retention or lost to disk damage",
        partition.index()
    );
}

/// Reads partitions concurrently. The batches of a partition keep their order. An error ends its partition.
pub(crate) fn batches(
    client: &Client,
    partitions: Vec<PartitionId>,
    from: ReadFrom,
) -> mpsc::Receiver<Result<ReceivedBatch, ConsumeError>> {
    let (sender, batches) = mpsc::channel(partitions.len().max(1));
    for partition in partitions {
        let mut consumer = client.consumer(partition, from, ConsumerOptions::default());
        let sender = sender.clone();
        tokio::spawn(async move {
            loop {
                let batch = consumer.next_batch().await;
                if let Err(ConsumeError::OffsetGone { asked, start, .. }) = &batch {
                    report_gap(partition, *asked, *start);
                    consumer.seek(ReadFrom::Offset(*start));
                    continue;
                }
                let ended = batch.is_err();
                if sender.send(batch).await.is_err() || ended {
                    return;
                }
            }
        });
    }
    batches
}

async fn consume(client: &Client, from: ReadFrom, show: ShowArgs) -> Result<(), CliError> {
    let partitions = match show.partition {
        Some(partition) => vec![PartitionId(partition)],
        None => client.partitions(),
    };
    let mut batches = batches(client, partitions, from);
    let mut printer = Printer::new(stdout(), &show);
    while !printer.is_done()
        && let Some(batch) = batches.recv().await
    {
        printer.print(&batch?)?;
    }
    Ok(())
}

/// Returns a receiver that completes at SIGINT or SIGTERM. If the command doesn't end in time afterwards, for example because
/// nobody reads its output, the process exits.
fn stop_signal() -> Result<oneshot::Receiver<()>, CliError> {
    let requested = crate::signals::stop_requested()?;
    let (stop, stopped) = oneshot::channel();
    tokio::spawn(async move {
        requested.await;
        if stop.send(()).is_ok() {
            tokio::time::sleep(2 * LEAVE_TIMEOUT).await;
            std::process::exit(1);
        }
    });
    Ok(stopped)
}

async fn consume_group(client: &Client, group: &str, from: ReadFrom, show: ShowArgs) -> Result<(), CliError> {
    let mut options = MemberOptions::default();
    options.group.start = from;
    // A pager may block the output for any time, and the command also starts while a partition is down.
    options.handler_timeout = None;
    options.require_start = false;
    let mut member = GroupMember::join(client, group, options).await?;
    let stop = stop_signal()?;
    progress!("member {} of consumer group {group}; Ctrl-C leaves it", member.member().0);
    let printed = print_events(&mut member, Printer::new(stdout(), &show), stop).await;
    let left = tokio::time::timeout(LEAVE_TIMEOUT, member.leave()).await;
    printed?;
    match left.map_err(|_| CliError::Failed("could not leave in time; the session will expire".to_owned()))? {
        // Another member owns a partition by now, and reads its last records again.
        Ok(()) | Err(GroupError::Fenced(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Prints a member's records, and marks the printed records of each batch as processed.
async fn print_events(
    member: &mut GroupMember,
    mut printer: Printer<Stdout>,
    mut stop: oneshot::Receiver<()>,
) -> Result<(), CliError> {
    while !printer.is_done() {
        let event = tokio::select! {
            biased;
            _ = &mut stop => break,
            event = member.next() => event?,
        };
        match event {
            GroupEvent::Assigned { partition, next } => {
                let from = next.map_or("its start".to_owned(), |next| next.0.to_string());
                progress!("partition {} is ours, from {from}", partition.index());
            }
            GroupEvent::Batch(batch) => {
                let Some(next) = printer.print(&batch)? else { continue };
                // The event `Lost` follows an ignored mark, and reports it.
                let _ = member.mark(batch.partition(), next);
            }
            GroupEvent::Gap { partition, asked, start } => report_gap(partition, asked, start),
            GroupEvent::Revoking(partition) => {
                progress!("partition {} goes to another member", partition.index())
            }
            GroupEvent::Lost(partition) => {
                progress!("partition {} was lost to another member", partition.index())
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_closed_pipe_ends_the_output_without_an_error() {
        let show = ShowArgs { json: false, max: None, partition: None };
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut closed = Printer::new(writer, &show);
        assert!(!closed.write_line("record").unwrap() && closed.is_done());
        let mut full = [0_u8; 2];
        assert!(Printer::new(&mut full[..], &show).write_line("record").is_err());
    }

    /// A line names its key before the first tab, or has the default one; bytes stay as they are.
    #[test]
    fn lines() {
        let table: [(&[u8], &str, &[u8]); 5] = [
            (b"21.5", "cli", b"21.5"),
            (b"t-7\t21.5\tC", "t-7", b"21.5\tC"),
            (b"\tx\r", "", b"x"),
            (b"", "cli", b""),
            (b"k\t\xfe", "k", b"\xfe"),
        ];
        for (line, key, body) in table {
            assert_eq!(key_and_body(line, "cli").unwrap(), (key, body));
        }
        assert!(key_and_body(b"\xff\tx", "cli").unwrap_err().to_string().contains("not UTF-8"));
    }
}
