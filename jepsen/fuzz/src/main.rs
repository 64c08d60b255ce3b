//! `fleetline-fuzz`: runs targets for as long as one wants, and replays what they found.
//!
//! A run begins with the seeds and the corpus, prints a line every ten seconds, and stops at the first broken promise:
//! the input is made smaller, stored, and named with the command that shows it again. A failure that can't be caught (a
//! stack or the memory that overflows, a loop without end) leaves its input in a file `fleetline-fuzz-<target>.last`,
//! in `/dev/shm` or `target/fuzz`, which is written before each execution.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fleetline_fuzz::engine::{Failure, Fuzzer, run, shrink};
use fleetline_fuzz::{TARGETS, Target, corpus, target};
use rustix::process::{Resource, Rlimit, setrlimit};

const USAGE: &str = "usage: fleetline-fuzz list
       fleetline-fuzz run TARGET|all [--seconds N] [--seed N] [--keep]
       fleetline-fuzz replay TARGET FILE...

run     N seconds a target (60), from a seed (the time); --keep writes the corpus anew
replay  runs stored inputs; exit code 1 when one breaks a promise";

/// Memory of the process: an input that makes it take more has found something.
const MEMORY_MAX: u64 = 6 << 30;
/// An execution that takes longer hangs.
const HANG: Duration = Duration::from_secs(20);
/// Bytes of a target's corpus.
const CORPUS_BYTES_MAX: usize = 12 << 10;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        ["list"] => {
            TARGETS.iter().for_each(|target| println!("{:20} {}", target.name, target.about));
            Ok(true)
        }
        ["run", name, rest @ ..] => match (chosen(name), Options::parse(rest)) {
            (targets, Some(options)) if !targets.is_empty() => run_all(&targets, &options),
            _ => return usage(),
        },
        ["replay", name, files @ ..] if !files.is_empty() => match target(name) {
            Some(target) => replay(target, files),
            None => return usage(),
        },
        _ => return usage(),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

fn usage() -> ExitCode {
    eprintln!("{USAGE}");
    ExitCode::from(64)
}

fn chosen(name: &str) -> Vec<&'static Target> {
    if name == "all" { TARGETS.iter().collect() } else { target(name).into_iter().collect() }
}

struct Options {
    seconds: u64,
    seed: u64,
    keep: bool,
}

impl Options {
    fn parse(words: &[&str]) -> Option<Options> {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        let mut options = Options { seconds: 60, seed: now.as_secs(), keep: false };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match *word {
                "--seconds" => options.seconds = words.next()?.parse().ok()?,
                "--seed" => options.seed = words.next()?.parse().ok()?,
                "--keep" => options.keep = true,
                _ => return None,
            }
        }
        Some(options)
    }
}

/// Where inputs go that broke something.
fn findings() -> io::Result<PathBuf> {
    let folder = PathBuf::from("target/fuzz");
    fs::create_dir_all(&folder)?;
    Ok(folder)
}

/// Where the input at hand is noted before each execution: memory, if there is a folder of it, as a busy disk
/// would slow every execution down.
fn noted(target: &Target) -> io::Result<PathBuf> {
    let memory = Path::new("/dev/shm");
    let name = format!("fleetline-fuzz-{}.last", target.name);
    Ok(if memory.is_dir() { memory.join(name) } else { findings()?.join(name) })
}

