//! Imports from files to the requests that the hub would get.

use clap::Parser;
use fleetline_acl::Permissions;
use fleetline_acl::filter::Subject;
use fleetline_topics::matching::matches;

use super::rules::{Acl, Rule, Who};
use super::*;
use crate::fake_hub::{FakeHub, fake_response};

const HASH: &str = "$7$101$c2FsdA==$aGFzaA==";
const SHA256: &str = "b6c743545a7817ae8c8f624371d5f5f0373234bb0ff36b8ffbf19bce0e06ab75";

/// Writes the files. Their names say which option takes them: `passwd`, `users`, and else `--acl`.
fn arguments(files: &[(&str, &str)], mut args: ImportArgs) -> (tempfile::TempDir, ImportArgs) {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        match *name {
            "passwd" => args.passwords = Some(path),
            "users" => args.emqx = Some(path),
            _ => args.acl.push(path),
        }
    }
    (folder, args)
}

struct Outcome {
    clients: BTreeMap<String, Value>,
    anonymous: Option<Rules>,
    report: Report,
}

impl Outcome {
    /// A client's lists: publish, subscribe, denied for publishing, denied for subscribing.
    fn rules(&self, name: &str) -> [String; 4] {
        let rules: Rules = serde_json::from_value(self.clients[name].clone()).unwrap();
        [rules.publish, rules.subscribe, rules.deny_publish, rules.deny_subscribe].map(|list| list.join(" "))
    }
}

#[track_caller]
fn assert_lines(lines: &[String], expected: &[&str]) {
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for part in expected {
        assert!(lines.iter().any(|line| line.contains(part)), "no {part:?} in {lines:#?}");
    }
}

fn import_into(existing: Value, files: &[(&str, &str)], args: ImportArgs) -> Outcome {
    let (_folder, args) = arguments(files, args);
    let mut report = Report::default();
    let input = Input::read(&args, &mut report);
    let plan = plan::make(&input, &args, &serde_json::from_value(existing).unwrap(), &mut report).unwrap();
    let clients = plan.writes.into_iter().map(|write| (write.name, write.body)).collect();
    Outcome { clients, anonymous: plan.anonymous, report }
}

fn import(files: &[(&str, &str)]) -> Outcome {
    import_into(json!({}), files, ImportArgs::default())
}

#[test]
fn mosquitto_rules_keep_their_meaning() {
    let passwd = format!("# users\nguest:{HASH}\n\nbox : {HASH}\na+b:{HASH}\n");
    let acl = "topic read public/#\npattern write own/%u/%c\npattern deny home/shed\n\
               user guest\ntopic home/#\ntopic deny home/a b/lock\nuser box\ntopic write dev/%c/#\nuser by-certificate\n";
    for line_end in ["\n", "\r\n", "\r"] {
        let done =
            import(&[("passwd", &passwd.replace('\n', line_end)), ("acl", &acl.replace('\n', line_end))]);
        assert_lines(&done.report.errors, &[]);
        // In Mosquitto, a user's own rule comes before a pattern that denies.
        assert_eq!(done.rules("guest"), ["home/# own/%u/%c", "home/#", "home/a b/lock", "home/a b/lock"]);
        assert_eq!(done.rules("box"), ["dev/%{%}c/# own/%u/%c", "", "home/shed", "home/shed"]);
        assert_eq!(done.rules("a+b"), [""; 4]);
        assert_eq!(done.clients["box"]["passwordHash"], HASH);
        let notes = [
            "line 1: the rule for public/# is skipped",
            "line 2: the rule is skipped for a+b",
            "line 3: the rule is skipped for a+b",
            "line 8: %u and %c are plain text",
            "line 9: by-certificate has no password",
        ];
        assert_lines(&done.report.notes, &notes);
        assert_eq!(done.anonymous, None);
    }
    let args = ImportArgs { anonymous: true, by_authority: true, ..ImportArgs::default() };
    let done = import_into(json!({}), &[("acl", acl)], args);
    assert_eq!(done.clients["by-certificate"]["byAuthority"], true);
    let anonymous = done.anonymous.unwrap();
    assert_eq!((anonymous.publish, anonymous.subscribe), (vec![], vec!["public/#".to_owned()]));
}

