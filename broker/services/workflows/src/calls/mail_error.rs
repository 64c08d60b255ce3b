//! Finds out why a mail was not sent, from the reply of its server.
//!
//! Invariant: a reply ends the retries only if it is a 5xx that blames the recipient's address or the content. Every other
//! reply can change, for example when a quota is renewed or an operator corrects the connection.
//!
//! The enhanced status of RFC 3463 decides where it is specific. Otherwise the command and the words of the reply do.

use std::error::Error as _;
use std::fmt;

use lettre::transport::smtp::Error;

use super::outcome::Failure;

/// The code of a step whose mail server has answered with an error.
pub(super) const REJECTED: &str = "MailRejected";
/// The replies of RFC 4954 that ask for another login. A server can give them to any command.
const LOGIN_CODES: [u16; 4] = [530, 534, 535, 538];

// Each of these texts is matched at the start of a word.
const SENDER_WORDS: &[&str] = &["sender address", "sender verif", "sender domain", "sender reject"];
const UNKNOWN_USER_WORDS: &[&str] = &[
    "no such user",
    "no such recipient",
    "no such mailbox",
    "unknown user",
    "unknown recipient",
    "user unknown",
    "recipient unknown",
    "invalid recipient",
    "mailbox unavailable",
];
const FULL_MAILBOX_WORDS: &[&str] = &["mailbox is full", "mailbox full", "storage allocation"];
/// Servers give a plain 550 for many causes, so it blames the recipient only with such a word.
const ADDRESS_WORDS: &[&str] = &[
    "address",
    "recipient",
    "user",
    "mailbox",
    "unrout",
    "unknown",
    "not found",
    "not exist",
    "not here",
    "isn t here",
];
const RETRY_WORDS: &[&str] = &["try again", "try later", "temporar"];
const SIZE_WORDS: &[&str] = &["size", "too large", "too big", "too long"];
const QUOTA_WORDS: &[&str] = &["quota", "limit", "rate", "too many", "throttl", "per hour", "per day"];
const RELAY_WORDS: &[&str] = &["relay", "rcpthosts", "not local"];
/// Words about the hub's account or its host.
const CLIENT_WORDS: &[&str] = &[
    "auth",
    "log in",
    "login",
    "sender",
    "sending",
    "your account",
    "helo",
    "ehlo",
    "client",
    "your ip",
    "ip address",
    "reverse",
    "blacklist",
    "blocklist",
    "listed",
    "spamhaus",
    "spamcop",
    "reputation",
];
const POLICY_WORDS: &[&str] =
    &["denied", "block", "prohibit", "policy", "not permitted", "not allowed", "spam"];
const CONTENT_WORDS: &[&str] = &["spam", "virus", "malware", "infected", "content", "attachment"];

/// The part of a conversation that a reply answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The greeting, STARTTLS and RSET.
    Greeting,
    Login,
    Sender,
    Recipient,
    Content,
}

/// Why a mail was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The recipient's address or mailbox.
    Recipient,
    Content,
    Sender,
    Quota,
    Relay,
    Login,
    /// The server takes only tokens.
    PasswordLogin,
    /// The token endpoint has given no token.
    NoToken,
    /// The server doesn't offer this extension or way to log in.
    Lacks(&'static str),
    /// Any other reply.
    Other,
    Unreachable,
}

/// A failed attempt, for all recipients or for one of them.
#[derive(Clone, Debug)]
pub(super) struct MailError {
    pub(super) cause: Cause,
    /// The codes of the reply, such as `550 5.7.30`. Empty without a reply.
    codes: String,
    pub(super) failure: Failure,
}

impl MailError {
    pub(super) fn new(cause: Cause, failure: Failure) -> MailError {
        MailError { cause, codes: String::new(), failure }
    }

    /// The error of a command.
    pub(super) fn of(stage: Stage, error: &Error) -> MailError {
        let Some(code) = error.status().map(u16::from) else {
            return Failure::transient("ConnectionFailed", format!("cannot send the mail: {error}")).into();
        };
        let reply = Reply::new(code, &error.source().map(ToString::to_string).unwrap_or_default());
        let cause = reply.cause(stage);
        let message = match cause {
            Cause::Login | Cause::PasswordLogin => format!("the mail server refuses the login: {error}"),
            _ => format!("cannot send the mail: {error}"),
        };
        let is_final = code >= 500 && matches!(cause, Cause::Recipient | Cause::Content);
        let codes = match reply.status {
            Some((subject, detail)) => format!("{code} {}.{subject}.{detail}", code / 100),
            None => code.to_string(),
        };
        MailError { cause, codes, failure: Failure { code: REJECTED, message, is_transient: !is_final } }
    }

