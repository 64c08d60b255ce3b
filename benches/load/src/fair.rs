//! Fairness: what one device that floods its partition costs the others there.
//!
//! All devices are of one partition, which has more to do than it can. First all of them send as much as they can, then
//! one alone sends as much, and the others a message now and then: `ratio` is the 99th percentile of their latency to that
//! of the even load, both of one run. Phases take turns, so that a disk that changes its pace is in both.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::fleetline;
use crate::load::{Measured, Tally};
use crate::mqtt::link::{Link, Pace, run_all};
use crate::mqtt::packet::Publish;
use crate::mqtt::{dial, hub};
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System};

const FLOOD: &str = "flood-4KiB-r1";
/// Bytes of a message. The messages in flight fill more batches than a partition has in flight.
const BYTES: usize = 4096;
const DEVICES: usize = 64;
/// PUBLISHes in flight, over all devices or of the one that floods.
const IN_FLIGHT: usize = 1024;
/// Messages a second of the others, together.
const QUIET_PER_S: f64 = 500.0;
/// How often both phases take turns.
const ROUNDS: usize = 3;
const WARM_UP: Duration = Duration::from_secs(1);

/// Runs the case, if it was asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    if arguments.wants(FLOOD) {
        for _ in arguments.turns(FLOOD, &[System::Fleetline]) {
            report.print(Line::fair(FLOOD, measure(arguments.duration()).await))?;
        }
    }
    Ok(())
}

/// The others beside a flood, and the 99th percentile of the even load in milliseconds.
async fn measure(duration: Duration) -> Outcome<(Measured, f64)> {
    let mut cluster = fleetline::start(1, 1, &["--mqtt-plain-listen", "--https-listen"]).await?;
    let mqtt = cluster.listeners[0][0].parse()?;
    let https = cluster.listeners[0][1].parse()?;
    let (login, _) = hub::make_devices(&mut cluster, https, DEVICES).await?;
    let mut links = Vec::new();
    for number in 0..DEVICES {
        let stream = dial::tcp(mqtt, &login.connect(number)?).await?;
        links.push(Link::new(stream, Publish::new(&dial::topic(number), BYTES)?));
    }
    even(&mut links, WARM_UP).await?;
    let mut all = Tally::new()?;
    let mut others = Tally::new()?;
    let mut flood = Tally::new()?;
    for _ in 0..ROUNDS {
        all.add(even(&mut links, duration).await?)?;
        let Some(mut loud) = links.pop() else { return Err("no devices".into()) };
        let closed = Pace::Closed { window: IN_FLIGHT, end: Instant::now() + duration };
        let quiet = Pace::shares(links.len(), QUIET_PER_S, duration);
        let (flooded, heard) = tokio::join!(loud.run(closed), run_all(&mut links, quiet));
        flood.add(flooded?)?;
        others.add(heard?)?;
        links.push(loud);
    }
    let errors = [&all, &others, &flood].map(|tally| tally.errors().0).iter().sum();
    let measured = Measured {
        per_s: (others.done() + flood.done()) as f64 / (duration.as_secs_f64() * ROUNDS as f64),
        p50_ms: others.millis(0.5),
        p99_ms: others.millis(0.99),
        rss_mib: cluster.servers.rss_mib()?,
        errors,
        ..Measured::default()
    };
    Ok((measured, all.millis(0.99)))
}

async fn even(links: &mut Vec<Link<TcpStream>>, duration: Duration) -> Outcome<Tally> {
    let window = IN_FLIGHT / links.len();
    let end = Instant::now() + duration;
    run_all(links, |_| Pace::Closed { window, end }).await
}
