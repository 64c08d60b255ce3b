//! A wall clock for each node that can be wrong, by libfaketime. Monotonic time stays as it is.
//!
//! The library reads what to do from a file beside the node's folder, at most a second later.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::random::Random;
use crate::tools::run;

/// Where Debian's `libfaketime` lies; the form for programs with threads.
const LIBRARIES: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];
const RIGHT: &str = "+0";
/// Seconds.
pub const DAY: u64 = 24 * 60 * 60;

/// The file that says how wrong the clock of the node in `folder` is.
fn file(folder: &Path) -> PathBuf {
    folder.with_extension("clock")
}

/// Words for `env` that give a node's process its clock, which is right at first.
///
/// # Errors
/// When the library isn't there.
pub fn words(folder: &Path) -> io::Result<Vec<String>> {
    let library = LIBRARIES.into_iter().find(|path| Path::new(path).exists());
    let library = library.ok_or_else(|| io::Error::other("libfaketime isn't installed"))?;
    std::fs::write(file(folder), RIGHT)?;
    Ok(vec![
        format!("LD_PRELOAD={library}"),
        format!("FAKETIME_TIMESTAMP_FILE={}", file(folder).display()),
        "FAKETIME_CACHE_DURATION=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ])
}

/// Whether a process believes such a clock.
///
/// # Errors
/// What is missing.
pub fn probe(folder: &Path) -> io::Result<()> {
    let node = folder.join("probe");
    let words: Vec<String> = ["env".to_owned()].into_iter().chain(words(&node)?).collect();
    std::fs::write(file(&node), "+3600")?;
    let read = |words: &[String]| -> io::Result<i64> {
        let words: Vec<&str> = words.iter().map(String::as_str).chain(["date", "+%s"]).collect();
        run(&words)?.trim().parse().map_err(io::Error::other)
    };
    match read(&words)? - read(&[])? {
        3500..3700 => Ok(()),
        found => Err(io::Error::other(format!("libfaketime moves a clock by {found} s instead of an hour"))),
    }
}

/// Makes the clock of the node in `folder` wrong. Gives how.
///
/// # Errors
/// When the file can't be written.
pub fn disturb(folder: &Path, random: &mut Random) -> io::Result<String> {
    let (text, how) = draw(random);
    std::fs::write(file(folder), text)?;
    Ok(how)
}

/// Sets the clock of the node in `folder` ahead of the real time.
///
/// # Errors
/// When the file can't be written.
pub fn set_ahead(folder: &Path, ahead: Duration) -> io::Result<()> {
    std::fs::write(file(folder), format!("+{}", ahead.as_secs()))
}

/// The library's setting, and its description: a clock that goes wrong, or one that jumps by minutes, days or years, as
/// a bad time server, a restored machine and an empty battery make it do.
fn draw(random: &mut Random) -> (String, String) {
    match random.below(8) {
        0 => return ("+0 x1.05".to_owned(), "5 % fast".to_owned()),
        1 => return ("+0 x0.95".to_owned(), "5 % slow".to_owned()),
        _ => {}
    }
    let (count, unit, seconds) = match random.below(3) {
        0 => (random.within(60..3600), "s", 1),
        1 => (random.within(1..60), "days", DAY),
        _ => (random.within(1..11), "years", 365 * DAY),
    };
    let (sign, where_to) = if random.below(3) == 0 { ('-', "back") } else { ('+', "ahead") };
    (format!("{sign}{}", count * seconds), format!("{count} {unit} {where_to}"))
}

/// The clock of the node in `folder` is right again, if it has one of its own.
///
/// # Errors
/// When the file can't be written.
pub fn restore(folder: &Path) -> io::Result<()> {
    if file(folder).exists() { std::fs::write(file(folder), RIGHT) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Jumps are drawn of all sizes and both ways, in a form that the library reads.
    #[test]
    fn all_kinds_are_drawn() {
        let mut random = Random::new(1);
        let drawn: Vec<(String, String)> = (0..500).map(|_| draw(&mut random)).collect();
        for (text, how) in &drawn {
            let seconds: i64 = text.split(' ').next().unwrap().parse().unwrap();
            assert_eq!(how.ends_with("ahead"), seconds > 0, "{text}: {how}");
            assert!(seconds.unsigned_abs() <= 10 * 365 * DAY, "{text}");
        }
        for kind in
            ["fast", "slow", "s ahead", "s back", "days ahead", "days back", "years ahead", "years back"]
        {
            assert!(drawn.iter().any(|(_, how)| how.ends_with(kind)), "{kind}");
        }
    }
}