    pub(super) fn is_reply(&self) -> bool {
        !self.codes.is_empty()
    }
}

impl From<Failure> for MailError {
    fn from(failure: Failure) -> MailError {
        MailError::new(Cause::Unreachable, failure)
    }
}

/// Continues a sentence that starts with the server. It leaves out the reply's text, which can quote addresses and content.
impl fmt::Display for MailError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            Cause::Other if self.codes.starts_with('5') => f.write_str("refuses it"),
            Cause::Recipient | Cause::Content | Cause::Other => f.write_str("defers it"),
            Cause::Sender => f.write_str("refuses the sender"),
            Cause::Quota => f.write_str("reports that a sending limit is reached"),
            Cause::Relay => f.write_str("refuses to relay it"),
            Cause::Login => f.write_str("refuses the login"),
            Cause::PasswordLogin => f.write_str("refuses password logins, so the connection needs `oauth`"),
            Cause::NoToken => f.write_str("needs an OAuth token, and the token request fails"),
            Cause::Lacks(extension) => write!(f, "doesn't offer {extension}"),
            Cause::Unreachable => f.write_str("can't be reached"),
        }?;
        if self.is_reply() { write!(f, " ({})", self.codes) } else { Ok(()) }
    }
}

struct Reply {
    code: u16,
    /// The subject and the detail of the enhanced status.
    status: Option<(u16, u16)>,
    /// In lower case, each after a space. Addresses and links are left out.
    words: String,
}

impl Reply {
    fn new(code: u16, text: &str) -> Reply {
        let mut words = String::new();
        for part in text.split_whitespace().filter(|part| !part.contains('@') && !part.contains("://")) {
            for word in part.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| !word.is_empty()) {
                words.push(' ');
                words.push_str(&word.to_ascii_lowercase());
            }
        }
        Reply { code, status: enhanced_status(text), words }
    }

    fn has(&self, phrases: &[&str]) -> bool {
        phrases.iter().any(|phrase| self.words.contains(&format!(" {phrase}")))
    }

    fn cause(&self, stage: Stage) -> Cause {
        if self.status == Some((7, 30)) || self.has(&["basic authentication"]) {
            return Cause::PasswordLogin;
        }
        if LOGIN_CODES.contains(&self.code) || (stage == Stage::Login && self.code >= 500) {
            return Cause::Login;
        }
        if matches!(stage, Stage::Greeting | Stage::Login) || self.code == 421 {
            return Cause::Other;
        }
        // Postfix refuses a sender in its reply to RCPT.
        if self.has(SENDER_WORDS) {
            return Cause::Sender;
        }
        match (self.status, stage) {
            (Some((1, 7 | 8) | (7, 60)), _) => Cause::Sender,
            (Some((1, 90) | (4, 5)), _) => Cause::Quota,
            (_, Stage::Sender) if self.has(QUOTA_WORDS) => Cause::Quota,
            (_, Stage::Sender) if self.code >= 500 => Cause::Sender,
            (_, Stage::Sender) => Cause::Other,
            (Some((2, 3) | (3, 4) | (6, _)), _) => Cause::Content,
            // After the content, 5.2.2 is Microsoft's status for the sender's own mailbox.
            (Some((1, 1..=6 | 10)), _) | (Some((2, 1 | 2) | (4, 1)), Stage::Recipient) => Cause::Recipient,
            _ => self.cause_by_words(stage),
        }
    }

    fn cause_by_words(&self, stage: Stage) -> Cause {
        let is_policy = matches!(self.status, Some((7, _)));
        let is_of_address = matches!(self.status, None | Some((0 | 1 | 5, 0)));
        match stage {
            _ if self.code >= 500 && self.has(RETRY_WORDS) && !self.has(QUOTA_WORDS) => Cause::Other,
            _ if self.has(UNKNOWN_USER_WORDS) => Cause::Recipient,
            Stage::Recipient if self.has(FULL_MAILBOX_WORDS) => Cause::Recipient,
            Stage::Content if self.has(SIZE_WORDS) => Cause::Content,
            // Microsoft's name for its daily limit is one word.
            _ if self.has(QUOTA_WORDS) || self.words.contains("quota") => Cause::Quota,
            _ if self.has(RELAY_WORDS) => Cause::Relay,
            _ if self.has(CLIENT_WORDS) => Cause::Other,
            Stage::Content if self.has(CONTENT_WORDS) && (is_policy || is_of_address) => Cause::Content,
            Stage::Content if self.code == 552 && (is_policy || self.status.is_none()) => Cause::Content,
            Stage::Recipient if self.code < 500 => Cause::Recipient,
            Stage::Recipient if self.has(POLICY_WORDS) => Cause::Other,
            Stage::Recipient if matches!(self.code, 501 | 551 | 553 | 556) && is_of_address => {
                Cause::Recipient
            }
            Stage::Recipient if self.code == 550 && is_of_address && self.has(ADDRESS_WORDS) => {
                Cause::Recipient
            }
            _ => Cause::Other,
        }
    }
}

