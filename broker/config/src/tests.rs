//! Tests of loading, validating and printing a configuration.

use std::path::Path;

use super::*;

fn file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    file
}

fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// The defaults are valid, and the printed configuration reads back unchanged.
#[test]
fn defaults() {
    let config = NodeConfig::default();
    config.validate().unwrap();
    let printed = file(&config.effective());
    assert_eq!(NodeConfig::load(Some(printed.path()), env(&[])).unwrap(), config);
    let changed = NodeConfig { zone: "a \"b\"".to_owned(), partitions: 9, ..config };
    let text = changed.effective();
    assert!(text.contains("(default: 32)\npartitions = 9\n"), "{text}");
    assert!(text.contains("(default)\nreplicas = 3\n"), "{text}");
    assert_eq!(NodeConfig::load(Some(file(&text).path()), env(&[])).unwrap(), changed);
}

#[test]
fn values_in_files_and_variables_are_cleaned() {
    let written = file("zone = \" 'west' \"\nlisten = \"\"\nreplicas = \"5\"\n");
    let variables = env(&[("FLEETLINE_PARTITIONS", "\u{feff}\"7\"\r")]);
    let expected =
        NodeConfig { zone: "west".to_owned(), replicas: 5, partitions: 7, ..NodeConfig::default() };
    assert_eq!(NodeConfig::load(Some(written.path()), variables).unwrap(), expected);
}

/// Every option has a description, and every description has an option.
#[test]
fn every_option_is_explained() {
    let mut explained: Vec<&str> = descriptions::MEANINGS.iter().map(|(key, _)| *key).collect();
    explained.sort_unstable();
    let defaults = NodeConfig::defaults();
    let mut options: Vec<&str> = defaults.keys().map(String::as_str).collect();
    options.sort_unstable();
    assert_eq!(explained, options);
}

/// A variable is parsed as its option's type: a zone may be called `7`, but `partitions` can't be `many`.
#[test]
fn variables_have_the_type_of_their_option() {
    let config =
        NodeConfig::load(None, env(&[("FLEETLINE_ZONE", "7"), ("FLEETLINE_PARTITIONS", "7")])).unwrap();
    assert_eq!((config.zone.as_str(), config.partitions), ("7", 7));
    let errors = NodeConfig::load(None, env(&[("FLEETLINE_PARTITIONS", "many")])).unwrap_err();
    assert!(errors.0[0].starts_with("partitions = \"many\""), "{errors}");
}

/// Compose and Kubernetes pass on empty values, people type yes, and `--env-file` leaves quotes.
#[test]
fn variables_as_people_type_them() {
    let read = |name: &str, value: &str| NodeConfig::load(None, env(&[(name, value)])).unwrap();
    for option in NodeConfig::defaults().keys() {
        let name = format!("FLEETLINE_{}", option.to_ascii_uppercase());
        for empty in ["", " ", "\"\"", "''"] {
            assert_eq!(read(&name, empty), NodeConfig::default(), "{name}={empty:?}");
        }
    }
    for (value, expected) in
        [("false", false), ("0", false), ("No", false), ("off", false), ("TRUE", true), ("'yes'", true)]
    {
        assert_eq!(read("FLEETLINE_FUNCTIONS", value).functions, expected, "{value}");
    }
    assert_eq!(read("FLEETLINE_PARTITIONS", " \"7\"\r").partitions, 7);
    assert_eq!(read("FLEETLINE_ZONE", "\"rack 7\"").zone, "rack 7");
    let errors = NodeConfig::load(None, env(&[("FLEETLINE_FUNCTIONS", "maybe")])).unwrap_err();
    assert!(errors.0[0].starts_with("functions = \"maybe\""), "{errors}");
}

