//! Attempts against a mail server on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};

use fleetline_workflow::connectors::SmtpSecurity;
use futures::future::join_all;

use super::*;
use crate::calls::approval;
use crate::calls::mail::Body;

/// Refuses `gone@`, and defers `full@`.
#[derive(Default)]
struct Server {
    /// A command that fails, and its reply.
    refusal: Mutex<Option<(&'static str, &'static str)>>,
    /// The recipients and the content of each mail.
    mails: Mutex<Vec<(String, String)>>,
    /// The connections that have not delivered a mail yet, and their highest number.
    unserved: AtomicUsize,
    unserved_max: AtomicUsize,
}

impl Server {
    fn start() -> (Arc<Server>, Smtp) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = Arc::new(Server::default());
        let shared = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = shared.clone();
                std::thread::spawn(move || server.talk(&stream));
            }
        });
        (server, Smtp { host: "127.0.0.1".to_owned(), port, security: SmtpSecurity::None, ..Smtp::default() })
    }

    fn talk(&self, mut stream: &TcpStream) {
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        let mut say = |reply: &str| drop(stream.write_all(format!("{reply}\r\n").as_bytes()));
        let open = self.unserved.fetch_add(1, Ordering::SeqCst) + 1;
        self.unserved_max.fetch_max(open, Ordering::SeqCst);
        say("220 ready");
        let mut recipients = Vec::new();
        let mut is_served = false;
        while let Some(line) = lines.next() {
            if let Some((_, reply)) = self.refusal.lock().filter(|(command, _)| line.starts_with(command)) {
                say(reply);
                continue;
            }
            match line.strip_prefix("RCPT TO:<").and_then(|rest| rest.split_once('@')) {
                Some(("gone", _)) => say("550 no such user"),
                Some(("full", _)) => say("452 the mailbox is full"),
                Some((user, _)) => {
                    recipients.push(user.to_owned());
                    say("250 ok");
                }
                None if line.starts_with("EHLO") => say("250-mail\r\n250 AUTH PLAIN"),
                None if line == "DATA" => {
                    say("354 go on");
                    let content =
                        lines.by_ref().take_while(|line| line != ".").collect::<Vec<_>>().join("\n");
                    self.mails.lock().push((recipients.join(" "), content));
                    if !std::mem::replace(&mut is_served, true) {
                        self.unserved.fetch_sub(1, Ordering::SeqCst);
                    }
                    recipients.clear();
                    say("250 queued");
                }
                None => {
                    recipients.clear();
                    say("250 ok");
                }
            }
        }
    }

    fn recipients(&self) -> Vec<String> {
        self.mails.lock().iter().map(|(recipients, _)| recipients.clone()).collect()
    }
}

fn mailing(server: &Smtp, to: &str) -> Mailing {
    let fields = json!({ "To": to }).into();
    Mailing {
        workflow: "plant/alarm".into(),
        server: server.clone(),
        letter: Letter::new(&fields, Body::Plain("hot".to_owned()), "hub@example.com", "run-1").unwrap(),
        progress: Value::Null,
        is_retried: true,
    }
}

async fn send(mailer: &Mailer, mailing: Mailing) -> Outcome {
    mailer.send(&AddressRule::new("127.0.0.0/8", &[]).unwrap(), "hub", mailing).await
}

fn refused(outcome: &Outcome) -> Vec<&str> {
    outcome.outputs["body"]["refused"].items().iter().filter_map(|entry| entry["address"].as_str()).collect()
}

#[tokio::test]
async fn bad_addresses_stop_the_mail_for_nobody_else() {
    let (server, smtp) = Server::start();
    let outcome =
        send(&Mailer::new(), mailing(&smtp, "a@example.com; gone@example.com; typo, b@example.com")).await;
    assert_eq!((&outcome.error, refused(&outcome)), (&None, vec!["typo", "gone@example.com"]));
    assert_eq!(server.recipients(), ["a b"]);

    let outcome = send(&Mailer::new(), mailing(&smtp, "gone@example.com")).await;
    assert!(!outcome.retryable && outcome.error.unwrap().message.contains("no such user"));
}

