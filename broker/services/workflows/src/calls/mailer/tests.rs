//! Attempts against a mail server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use fleetline_workflow::connectors::SmtpSecurity;
use futures::future::join_all;

use super::*;
use crate::calls::approval;
use crate::calls::mail::Body;

/// Refuses `gone@`, defers `full@`, doesn't relay to `far@`, and refuses the content of a mail to `late@`.
#[derive(Default)]
struct Server {
    /// A command that fails, and its reply.
    refusal: Mutex<Option<(&'static str, &'static str)>>,
    /// The recipients and the content of each mail.
    mails: Mutex<Vec<(String, String)>>,
    /// The connections that have not delivered a mail yet, and their highest number.
    unserved: AtomicUsize,
    unserved_max: AtomicUsize,
    connections: AtomicUsize,
    /// Whether the server closes each connection after its first mail.
    takes_one_mail: AtomicBool,
    /// The token that `hub@example.com` can log in with. With a token, the server offers only XOAUTH2.
    token: Mutex<Option<&'static str>>,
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
        let (host, from) = ("127.0.0.1".to_owned(), "Hub <hub@example.com>".to_owned());
        (server, Smtp { host, port, from, security: SmtpSecurity::None, ..Smtp::default() })
    }

    fn talk(&self, mut stream: &TcpStream) {
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        let mut say = |reply: &str| drop(stream.write_all(format!("{reply}\r\n").as_bytes()));
        let open = self.unserved.fetch_add(1, Ordering::SeqCst) + 1;
        self.unserved_max.fetch_max(open, Ordering::SeqCst);
        self.connections.fetch_add(1, Ordering::SeqCst);
        say("220 ready");
        let token = *self.token.lock();
        let login = format!("user=hub@example.com\x01auth=Bearer {}\x01\x01", token.unwrap_or_default());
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
                Some(("far", _)) => say("554 5.7.1 Relay access denied"),
                Some((user, _)) => {
                    recipients.push(user.to_owned());
                    say("250 ok");
                }
                None if line.starts_with("EHLO") && token.is_some() => say("250-mail\r\n250 AUTH XOAUTH2"),
                None if line == format!("AUTH XOAUTH2 {}", BASE64_STANDARD.encode(&login)) => say("235 ok"),
                None if line.starts_with("AUTH XOAUTH2") => say("334 eyJzdGF0dXMiOiI0MDEifQ=="),
                None if line.is_empty() => say("535 5.7.8 Username and Password not accepted"),
                None if line.starts_with("EHLO") => say("250-mail\r\n250 AUTH PLAIN"),
                None if line == "DATA" => {
                    say("354 go on");
                    let content =
                        lines.by_ref().take_while(|line| line != ".").collect::<Vec<_>>().join("\n");
                    if recipients.iter().any(|user| user == "late") {
                        say("550 5.1.1 no such user");
                        continue;
                    }
                    self.mails.lock().push((recipients.join(" "), content));
                    if !std::mem::replace(&mut is_served, true) {
                        self.unserved.fetch_sub(1, Ordering::SeqCst);
                    }
                    recipients.clear();
                    say("250 queued");
                    if self.takes_one_mail.load(Ordering::SeqCst) {
                        return;
                    }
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

/// Issues the tokens `t1`, `t2` and so on.
#[derive(Default)]
struct TokenService {
    forms: Mutex<Vec<String>>,
    lifetime_secs: AtomicUsize,
}

impl TokenService {
    fn start() -> (Arc<TokenService>, OAuth) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let token_url = format!("http://{}/token", listener.local_addr().unwrap());
        let service = Arc::new(TokenService { lifetime_secs: 3600.into(), ..TokenService::default() });
        let shared = service.clone();
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| shared.answer(&stream)));
        let (client_id, client_secret) = ("hub".to_owned(), "s3cret".to_owned());
        (service, OAuth { token_url, client_id, client_secret, ..OAuth::default() })
    }

    fn answer(&self, mut stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let lengths: Vec<u64> =
            head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).collect();
        let mut form = String::new();
        reader.take(lengths[0]).read_to_string(&mut form).unwrap();
        let is_known = form.contains("client_secret=s3cret");
        let mut forms = self.forms.lock();
        forms.push(form);
        let (status, body) = if is_known {
            let lifetime = self.lifetime_secs.load(Ordering::SeqCst);
            ("200 OK", json!({ "access_token": format!("t{}", forms.len()), "expires_in": lifetime }))
        } else {
            ("401 Unauthorized", json!({ "error": "invalid_client" }))
        };
        let length = body.to_string().len();
        write!(stream, "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
            .unwrap();
    }
}

fn mailing(server: &Smtp, to: &str) -> Mailing {
    let fields = json!({ "To": to }).into();
    Mailing {
        workflow: "plant/alarm".into(),
        account: Account { server: server.clone(), client: None },
        letter: Letter::new(&fields, Body::Plain("hot".to_owned()), "hub@example.com", "run-1").unwrap(),
        progress: Value::Null,
        is_retried: true,
    }
}

fn with_oauth(server: &Smtp, client: &OAuth) -> Mailing {
    let account = Account { server: server.clone(), client: Some(client.clone()) };
    Mailing { account, ..mailing(server, "a@example.com") }
}

fn loopback() -> Arc<AddressRule> {
    Arc::new(AddressRule::new("127.0.0.0/8", &[]).unwrap())
}

async fn send(mailer: &Mailer, mailing: Mailing) -> Outcome {
    send_with(mailer, &Web::new(loopback()), mailing).await
}