#[test]
fn every_error_is_reported_at_once() {
    let passwd = format!("plain:secret\nno colon\n:{HASH}\na:{HASH}\na:$7$102$c2FsdA==$aGFzaA==\n");
    let done = import(&[
        ("passwd", &passwd),
        ("acl", "user a\ntopic a/#/b\nallow x\ntopic Read x\ntopic deny\nuser\n"),
    ]);
    let errors = [
        "passwd, line 1: the password of plain",
        "passwd, line 2: a line has the form",
        "passwd, line 3: the user name is empty",
        "passwd, line 5: a is also at",
        "acl, line 2: \"a/#/b\" is not a topic filter",
        "acl, line 3: a line starts with",
        "acl, line 4: \"Read\" is not read",
        "acl, line 5: the topic is missing",
        "acl, line 6: the user name is empty",
    ];
    assert_lines(&done.report.errors, &errors);
    assert!(!done.report.errors.concat().contains("secret"));
}

#[test]
fn an_existing_client_is_neither_enabled_nor_widened_silently() {
    let old =
        json!({ "publish": ["a"], "denyPublish": ["lock"], "disabled": true, "attributes": { "site": 1 } });
    let passwd = format!("old:{HASH}\nnew:{HASH}");
    let done = import_into(json!({ "old": old }), &[("passwd", &passwd)], ImportArgs::default());
    assert_eq!(
        (done.rules("old"), done.rules("new")),
        (["a", "", "lock", ""].map(String::from), ["clients/%u/#", "clients/%u/#", "", ""].map(String::from))
    );
    let files = [("passwd", passwd.as_str()), ("acl", "user old\ntopic write #")];
    let done = import_into(json!({ "old": old }), &files, ImportArgs::default());
    assert_eq!(done.rules("old"), ["#", "", "lock", ""]);
    assert_eq!(
        (&done.clients["old"]["disabled"], &done.clients["old"]["attributes"]),
        (&old["disabled"], &old["attributes"])
    );
    let notes =
        ["gets the password", "gets the permission to publish to #", "stays disabled", "keeps its deny rule"];
    assert_lines(&done.report.notes, &notes);
}

#[test]
fn without_rules_only_a_superuser_gets_more_than_its_own_topics() {
    let done = import(&[("users", "user_id,password,is_superuser\npump,p,\nroot,p,true")]);
    assert_eq!(done.rules("pump"), ["clients/%u/#", "clients/%u/#", "", ""]);
    assert_eq!(done.rules("root"), ["#", "# $SYS/#", "", ""]);
    assert_lines(&done.report.notes, &["only below clients/NAME", "line 3: root is a superuser"]);
}

#[test]
fn a_demoted_superuser_gets_its_own_topics() {
    let root = json!({ "root": { "publish": ["#"], "subscribe": ["#", "$SYS/#"], "denyPublish": ["a"] } });
    let again = |file| import_into(root.clone(), &[file], ImportArgs::default()).rules("root");
    assert_eq!(
        again(("users", "user_id,password,is_superuser\nroot,p,false")),
        ["clients/%u/#", "clients/%u/#", "a", ""]
    );
    for file in
        [("users", "user_id,password,is_superuser\nroot,p,true"), ("passwd", "root:$7$101$c2FsdA==$aGFzaA==")]
    {
        assert_eq!(again(file), ["#", "# $SYS/#", "a", ""]);
    }
}

#[test]
fn a_name_below_another_name_needs_rules() {
    let done = import(&[("users", "user_id,password\nsite,p\nsite/a,p")]);
    assert_lines(&done.report.errors, &["line 3: the topics of site/a"]);
}