#[tokio::test]
async fn a_refusal_of_the_hub_is_retried_and_a_refusal_of_the_mail_is_not() {
    let ((server, smtp), mailer) = (Server::start(), Mailer::new());
    let smtp = Smtp { username: "hub".to_owned(), password: "old".to_owned(), ..smtp };
    for (command, reply, is_retried) in [
        ("AUTH", "535 the password has expired", true),
        ("AUTH", "550 the account is locked", true),
        ("EHLO", "554 no service", true),
        ("MAIL", "530 authentication required", true),
        ("RCPT", "530 authentication required", true),
        ("MAIL", "550 no such sender", false),
        ("DATA", "554 spam", false),
    ] {
        *server.refusal.lock() = Some((command, reply));
        let outcome = send(&mailer, mailing(&smtp, "a@example.com")).await;
        assert_eq!(
            (outcome.retryable, outcome.error.unwrap().code.as_str()),
            (is_retried, REJECTED),
            "{reply}"
        );
    }
}

#[tokio::test]
async fn a_deferred_recipient_is_retried_alone_and_then_given_up() {
    let ((server, smtp), mailer) = (Server::start(), Mailer::new());
    let attempt = || mailing(&smtp, "a@example.com; full@example.com");
    let mut outcome = send(&mailer, attempt()).await;
    // This is a stored form.
    let stored = json!({ "accepted": ["a@example.com"], "refused": [], "deferrals": 0 });
    assert_eq!(outcome.outputs["body"].to_serde(), stored);
    for _ in 0..DEFERRALS_MAX {
        assert!(outcome.retryable);
        outcome = send(&mailer, Mailing { progress: outcome.outputs["body"].clone(), ..attempt() }).await;
    }
    assert_eq!((&outcome.error, refused(&outcome)), (&None, vec!["full@example.com"]));
    assert_eq!(server.recipients(), ["a"]);
}

#[test]
fn the_stored_progress_is_pinned() {
    let stored = r#"{"accepted":["a"],"refused":[{"address":"b","reason":"why"}],"deferrals":2}"#;
    let progress: Progress = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::to_string(&progress).unwrap(), stored);
}

#[tokio::test]
async fn a_burst_waits_for_three_connections() {
    let ((server, smtp), mailer) = (Server::start(), Mailer::new());
    let outcomes = join_all((0..20).map(|_| send(&mailer, mailing(&smtp, "a@example.com")))).await;
    assert!(outcomes.iter().all(|outcome| outcome.error.is_none()), "{outcomes:?}");
    assert_eq!(server.recipients().len(), 20);
    assert!(server.unserved_max.load(Ordering::SeqCst) <= 3);
}

#[tokio::test(start_paused = true)]
async fn waiting_mail_is_a_health_issue_until_the_next_success() {
    let (mailer, mailing) = (Mailer::new(), mailing(&Smtp::default(), "a@example.com"));
    mailer.report(&mailing, &Progress::default(), &Err(Failure::transient("ConnectionFailed", "")));
    tokio::time::sleep(Duration::from_secs(30 * 60)).await;
    assert_eq!(mailer.health_issues().len(), 1);
    mailer.report(&mailing, &Progress::default(), &Ok(()));
    assert!(mailer.health_issues().is_empty());
}

#[tokio::test]
async fn each_approver_gets_only_their_own_links() {
    let (server, smtp) = Server::start();
    let fields = json!({ "To": "ada@example.com; gone@example.com; tim@example.com" }).into();
    let sign: approval::Sign = Box::new(|_, approver| format!("https://hub/?sig=SIGNED{}", &approver[..3]));
    let letter = approval::letter(&fields, "hub@example.com", "run-1", sign).unwrap();
    let outcome = send(&Mailer::new(), Mailing { letter, ..mailing(&smtp, "a@example.com") }).await;
    assert_eq!(
        (refused(&outcome), server.recipients()),
        (vec!["gone@example.com"], vec!["ada".to_owned(), "tim".to_owned()])
    );
    for (recipient, content) in server.mails.lock().iter() {
        // Quoted-printable text has soft line breaks.
        let content = content.replace("=\n", "");
        assert_eq!(content.matches(&format!("SIGNED{recipient}")).count(), 4, "{content}");
        assert_eq!(content.matches("SIGNED").count(), 4, "{content}");
    }
}