/// The subject and the detail of a status such as `5.1.1` at the start of a text. Some servers put `#` before it.
fn enhanced_status(text: &str) -> Option<(u16, u16)> {
    let first = text.split_whitespace().next()?.trim_matches(|c: char| !c.is_ascii_digit());
    let (subject, detail) = first.strip_prefix(['4', '5'])?.strip_prefix('.')?.split_once('.')?;
    Some((subject.parse().ok()?, detail.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_causes(stage: Stage, cause: Cause, replies: &[&str]) {
        for reply in replies {
            let (code, text) = reply.split_once(' ').unwrap();
            assert_eq!(Reply::new(code.parse().unwrap(), text).cause(stage), cause, "{reply}");
        }
    }

    #[test]
    fn replies_that_blame_the_address_or_the_content() {
        let of_address = [
            "550 5.1.1 <a@b>: Recipient address rejected: User unknown in relay recipient table",
            "550 5.1.10 RESOLVER.ADR.RecipientNotFound",
            "550 5.4.1 Recipient address rejected: Access denied",
            "550 5.5.0 Requested action not taken: mailbox unavailable",
            "552 5.2.2 The recipient's inbox is over quota",
            "550 #5.1.0 Address rejected.",
            "550 <relay-limit@example.com> isn't here, see https://example.com/policy",
            "550 Unrouteable address",
            "553 malformed address",
            "552 Requested mail action aborted: exceeded storage allocation",
        ];
        assert_causes(Stage::Recipient, Cause::Recipient, &of_address);
        assert_causes(Stage::Content, Cause::Recipient, &["550 no such user", "550 5.1.1 gone"]);
        let of_content = [
            "552 5.3.4 Your message exceeded our limits",
            "552 Message size exceeds fixed limit",
            "552 5.7.0 This message was blocked because it presents a potential security issue",
            "554 5.6.0 Invalid header",
            "554 5.7.1 Message rejected as spam",
            "550 Virus found",
        ];
        assert_causes(Stage::Content, Cause::Content, &of_content);
    }

    #[test]
    fn replies_that_blame_the_hub_or_nobody() {
        for stage in [Stage::Sender, Stage::Recipient, Stage::Content] {
            let of_quota = [
                "550 5.4.5 Daily user sending limit exceeded",
                "550 Daily quota exceeded",
                "550 Domain example.com has exceeded the max emails per hour",
            ];
            assert_causes(stage, Cause::Quota, &of_quota);
            let of_sender =
                ["550 5.1.8 Access denied", "553 5.7.1 <a@b>: Sender address rejected: not owned"];
            assert_causes(stage, Cause::Sender, &of_sender);
            assert_causes(stage, Cause::Login, &["530 5.7.57 Client not authenticated"]);
            assert_causes(stage, Cause::PasswordLogin, &["550 5.7.30 Not supported for Client Submission"]);
        }
        let of_relay =
            ["554 5.7.1 <a@b>: Relay access denied", "550 relaying denied", "553 not in my rcpthosts"];
        assert_causes(Stage::Recipient, Cause::Relay, &of_relay);
        let of_client = [
            "504 5.5.2 <localhost>: Helo command rejected: need fully-qualified hostname",
            "554 5.7.1 <a@b>: Recipient address rejected: Access denied",
            "550 Administrative prohibition",
            "550 SMTP AUTH is required",
            "550 Outgoing mail from example.com has been suspended.",
            "550 Requested action not taken: mailbox unavailable Failure sending mail. Try again later",
            "550 No",
            "554 Transaction failed",
        ];
        assert_causes(Stage::Recipient, Cause::Other, &of_client);
        let of_quota = [
            "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
            "554 5.2.2 mailbox full; STOREDRV.Submission.Exception:QuotaExceededException",
            "552 Too many messages today",
        ];
        assert_causes(Stage::Content, Cause::Quota, &of_quota);
        let of_account = [
            "554 5.2.0 STOREDRV.Submission.Exception:OutboundSpamException",
            "550 5.7.1 Your IP is listed as a source of spam",
            "554 Transaction failed",
        ];
        assert_causes(Stage::Content, Cause::Other, &of_account);
    }
}
