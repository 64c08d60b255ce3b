//! Settings of a real hub, changed by the command line as an operator does, and what comes of it.

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

/// A setting is listed, shown, changed in a file and by parts; the hub then does what it says. An invalid value is
/// refused and changes nothing.
#[test]
fn settings_are_shown_and_changed() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let https = cluster.node(0).addresses().https.to_string();
    let run = |words: &[&str]| cluster.fleetline(words);
    let settings = |words: &[&str]| run(&[&["hub", "settings"][..], words].concat());

    let listed = settings(&["list"]).unwrap();
    for name in ["policies", "access", "authorities", "realtime"] {
        assert!(listed.contains(&format!("\n{name} ")), "{listed}");
    }

    // A new policy can do what it says, and nothing else.
    settings(&["set", "policies", "reader.rights=serviceConnect"]).unwrap();
    let key = settings(&["show", "policies", "reader.primaryKey", "--keys"]).unwrap();
    let owner = run(&["connection-string", "--policy", "iothubowner"]).unwrap();
    let host = owner.split(';').next().unwrap();
    let reader = format!("{host};SharedAccessKeyName=reader;SharedAccessKey={}", key.trim());
    let as_reader =
        |words: &[&str]| run(&[words, &["--connection-string", &reader, "--https", &https]].concat());
    as_reader(&["device", "list"]).unwrap();
    assert!(as_reader(&["device", "create", "d"]).is_err());

    // There and back through a file, as Windows saves it.
    let shown = settings(&["show", "access"]).unwrap();
    let changed = shown.replace("\"tls13Only\": false", "\"tls13Only\": true");
    assert_ne!(shown, changed);
    let file = cluster.root().join("access.json");
    let saved: Vec<u8> = format!("\u{feff}{}", changed.replace('\n', "\r\n")).into_bytes();
    std::fs::write(&file, saved).unwrap();
    let file = file.to_str().unwrap();
    settings(&["set", "access", file]).unwrap();
    assert_eq!(settings(&["show", "access", "tls13Only"]).unwrap().trim(), "true");
    let old = settings(&["set", "access", file]).unwrap_err().to_string();
    assert!(old.contains("it was changed in the meantime"), "{old}");

    // Refused by the table before it is sent, and by the hub, which alone knows from where it is asked.
    let before = settings(&["list"]).unwrap();
    for (wrong, expected) in [
        (&["access", "ipRules=[{\"mask\": \"10.0.0.0/33\", \"allow\": true}]"][..], "ipRules[0].mask: "),
        (&["access", "ipRules=[{\"mask\": \"0.0.0.0/0\", \"allow\": false}]"], "would block the address"),
        (&["policies", "--remove", "iothubowner"], "no policy would be left"),
    ] {
        let error = settings(&[&["set"][..], wrong].concat()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(settings(&["list"]).unwrap(), before);
}
