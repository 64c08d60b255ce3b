//! The group `catch-up`: plain consumers, a group of one member and a group of four read the same backlog on three nodes.
//!
//! Each reader is a process (`reader`, or `CatchUp.java` for Kafka), so that its memory can be measured. `readers` starts and
//! times them. A missing record fails the command. A missed goal is only reported.

pub mod reader;
mod readers;

use clap::Args;
use serde_json::json;
use tokio::process::Command;

use self::readers::{Pass, read_backlog};
use crate::load::Measured;
use crate::process::Servers;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report, System, fleetline, install, kafka};

const NODES: usize = 3;
/// The default of a new hub.
const PARTITIONS: u32 = 32;
const RECORD_BYTES: usize = 1024;
/// The baseline of the other cases.
const PLAIN: &str = "catch-up-plain";
/// The cases of groups, and their members.
const GROUPS: [(&str, usize); 2] = [("catch-up-group-1", 1), ("catch-up-group-4", 4)];
/// Syncing doesn't affect reads, so Kafka keeps its defaults.
const SYSTEMS: [System; 2] = [System::Fleetline, System::KafkaDefaults];
/// The goals of a group: its rate relative to plain consumers, and the memory of each member.
const RATIO_MIN: f64 = 0.5;
const MEMBER_MIB_MAX: u64 = 256;

/// The options of this group.
#[derive(Args)]
#[group(id = "catch-up")]
#[command(next_help_heading = "Catch-up")]
pub struct Options {
    /// The size of the backlog, in MiB of record bodies. The three replicas take three times as much disk space.
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(16..=100_000))]
    backlog_mib: u64,
}

/// Runs the cases that were asked for, and their baseline.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let groups: Vec<_> = GROUPS.into_iter().filter(|(case, _)| arguments.wants(case)).collect();
    if groups.is_empty() && !arguments.wants(PLAIN) {
        return Ok(());
    }
    let records = (arguments.catch_up.backlog_mib << 20) / RECORD_BYTES as u64;
    for system in arguments.turns("catch-up", &SYSTEMS) {
        let mut backlog = match Backlog::store(system, records).await {
            Ok(backlog) => backlog,
            Err(error) => {
                report.print(line(PLAIN, system, Err(error), None))?;
                continue;
            }
        };
        let plain = backlog.read(None, 1).await;
        let baseline = plain.as_ref().ok().map(|pass| pass.measured.per_s);
        report.print(line(PLAIN, system, plain, None))?;
        for &(case, members) in &groups {
            report.print(line(case, system, backlog.read(Some(case), members).await, baseline))?;
        }
    }
    Ok(())
}

/// The line of a case. `baseline` is the rate of plain consumers, if the case is compared with it.
fn line(case: &str, system: System, pass: Outcome<Pass>, baseline: Option<f64>) -> Line {
    let of = |measured: Outcome<Measured>| Line::of(case, system.name(), system.durability(NODES), measured);
    let Pass { measured, peak_mib, repeated } = match pass {
        Ok(pass) => pass,
        Err(error) => return of(Err(error)),
    };
    let ratio = baseline.map(|baseline| measured.per_s / baseline);
    let mut details = json!({
        "mib_per_s": round(measured.per_s * RECORD_BYTES as f64 / f64::from(1 << 20)),
        "reader_peak_mib": peak_mib,
        "repeated": repeated,
    });
    if let Some(ratio) = ratio.filter(|_| system == System::Fleetline) {
        details["meets_goals"] =
            json!(ratio >= RATIO_MIN && peak_mib.iter().all(|mib| *mib <= MEMBER_MIB_MAX));
    }
    of(Ok(measured)).with_ratio(ratio).with_details(details)
}

/// A cluster with a backlog.
struct Backlog {
    servers: Servers,
    records: u64,
    /// The program and the arguments of a reader. A member gets its group's name as a further argument.
    reader: Vec<String>,
}

impl Backlog {
    async fn store(system: System, records: u64) -> Outcome<Backlog> {
        match system {
            System::Fleetline => Backlog::store_in_fleetline(records).await,
            _ => Backlog::store_in_kafka(records).await,
        }
    }

    async fn store_in_fleetline(records: u64) -> Outcome<Backlog> {
        let cluster = fleetline::start(NODES, PARTITIONS, &[]).await?;
        let records = fleetline::fill(&cluster.client, RECORD_BYTES, records).await?;
        let (program, context) = (std::env::current_exe()?, cluster.context);
        let reader: [&str; 4] =
            [&program.to_string_lossy(), "read-backlog", "--", &context.to_string_lossy()];
        Ok(Backlog { servers: cluster.servers, records, reader: reader.map(str::to_owned).to_vec() })
    }

    async fn store_in_kafka(records: u64) -> Outcome<Backlog> {
        // The source is compiled first, so that the compiler's memory doesn't count as a reader's.
        let javac = install::debian("default-jdk-headless", "/usr/bin/javac")?;
        let (servers, ports) = kafka::start(NODES, false).await?;
        let source = servers.root().join("CatchUp.java");
        std::fs::write(&source, include_str!("catch_up/CatchUp.java"))?;
        let classes = format!("{}:{}", kafka::class_path()?, servers.root().display());
        run_to_end(Command::new(javac).args(["-cp", &classes]).arg(source)).await?;
        let address = format!("127.0.0.1:{}", ports[0]);
        let java: [&str; 6] = ["/usr/bin/java", "-Xmx1G", "-cp", &classes, "CatchUp", &address];
        let sizes = [u64::from(PARTITIONS), records, RECORD_BYTES as u64].map(|size| size.to_string());
        run_to_end(Command::new(java[0]).args(&java[1..]).arg("fill").args(sizes)).await?;
        let reader = java.into_iter().chain(["read"]).map(str::to_owned).collect();
        let mut backlog = Backlog { servers, records, reader };
        // The brokers compile their code during the first pass.
        backlog.read(None, 1).await?;
        Ok(backlog)
    }

    /// Reads the whole backlog with so many processes, which are members of `group` if there is one.
    async fn read(&mut self, group: Option<&str>, processes: usize) -> Outcome<Pass> {
        let command = || {
            let mut command = Command::new(&self.reader[0]);
            command.args(&self.reader[1..]).args(group);
            command
        };
        let commands = std::iter::repeat_with(command).take(processes).collect();
        read_backlog(commands, PARTITIONS as usize, self.records, &mut self.servers).await
    }
}

async fn run_to_end(command: &mut Command) -> Outcome<()> {
    let output = command.kill_on_drop(true).output().await?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("java: {}", String::from_utf8_lossy(&output.stderr).trim()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_must_meet_both_goals() {
        let meets_goals = |per_s: f64, peak_mib: &[u64]| {
            let measured = Measured { per_s, ..Measured::default() };
            let pass = Pass { measured, peak_mib: peak_mib.to_vec(), repeated: 0 };
            let line = line("group", System::Fleetline, Ok(pass), Some(1000.0));
            serde_json::to_value(line).unwrap()["meets_goals"].as_bool()
        };
        assert_eq!(meets_goals(500.0, &[256, 30]), Some(true));
        assert_eq!(meets_goals(499.0, &[256, 30]), Some(false));
        assert_eq!(meets_goals(500.0, &[30, 257]), Some(false));
    }
}