#[test]
fn anonymous_clients_need_rules_and_networks() {
    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ImportArgs,
    }
    let parse = |options: &str| {
        let line = format!("import --passwords passwd --anonymous {options}");
        Line::try_parse_from(line.split(' ')).map(|line| line.args.anonymous).map_err(|error| error.kind())
    };
    assert_eq!(parse("--acl acl --network 10.0.0.0/8"), Ok(true));
    for options in ["--acl acl", "--network 10.0.0.0/8"] {
        assert_eq!(parse(options), Err(clap::error::ErrorKind::MissingRequiredArgument), "{options}");
    }
}

/// Somebody may disable or delete a client while a long import runs.
#[tokio::test]
async fn an_existing_client_is_sent_only_its_changes() {
    let (_folder, args) = arguments(&[("passwd", &format!("old:{HASH}\nnew:{HASH}"))], ImportArgs::default());
    let responses = [r#"["old"]"#, r#"{"publish": ["a"]}"#, "{}", "{}"];
    let mut hub = FakeHub::start(responses.map(|body| fake_response(200, body)).into()).await;
    run(&mut hub.rest(), &args).await.unwrap();
    hub.asked().await;
    hub.asked().await;
    let old = hub.asked().await;
    assert!(old.line.starts_with("PATCH /hub/mqtt/clients/old"), "{}", old.line);
    assert_eq!(old.json(), json!({ "passwordHash": HASH }));
    assert!(hub.asked().await.line.starts_with("PUT /hub/mqtt/clients/new"));
}

#[test]
fn names_and_passwords_keep_their_text() {
    let names = |done: Outcome| done.clients.into_keys().collect::<Vec<_>>();
    assert_eq!(names(import(&[("passwd", &format!("\u{feff}a:{HASH}\r\n\u{feff}b:{HASH}"))])), ["a", "b"]);
    assert_eq!(
        import(&[("users", "user_id,password\n=\"007\",=\"0123\"")]).clients["007"]["password"],
        "0123"
    );
    assert_eq!(
        names(import(&[("users", r#"[{"user_id": 867543000000001, "password": "p", "x": 1.5}]"#)])),
        ["867543000000001"]
    );
    for (file, text, cause) in [
        ("users", "user_id,password\n8.67543E+14,p", "line 2: a spreadsheet has rounded the user_id"),
        ("users", "user_id;password\na;1,23457E+11", "line 2: a spreadsheet has rounded the password"),
        ("users", r#"[{"user_id": 1.10, "password": "p"}]"#, "entry 1: user_id is not a string"),
        ("users", r#"[{"user_id": "a", "password": ["p"]}]"#, "entry 1: password is not a string"),
        ("users", "", "users: the file is empty"),
        ("passwd", "\n", "passwd: the file is empty"),
        ("acl", "", "acl: the file is empty"),
    ] {
        assert_lines(&import(&[(file, text)]).report.errors, &[cause]);
    }
}

#[test]
fn invisible_characters_and_an_ignored_password_are_noted() {
    let users = format!("user_id,password,password_hash\na\u{200b},p,\nb,x\u{a0}y,\nc,p,{SHA256}");
    let done = import(&[("users", &users), ("acl", "user b\ntopic deny front\u{a0}door")]);
    let notes = [
        "users, line 2: the user name has the invisible character U+200B",
        "users, line 3: the password of b has the invisible character U+00A0",
        "users, line 4: the password of c is ignored",
        "acl, line 2: the topic has the invisible character U+00A0",
        "--emqx-pbkdf2",
    ];
    assert_lines(&done.report.notes, &notes);
    assert_eq!(done.clients["b"]["password"], "x\u{a0}y");
}

#[test]
fn a_column_that_resembles_a_credential_or_a_status_is_refused() {
    for column in ["disabled", "Salt Value"] {
        let users = format!("user_id,password,{column}\na,p,true");
        assert_lines(&import(&[("users", &users)]).report.errors, &["resembles a credential or a status"]);
    }
}

#[test]
fn emqx_users_as_spreadsheets_save_them() {
    for text in [
        format!("user_id,password_hash,salt,is_superuser\na b,{SHA256},salt,true\n"),
        format!("Users\n\nUser_ID;Password Hash;SALT\r\n\"a b\";{SHA256};salt\r\n   \r\n;;\r\n"),
        format!("salt\tuser_id\tpassword_hash\nsalt\ta b\t{}\n", SHA256.to_uppercase()),
        format!("user_id, password_hash, salt\na b, {SHA256}, salt\n"),
        format!(
            r#"[{{"user_id": "a b", "password_hash": "{SHA256}", "salt": "salt", "is_superuser": true}}]"#
        ),
    ] {
        let done = import(&[("users", &text)]);
        assert_lines(&done.report.errors, &[]);
        assert_eq!(done.clients.len(), 1, "{text}");
        assert_eq!(done.clients["a b"]["passwordHash"], format!("$emqx$sha256$c2FsdA==${SHA256}"), "{text}");
        assert!(done.report.notes.concat().contains("--emqx-pbkdf2"));
    }
    assert_eq!(import(&[("users", "user_id,password\na, b ")]).clients["a"]["password"], " b ");
    let args = ImportArgs { emqx_pbkdf2: Some("sha256:4096".to_owned()), ..ImportArgs::default() };
    let done = import_into(json!({}), &[("users", "user_id,password_hash,salt\na,68617368,salt")], args);
    assert_eq!(done.clients["a"]["passwordHash"], "PBKDF2$sha256$4096$c2FsdA==$aGFzaA==");
    for (text, cause) in [
        ("a,b", "name the columns"),
        ("user_id,password_hash\na,$2b$12$x", "line 2: the password of a"),
        ("user_id,password\n\n,x", "line 3: user_id is empty"),
        ("user_id,password\na,b,c", "more cells"),
        ("user_id\na", "neither password_hash nor"),
        ("[{}]", "entry 1: user_id"),
    ] {
        assert_lines(&import(&[("users", text)]).report.errors, &[cause]);
    }
}

#[test]
fn emqx_acl_conf() {
    let conf = r##"%% comment with {"
        {allow, {username, {re, "^dash"}}, subscribe, ["$SYS/#"]}.
        {allow, {ipaddr, "127.0.0.1"}, all, ["$SYS/#", "#"]}.
        {deny, all, subscribe, ["$SYS/#", {eq, "#"}]}.
        {deny, {'or', [{user, <<"pump">>}, {username, "valve"}]}, {publish, [{retain, true}]},
            ["site/${username}/lock", "keys/${cert_common_name}"]}.
        {allow, all}.
        {deny, all, all, ["never/reached"]}."##;
    let users = "user_id,password,is_superuser\ndashboard,p,false\npump,p,false\nroot,p,true";
    let done = import(&[("users", users), ("acl.conf", conf)]);
    assert_lines(&done.report.errors, &[]);
    assert_eq!(done.rules("dashboard"), ["#", "$SYS/# #", "", ""]);
    assert_eq!(done.rules("pump"), ["#", "#", "site/%u/lock keys/+", "$SYS/#"]);
    assert_eq!(done.rules("root"), ["#", "# $SYS/#", "", ""]);
    let notes = [
        "line 3: the rule is skipped",
        "line 4: eq # is skipped",
        "line 5: the rule now denies every QoS",
        "line 5: keys/${cert_common_name} now applies to every value",
        "line 5: valve has no password",
        "root is a superuser",
    ];
    assert_lines(&done.report.notes, &notes);
    for (conf, cause) in [
        (
            "{deny, {clientid, \"x\"}, all, [\"a\"]}.\n{allow, all}.",
            "line 1: this deny rule depends on the client's clientid",
        ),
        ("{allow, all}.\n{allow, all, publish, [\"a\"]}", "line 2: the rule doesn't end with a period"),
        ("{allow, all, write, [\"a\"]}.", "the action \"write\""),
        ("{allow, all, publish, [\"a]}.", "a quote isn't closed"),
        (&"{".repeat(100_000), "nested too deeply"),
    ] {
        assert_lines(&import(&[("users", users), ("acl.conf", conf)]).report.errors, &[cause]);
    }
}

#[test]
fn emqx_database_rules_for_a_user_come_before_those_for_all() {
    let rule =
        |permission, action, topic| json!({ "permission": permission, "action": action, "topic": topic });
    let mut narrow = rule("allow", "publish", "fast");
    narrow["qos"] = json!([0]);
    let all =
        json!({ "rules": [rule("deny", "all", "site/#"), rule("allow", "subscribe", "news/${clientid}")] });
    let users =
        json!({ "data": [{ "username": "pump", "rules": [rule("allow", "all", "site/7/#"), narrow] }] });
    let all = all.to_string();
    let users = users.to_string();
    let files = [("users", "user_id,password\npump,p"), ("all.json", &all), ("users.json", &users)];
    let done = import(&files);
    assert_eq!(done.rules("pump"), ["site/7/#", "site/7/# news/%c", "", ""]);
    assert_lines(
        &done.report.notes,
        &["entry 1, rule 2: the rule is skipped", "what no rule matches is denied"],
    );
    let done =
        import_into(json!({}), &files, ImportArgs { emqx_allow_unmatched: true, ..ImportArgs::default() });
    assert_eq!(done.rules("pump")[2], "site/#");
    assert!(done.report.notes.concat().contains("site/# now also overrides site/7/#"));
    let misspelled = import(&[("rules.json", r#"{"Username": "pump", "rules": []}"#)]);
    assert_lines(&misspelled.report.errors, &["\"Username\" is unknown"]);
    let nameless = import(&[("rules.json", r#"[{"rules": []}]"#)]);
    assert_lines(&nameless.report.errors, &["entry 1: the entry has neither username nor clientid"]);
}

/// Tries every list of three rules over some filters.
#[test]
fn converted_rules_never_allow_more_and_allow_less_only_with_a_note() {
    let filters = ["#", "a/#", "a/+", "+/b", "a/b", "%u/c"];
    let choices: Vec<(&str, bool)> =
        filters.iter().flat_map(|filter| [(*filter, true), (*filter, false)]).collect();
    let count = choices.len();
    for number in 0..count.pow(3) {
        let ordered = [number % count, number / count % count, number / count / count].map(|at| choices[at]);
        let rule = |(filter, allows): (&str, bool)| Rule {
            filter: Some(filter.to_owned()),
            ..Rule::everything("", Who::All, allows)
        };
        let mut report = Report::default();
        let rules = Acl::new(ordered.map(rule).into()).rules_for(Some("a"), &mut report);
        let permissions = Permissions::new(&rules, Subject { name: Some("a"), ..Subject::default() });
        for topic in ["a", "a/b", "a/c", "a/d", "a/b/c", "x/b", "x"] {
            let first = ordered.iter().find(|(filter, _)| matches(&filter.replace("%u", "a"), topic));
            let before = first.is_some_and(|(_, allows)| *allows);
            let now = permissions.may_publish(topic);
            assert!(now == before || before && !report.notes.is_empty(), "{ordered:?} {topic}");
        }
    }
}

/// The fake hub has no answer for a second request.
#[tokio::test]
async fn a_dry_run_and_an_error_write_nothing() {
    let passwd = format!("a:{HASH}");
    let (_folder, args) =
        arguments(&[("passwd", &passwd)], ImportArgs { dry_run: true, ..ImportArgs::default() });
    run(&mut FakeHub::start(vec![fake_response(200, "[]")]).await.rest(), &args).await.unwrap();
    let rules =
        (0..=fleetline_acl::CLIENT_BYTES_MAX / 200).map(|number| format!("topic write {number:0200}"));
    let oversized = format!("user b\n{}", rules.collect::<Vec<_>>().join("\n"));
    let (_folder, args) = arguments(&[("passwd", &passwd), ("acl", &oversized)], ImportArgs::default());
    let error =
        run(&mut FakeHub::start(vec![fake_response(200, "[]")]).await.rest(), &args).await.unwrap_err();
    assert!(error.to_string().ends_with("Nothing was imported."), "{error}");
}