fn run_all(targets: &[&'static Target], options: &Options) -> io::Result<bool> {
    let limit = Rlimit { current: Some(MEMORY_MAX), maximum: None };
    setrlimit(Resource::As, limit).map_err(io::Error::from)?;
    let mut good = true;
    for target in targets {
        println!("{}: seed {}, {} s", target.name, options.seed, options.seconds);
        let mut fuzzer = Fuzzer::new(target, options.seed);
        match run_one(target, &mut fuzzer, options)? {
            Some(failure) => {
                good = false;
                report(target, failure)?;
            }
            None if options.keep => {
                let count = corpus::write(&corpus::folder(), target, &fuzzer, CORPUS_BYTES_MAX)?;
                println!("{}: {count} inputs kept", target.name);
            }
            None => {}
        }
    }
    Ok(good)
}

fn run_one(target: &'static Target, fuzzer: &mut Fuzzer, options: &Options) -> io::Result<Option<Failure>> {
    let path = noted(target)?;
    let last = File::create(&path)?;
    let alive = watch(target, path.clone());
    let execute = |fuzzer: &mut Fuzzer, input: &[u8]| -> io::Result<Option<Failure>> {
        let head = (input.len() as u32).to_le_bytes();
        last.write_at(&[&head, input].concat(), 0)?;
        alive.fetch_add(1, Ordering::Relaxed);
        Ok(fuzzer.try_input(input).err())
    };
    let stored = corpus::read(&corpus::folder(), target)?.into_iter().map(|(_, input)| input);
    for input in (target.seeds)().into_iter().chain(stored) {
        if let Some(failure) = execute(fuzzer, &input)? {
            return Ok(Some(failure));
        }
    }
    let begin = Instant::now();
    let mut reported_s = 0;
    let tell = |fuzzer: &Fuzzer| {
        let count = fuzzer.executions;
        let shown = fuzzer.features();
        println!("{}: {count} executions, {shown} behaviours, {} inputs", target.name, fuzzer.kept().len());
    };
    while begin.elapsed().as_secs() < options.seconds {
        for _ in 0..64 {
            let input = fuzzer.next_input();
            if let Some(failure) = execute(fuzzer, &input)? {
                tell(fuzzer);
                return Ok(Some(failure));
            }
        }
        if begin.elapsed().as_secs() >= reported_s + 10 {
            reported_s = begin.elapsed().as_secs();
            tell(fuzzer);
        }
    }
    tell(fuzzer);
    alive.store(u64::MAX, Ordering::Relaxed);
    std::fs::remove_file(path)?;
    Ok(None)
}

/// Ends the process when an execution doesn't end.
fn watch(target: &'static Target, noted: PathBuf) -> Arc<AtomicU64> {
    let alive = Arc::new(AtomicU64::new(0));
    let seen = alive.clone();
    std::thread::spawn(move || {
        let mut before = 0;
        loop {
            std::thread::sleep(HANG);
            let now = seen.load(Ordering::Relaxed);
            if now == u64::MAX || Arc::strong_count(&seen) == 1 {
                return;
            }
            if now == before {
                eprintln!("{}: an execution hangs; its input is {}", target.name, noted.display());
                std::process::exit(3);
            }
            before = now;
        }
    });
    alive
}

fn report(target: &'static Target, failure: Failure) -> io::Result<()> {
    println!("{}: BROKEN at {}", target.name, failure.message);
    let failure = shrink(target, failure);
    let place = failure.message.lines().next().unwrap_or_default();
    let place: String = place.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    let path = findings()?.join(format!("{}-{place}.bin", target.name));
    File::create(&path)?.write_all(&failure.input)?;
    println!(
        "{} bytes show it: fleetline-fuzz replay {} {}",
        failure.input.len(),
        target.name,
        path.display()
    );
    Ok(())
}

/// A `.last` file begins with the length of its input, as the rest may be of a longer one before.
fn last_input(stored: &[u8]) -> &[u8] {
    let Some((head, rest)) = stored.split_first_chunk() else { return &[] };
    rest.get(..u32::from_le_bytes(*head) as usize).unwrap_or(rest)
}

fn replay(target: &'static Target, files: &[&str]) -> io::Result<bool> {
    let mut good = true;
    for file in files {
        let stored = fs::read(Path::new(file))?;
        match run(target, if file.ends_with(".last") { last_input(&stored) } else { &stored }) {
            Ok(_) => println!("{file}: holds"),
            Err(message) => {
                good = false;
                println!("{file}: BROKEN at {message}");
            }
        }
    }
    Ok(good)
}
