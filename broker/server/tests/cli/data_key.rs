//! Runs the real binary with a data key, as an operator would.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// A temporary directory, and the options of its node.
struct Place {
    root: tempfile::TempDir,
    options: Vec<(&'static str, String)>,
}

impl Place {
    fn new() -> Place {
        Place { root: tempfile::tempdir().unwrap(), options: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Writes a key file, and returns the option value that names it.
    fn key(&self, name: &str, text: &str) -> String {
        std::fs::write(self.path(name), text).unwrap();
        format!("file:{}", self.path(name).display())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fleetline"));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("FLEETLINE_")) {
            command.env_remove(name);
        }
        command.args(arguments).env("FLEETLINE_CONTEXT", self.path("data/client"));
        command.envs(self.options.iter().map(|(name, value)| (name, value)));
        command
    }

    fn serve(&self) -> Command {
        let data = self.path("data").display().to_string();
        let mut serve = self.command(&["serve", "--data", &data, "--partitions", "1"]);
        for port in ["--listen", "--peer-listen", "--ops-listen", "--https-listen"] {
            serve.args([port, "127.0.0.1:0"]);
        }
        serve.args(["--mqtt-listen", "off", "--amqp-listen", "off", "--kafka-listen", "off"]);
        serve
    }

    /// Runs a node until `with` has returned, and then stops it gracefully.
    fn run<T>(&self, with: impl FnOnce() -> T) -> T {
        let place = self.path("notify");
        drop(std::fs::remove_file(&place));
        let socket = UnixDatagram::bind(&place).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let log = std::fs::File::create(self.path("node.log")).unwrap();
        let mut serve = self.serve();
        serve.env("NOTIFY_SOCKET", &place).stderr(log).stdout(Stdio::null());
        let mut node = Running(serve.spawn().unwrap());
        let mut notification = [0; 512];
        while socket.recv(&mut notification).is_err() {
            let ended = self.ended(&mut node.0);
            assert!(ended.is_none(), "the node has ended: {ended:?}");
        }
        assert!(notification.starts_with(b"READY=1"));
        let done = with();
        kill_process(Pid::from_child(&node.0), Signal::TERM).unwrap();
        assert!(node.0.wait().unwrap().success());
        done
    }

    fn ended(&self, node: &mut Child) -> Option<String> {
        node.try_wait().unwrap().map(|_| std::fs::read_to_string(self.path("node.log")).unwrap())
    }

    fn fleetline(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// All files in the data directory with their contents. Links are not followed.
    fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let mut files = Vec::new();
        let mut folders = vec![self.path("data")];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap()) {
                let kind = entry.file_type().unwrap();
                if kind.is_dir() {
                    folders.push(entry.path());
                } else if kind.is_file() {
                    files.push((entry.path(), std::fs::read(entry.path()).unwrap()));
                }
            }
        }
        files.sort();
        files
    }
}