async fn send_with(mailer: &Mailer, web: &Web, mailing: Mailing) -> Outcome {
    Box::pin(mailer.send(Node { rule: &loopback(), web, own_name: "hub" }, mailing)).await
}

/// The health issue after an attempt that is retried.
async fn health_after(mailing: Mailing) -> String {
    let mailer = Mailer::new();
    let outcome = send(&mailer, mailing).await;
    assert!(outcome.retryable, "{outcome:?}");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(10 * 60)).await;
    let issue = mailer.health_issues().remove(0).what;
    tokio::time::resume();
    issue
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
        ("MAIL", "550 no such sender", true),
        ("RCPT", "554 5.7.1 Relay access denied", true),
        ("DATA", "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException", true),
        ("DATA", "550-5.4.5 Daily user sending\r\n550 5.4.5 limit exceeded", true),
        ("DATA", "554 Transaction failed", true),
        ("RCPT", "550 5.1.1 gone", false),
        ("DATA", "552 5.3.4 too big", false),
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
    assert!(server.connections.load(Ordering::SeqCst) < 10, "waiting mails reuse the connections");

    server.takes_one_mail.store(true, Ordering::SeqCst);
    let outcomes = join_all((0..20).map(|_| send(&mailer, mailing(&smtp, "a@example.com")))).await;
    assert!(outcomes.iter().all(|outcome| outcome.error.is_none()), "{outcomes:?}");
    assert_eq!(server.recipients().len(), 40);
}

#[tokio::test]
async fn a_recipient_that_is_refused_after_the_content_stops_nobody_else() {
    let (server, smtp) = Server::start();
    let outcome =
        send(&Mailer::new(), mailing(&smtp, "a@example.com; late@example.com; z@example.com")).await;
    assert_eq!((&outcome.error, refused(&outcome)), (&None, vec!["late@example.com"]));
    assert_eq!(server.recipients(), ["a", "z"]);
}

#[tokio::test]
async fn a_recipient_is_not_given_up_for_a_refusal_of_the_hub() {
    let ((server, smtp), mailer) = (Server::start(), Mailer::new());
    let mut progress = Value::Null;
    for _ in 0..DEFERRALS_MAX + 2 {
        let outcome =
            send(&mailer, Mailing { progress, ..mailing(&smtp, "a@example.com; far@example.com") }).await;
        assert!(outcome.retryable && refused(&outcome).is_empty(), "{outcome:?}");
        progress = outcome.outputs["body"].clone();
    }
    assert_eq!(server.recipients(), ["a"]);
}

#[tokio::test]
async fn health_names_what_the_login_lacks() {
    let ((server, smtp), (_, client)) = (Server::start(), TokenService::start());
    let with_password = Smtp { username: "hub".to_owned(), password: "old".to_owned(), ..smtp.clone() };
    *server.refusal.lock() =
        Some(("MAIL", "550 5.7.30 Basic authentication is not supported for Client Submission."));
    let issue = health_after(mailing(&with_password, "a@example.com")).await;
    assert!(
        issue.contains("refuses password logins, so the connection needs `oauth` (550 5.7.30)"),
        "{issue}"
    );
    assert!(health_after(with_oauth(&smtp, &client)).await.contains("doesn't offer AUTH XOAUTH2"));
    let encrypted = Smtp { security: SmtpSecurity::StartTls, ..smtp.clone() };
    assert!(health_after(mailing(&encrypted, "a@example.com")).await.contains("doesn't offer STARTTLS"));

    *server.token.lock() = Some("other");
    assert!(health_after(mailing(&with_password, "a@example.com")).await.contains("refuses password logins"));
    assert!(health_after(with_oauth(&smtp, &client)).await.contains("refuses the login (535 5.7.8)"));
    let expired = OAuth { client_secret: "expired".to_owned(), ..client };
    assert!(health_after(with_oauth(&smtp, &expired)).await.contains("the token request fails"));
}

#[tokio::test]
async fn a_token_is_reused_until_it_expires_or_is_refused() {
    let ((server, smtp), (service, client)) = (Server::start(), TokenService::start());
    let (mailer, web) = (Mailer::new(), Web::new(loopback()));
    // The server refuses `t1` early. `t2` has expired when the next mail is sent.
    for (token, lifetime_secs, requests, connections) in
        [("t1", 3600, 1, 1), ("t1", 3600, 1, 2), ("t2", 0, 2, 4), ("t3", 3600, 3, 5)]
    {
        *server.token.lock() = Some(token);
        service.lifetime_secs.store(lifetime_secs, Ordering::SeqCst);
        assert_eq!(send_with(&mailer, &web, with_oauth(&smtp, &client)).await.error, None);
        assert_eq!(
            (service.forms.lock().len(), server.connections.load(Ordering::SeqCst)),
            (requests, connections)
        );
    }
    *server.token.lock() = Some("t4");
    let of_user = OAuth { refresh_token: "r".to_owned(), ..client };
    assert_eq!(send_with(&mailer, &web, with_oauth(&smtp, &of_user)).await.error, None);
    assert_eq!(
        service.forms.lock()[2..],
        [
            "grant_type=client_credentials&client_id=hub&client_secret=s3cret&scope=https%3A%2F%2Foutlook.office365.com%2F.default",
            "grant_type=refresh_token&client_id=hub&client_secret=s3cret&refresh_token=r",
        ]
    );
    assert_eq!(server.recipients().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn waiting_mail_is_a_health_issue_until_the_next_success() {
    let (mailer, mailing) = (Mailer::new(), mailing(&Smtp::default(), "a@example.com"));
    mailer.report(&mailing, &Progress::default(), &Err(Failure::transient("ConnectionFailed", "").into()));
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
