//! Whether the last good backup is too old.

use std::time::Duration;

use crate::{Finding, State};

/// The issue `backup-old`, if `age` is beyond `limit`. A limit of zero means that there is none.
pub fn backup(age: Duration, limit: Duration) -> Option<Finding> {
    (!limit.is_zero() && age > limit).then(|| {
        let what = format!("the last good backup is {} old, and the limit is {}", show(age), show(limit));
        let todo = "find out why `fleetline backup create` fails or doesn't run; its flag --warn-after sets the limit";
        Finding::new("backup-old", State::Degraded, what, todo)
    })
}

fn show(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_beyond_its_limit_is_an_issue() {
        let hours = |count: u64| Duration::from_secs(count * 3_600);
        assert_eq!(backup(hours(26), hours(26)), None);
        assert_eq!(backup(hours(999), Duration::ZERO), None);
        let found = backup(hours(30), hours(1)).unwrap();
        assert_eq!(found.id, "backup-old");
        assert!(found.what.contains("30 h old") && found.what.contains("60 min"), "{}", found.what);
    }
}