/// A process that is killed when its test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// The text after `SharedAccessKey=` or `AccessKey=`.
fn key_of(connection_string: &str) -> String {
    let (_, key) = connection_string.split_once("AccessKey=").unwrap();
    key.split([';', '\n']).next().unwrap().trim().to_owned()
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// Uses the hub like an operator, and returns all resulting credentials by name.
fn use_hub(place: &Place) -> Vec<(String, String)> {
    let mut secrets = vec![
        ("device".to_owned(), key_of(&place.fleetline(&["device", "create", "thermostat-7"]))),
        ("any private key".to_owned(), "PRIVATE KEY".to_owned()),
    ];
    let hub = loop {
        let hub: serde_json::Value =
            serde_json::from_str(&text(&place.path("data/client/hub.json"))).unwrap();
        // Keys of SignalR hubs are made a moment after the node is ready.
        if hub["realtime"].is_string() {
            break hub;
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    for (policy, string) in hub["connectionStrings"].as_object().unwrap() {
        secrets.push((format!("policy {policy}"), key_of(string.as_str().unwrap())));
    }
    secrets.push(("realtime".to_owned(), key_of(hub["realtime"].as_str().unwrap())));
    let administrator = text(&place.path("data/client/client.key"));
    secrets.push(("administrator".to_owned(), administrator.lines().nth(1).unwrap().to_owned()));
    secrets
}

fn holds(bytes: &[u8], secret: &str) -> bool {
    let (first, rest) = secret.as_bytes().split_first().unwrap();
    bytes.iter().enumerate().any(|(at, byte)| byte == first && bytes[at + 1..].starts_with(rest))
}

/// The secrets that appear in plain text in the data directory, with their files.
fn readable(place: &Place, secrets: &[(String, String)]) -> Vec<(String, PathBuf)> {
    let files = place.files();
    let of = |(name, secret): &(String, String)| {
        let found = files.iter().find(|(_, bytes)| holds(bytes, secret));
        found.map(|(path, _)| (name.clone(), path.clone()))
    };
    secrets.iter().filter_map(of).collect()
}

fn refusal(place: &Place) -> String {
    let Output { status, stderr, .. } = place.serve().output().unwrap();
    assert_eq!(status.code(), Some(1));
    let log = String::from_utf8(stderr).unwrap();
    let mut errors = log.lines().filter(|line| line.starts_with("error: "));
    let error = errors.next().unwrap_or_else(|| panic!("no error in {log}")).to_owned();
    assert_eq!(errors.next(), None);
    error
}

/// Without a data key all credentials are readable in the data directory, and with a key none is. The node starts only with
/// that key, until the key is replaced.
#[test]
fn secrets_at_rest() {
    let open = Place::new();
    let secrets = open.run(|| use_hub(&open));
    let found = readable(&open, &secrets);
    assert_eq!(found.len(), secrets.len(), "this search finds what is there: {found:?}");

    let mut sealed = Place::new();
    let keys =
        ["k2VJ5mD0p1YyYl1uH1oS3qJ9x0h2vTn8mB4cE6gR7wA=", "c1VJ5mD0p1YyYl1uH1oS3qJ9x0h2vTn8mB4cE6gR7wA="];
    let first = sealed.key("first", keys[0]);
    let second = sealed.key("second", keys[1]);
    let memory = ("FLEETLINE_CLIENT_FOLDER", sealed.path("memory").display().to_string());
    sealed.options = vec![("FLEETLINE_DATA_KEY", first.clone()), memory.clone()];
    let secrets = sealed.run(|| use_hub(&sealed));
    assert_eq!(readable(&sealed, &secrets), []);

    let before = sealed.files();
    sealed.options = Vec::new();
    assert!(refusal(&sealed).contains("start the node with its data_key"));
    sealed.options = vec![("FLEETLINE_DATA_KEY", second.clone()), memory.clone()];
    assert!(refusal(&sealed).contains("data_key is not the key"));
    assert!(sealed.files() == before, "a start without the right key has changed something");

    sealed.options.push(("FLEETLINE_DATA_KEY_BEFORE", first));
    let device = ["connection-string", "--device", "thermostat-7"];
    let found = sealed.run(|| key_of(&sealed.fleetline(&device)));
    assert_eq!(found, secrets[0].1);
    // Simulate a reboot, which empties the directory in memory. The old key is no longer needed.
    std::fs::remove_dir_all(sealed.path("memory")).unwrap();
    sealed.options = vec![("FLEETLINE_DATA_KEY", second), memory];
    let administrator = sealed.run(|| text(&sealed.path("data/client/client.key")));
    assert_eq!(administrator.lines().nth(1), Some(secrets.last().unwrap().1.as_str()), "it is the same one");
    assert_eq!(readable(&sealed, &secrets), []);
}

const BACKUP_KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

/// Backups to the directory `backups` of a node's place.
struct Backups<'a>(&'a Place);

impl Backups<'_> {
    fn location(&self) -> String {
        self.0.path("backups").display().to_string()
    }

    fn create(&self, flags: &[&str]) {
        self.0.fleetline(&[&["backup", "create", &self.location()], flags].concat());
    }

    /// Checks that these flags are a usage error that contains `reason`.
    fn assert_refused(&self, flags: &[&str], reason: &str) {
        let output = self.0.command(&["backup", "create", &self.location()]).args(flags).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(reason) && error.contains("--unencrypted"), "{error}");
    }

    /// Whether each backup is encrypted, oldest first.
    fn encrypted(&self) -> Vec<bool> {
        let list = self.0.fleetline(&["backup", "list", &self.location(), "--json"]);
        let list: Vec<serde_json::Value> = serde_json::from_str(&list).unwrap();
        list.iter().map(|backup| backup["encrypted"].as_bool().unwrap()).collect()
    }
}

#[test]
fn a_hub_with_a_data_key_gets_an_unencrypted_backup_only_on_request() {
    let mut place = Place::new();
    let key = place.key("key", BACKUP_KEY);
    let memory = place.path("memory").display().to_string();
    place.options = vec![("FLEETLINE_DATA_KEY", key.clone()), ("FLEETLINE_CLIENT_FOLDER", memory)];
    let backups = Backups(&place);
    place.run(|| {
        backups.assert_refused(&[], "node 1 has a data key");
        backups.assert_refused(&["--every", "1h"], "node 1 has a data key");
        backups.assert_refused(&["--key", &key, "--unencrypted"], "cannot be used with");
        assert_eq!(std::fs::read_dir(place.path("backups")).unwrap().count(), 0);
        backups.create(&["--unencrypted"]);
        backups.assert_refused(&[], "node 1 has a data key");
        backups.create(&["--key", &key]);
    });
    assert_eq!(backups.encrypted(), [false, true]);
}

#[test]
fn a_location_with_an_encrypted_backup_gets_an_unencrypted_backup_only_on_request() {
    let place = Place::new();
    let key = place.key("key", BACKUP_KEY);
    let backups = Backups(&place);
    place.run(|| {
        backups.create(&[]);
        backups.create(&["--key", &key]);
        backups.assert_refused(&[], "this location has encrypted backups");
        backups.create(&["--unencrypted"]);
        // The encrypted backup counts although it is no longer the newest.
        backups.assert_refused(&[], "this location has encrypted backups");
    });
    assert_eq!(backups.encrypted(), [false, true, false]);
}