/// Windows editors save UTF-16 or a byte order mark. A syntax error names its line.
#[test]
fn files_as_people_save_them() {
    let written = "# Räume\r\npartitions = 8\r\nzone = \"süd\"\r\n";
    let path = file("");
    for saved in [
        ["\u{feff}".as_bytes(), written.as_bytes()].concat(),
        format!("\u{feff}{written}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ] {
        std::fs::write(path.path(), saved).unwrap();
        let config = NodeConfig::load(Some(path.path()), env(&[])).unwrap();
        assert_eq!((config.partitions, config.zone.as_str()), (8, "süd"));
    }
    let wrong = NodeConfig::load(Some(file("partitions = 8\nzone = süd").path()), env(&[])).unwrap_err();
    assert!(wrong.0[0].contains(": line 2: "), "{wrong}");
}

/// A host with a port or a scheme is rejected, and so is a `dead_after` that is shorter than an election.
#[test]
fn invalid_advertise_and_dead_after_are_rejected() {
    for (advertise, ok) in [
        ("node-1.example", true),
        ("10.0.0.1", true),
        ("fd00::1", true),
        ("node:4433", false),
        ("quic://node", false),
        ("[fd00::1]", false),
        ("a b", false),
    ] {
        let config = NodeConfig { advertise: advertise.to_owned(), ..NodeConfig::default() };
        assert_eq!(config.validate().is_ok(), ok, "{advertise}");
    }
    let hasty = NodeConfig { dead_after: Period::from_millis(500), ..NodeConfig::default() };
    assert!(hasty.validate().unwrap_err().0[0].starts_with("dead_after = 500ms"));
}

#[test]
fn an_ack_delay_must_leave_time_for_elections() {
    let validate = |ms| NodeConfig { ack_delay: Period::from_millis(ms), ..NodeConfig::default() }.validate();
    validate(100).unwrap();
    assert!(validate(101).unwrap_err().0[0].starts_with("ack_delay = 101ms"));
}

/// The environment wins over the file; variables of other parts are left alone.
#[test]
fn order() {
    let toml = file("partitions = 8\nzone = \"a\"\nheartbeat = \"250ms\"");
    let vars = env(&[("FLEETLINE_ZONE", "b"), ("FLEETLINE_CONTEXT", "x"), ("PATH", "y")]);
    let config = NodeConfig::load(Some(toml.path()), vars).unwrap();
    assert_eq!((config.partitions, config.zone.as_str()), (8, "b"));
    assert_eq!(config.heartbeat, Period::from_millis(250));
}

/// All errors come together, each with its key and a hint.
#[test]
fn errors_name_key_and_fix() {
    let toml = file("partitons = 8\nlog_segment = \"64 Megs\"\nlisten = 7");
    let errors = NodeConfig::load(Some(toml.path()), env(&[])).unwrap_err().0;
    assert_eq!(errors.len(), 3, "{errors:?}");
    assert!(errors.iter().any(|error| error.contains("did you mean partitions?")));
    let elsewhere = NodeConfig::load(Some(file("retention = \"7d\"").path()), env(&[])).unwrap_err();
    assert!(elsewhere.0[0].contains("`fleetline cluster retention 7d 50GiB`"), "{elsewhere}");
    assert!(errors.iter().any(|error| error.starts_with("log_segment") && error.contains("MiB")));
    let bad = NodeConfig {
        partitions: 0,
        replicas: 2,
        election_max: Period::from_millis(500),
        http_plain_listen: FrontListen::Auto,
        amqp_plain_listen: FrontListen::Auto,
        ..NodeConfig::default()
    };
    assert_eq!(bad.validate().unwrap_err().0.len(), 5);
    assert!(NodeConfig::load(Some(Path::new("/nowhere.toml")), env(&[])).is_err());
}

#[test]
fn a_hub_has_at_most_64_topic_partitions() {
    let validate = |topic_partitions| NodeConfig { topic_partitions, ..NodeConfig::default() }.validate();
    assert_eq!(validate(64), Ok(()));
    assert_eq!(validate(65).unwrap_err().0, ["topic_partitions = 65: use 1 to 64, or 0 for the default"]);
}

#[test]
fn a_list_may_be_an_array() {
    let load = |text| NodeConfig::load(Some(file(text).path()), env(&[]));
    assert_eq!(load("seeds = [\"a\", \"b:1\"]").unwrap().seeds, "a,b:1");
    assert!(load("seeds = [\"a\", 1]").is_err() && load("data = [\"a\"]").is_err());
}

#[test]
fn a_tilde_means_the_home_directory() {
    for (given, expected) in [("~/hub", "/home/a/hub"), ("./~/hub", "./~/hub"), ("~b/hub", "~b/hub")] {
        assert_eq!(crate::load::with_home(given.into(), Some(Path::new("/home/a"))).as_str(), Some(expected));
    }
}
