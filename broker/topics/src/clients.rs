//! Who may come, and what they may do with free topics.
//!
//! A client is a document in the partition of its name: a hash of its password, and the filters that it may publish and
//! subscribe to. In these `%c` stands for the client id, `%u` for the name and `%{site}` for an attribute. Groups of the setting
//! `mqtt-groups` add what they give. Passwords have the form of Mosquitto's
//! files (`$7$`, PBKDF2 with SHA-512), so that those can be taken over. A certificate or a token of the hub's issuer may
//! stand for the password.
//!
//! Invariant: a connection ends when the client that let it in has changed: at once where its node hears of it, else within
//! minutes.

use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_devices::CertificateProof;
use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::mqtt_groups::MqttGroup;
use fleetline_hub::people::Vouched;
use fleetline_query::parse_condition;
use fleetline_topics::matching::{covers, matches, overlap};
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use prost::Message;
use ring::pbkdf2;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::sessions::Sessions;
use crate::tier::TopicsError;

/// What the names of clients begin with, among documents.
pub(crate) const CLIENT: &str = "mqtt/client/";
/// Rounds of a new password's hash: some 20 ms.
const ROUNDS: u32 = 50_000;
/// Rounds of a hash that is taken over, at the most.
const ROUNDS_MAX: u32 = 1_000_000;
/// For so long a password that was right isn't hashed again.
const REMEMBERED: Duration = Duration::from_secs(3600);
/// Passwords that are hashed at a time: whoever tries many leaves the other cores to others.
const AT_ONCE: usize = 2;
/// Logins that are remembered.
const REMEMBERED_MAX: usize = 10_000;

/// A client.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClientRow {
    /// `$7$rounds$salt$hash`.
    #[prost(string, tag = "1")]
    pub password: String,
    /// May not connect.
    #[prost(bool, tag = "2")]
    pub disabled: bool,
    /// Where it may publish.
    #[prost(string, repeated, tag = "3")]
    pub publish: Vec<String>,
    /// What it may subscribe to.
    #[prost(string, repeated, tag = "4")]
    pub subscribe: Vec<String>,
    /// Certificates that stand for its password: SHA-256, hex, upper case.
    #[prost(string, repeated, tag = "5")]
    pub thumbprints: Vec<String>,
    /// A certificate of its name stands for its password if an authority of the hub vouches for it.
    #[prost(bool, tag = "6")]
    pub by_authority: bool,
    /// A token of its name stands for its password if it is of the hub's issuer.
    #[prost(bool, tag = "7")]
    pub by_token: bool,
    /// What it is: a JSON object, or nothing.
    #[prost(string, tag = "8")]
    pub attributes: String,
}

impl ClientRow {
    /// What it is.
    pub fn attributes(&self) -> Map<String, Value> {
        serde_json::from_str(&self.attributes).unwrap_or_default()
    }

    fn takes(&self, name: &str, shown: &CertificateProof) -> bool {
        self.thumbprints.contains(&shown.sha256)
            || self.by_authority && shown.chained && shown.common_name == name
    }
}

/// What let a connection in.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Login {
    name: String,
    /// Tells the client's row from others.
    mark: u64,
    /// Changes of clients that were known then.
    changes: u64,
}

/// What a connection may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    publish: Vec<String>,
    subscribe: Vec<String>,
    login: Option<Login>,
    /// It rests on an authority of the hub.
    pub by_authority: bool,
    /// It rests on a token, which is taken until then: seconds since 1970.
    pub until_secs: Option<u64>,
}

/// What a client shows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Proof<'a> {
    /// Its password, or nothing.
    pub password: &'a [u8],
    /// The certificate of its connection.
    pub certificate: Option<&'a CertificateProof>,
    /// What a token says that the hub's issuer has signed.
    pub vouched: Option<&'a Vouched>,
}

impl Rights {
    /// The name of the client that has logged in.
    pub fn name(&self) -> Option<&str> {
        self.login.as_ref().map(|login| login.name.as_str())
    }

    /// Everything.
    pub fn all() -> Rights {
        let subscribe = ["#", "$SYS/#", "$hub/#", "$sparkplug/#"].map(str::to_owned).into();
        Rights { publish: vec!["#".to_owned()], subscribe, ..Rights::default() }
    }

    fn of(row: &ClientRow, name: &str, client: &str, groups: &BTreeMap<String, MqttGroup>) -> Rights {
        let row_of = json!({ "name": name, "clientId": client, "attributes": row.attributes() });
        let is_in = |group: &&MqttGroup| {
            parse_condition(&group.r#where).is_ok_and(|condition| condition.matches(&row_of))
        };
        let groups: Vec<&MqttGroup> = groups.values().filter(is_in).collect();
        let fill = |own: &[String], given: fn(&MqttGroup) -> &[String]| {
            let all = own.iter().chain(groups.iter().flat_map(|group| given(group)));
            all.filter_map(|filter| filled(filter, &row_of)).collect()
        };
        Rights {
            publish: fill(&row.publish, |group| &group.publish),
            subscribe: fill(&row.subscribe, |group| &group.subscribe),
            ..Rights::default()
        }
    }

    /// Tells these rights from others.
    fn mark(&self, row: &ClientRow) -> u64 {
        let mut hasher = std::hash::DefaultHasher::new();
        (row.encode_to_vec(), &self.publish, &self.subscribe).hash(&mut hasher);
        hasher.finish()
    }

    /// Whether it may publish there. Topics that begin with `$` are the hub's.
    pub fn may_publish(&self, topic: &str) -> bool {
        !topic.starts_with('$') && self.publish.iter().any(|filter| matches(filter, topic))
    }

    /// Whether it may have all that this filter matches.
    pub fn may_subscribe(&self, filter: &str) -> bool {
        self.subscribe.iter().any(|allowed| covers(allowed, filter))
    }

    /// Whether it may have some of that.
    pub fn may_have_part(&self, filter: &str) -> bool {
        self.subscribe.iter().any(|allowed| overlap(allowed, filter))
    }

    /// Whether it may have the messages of this topic.
    pub fn may_have(&self, topic: &str) -> bool {
        self.subscribe.iter().any(|allowed| matches(allowed, topic))
    }
}

/// A filter with what its variables stand for; `None` when the client hasn't such an attribute.
fn filled(filter: &str, row: &Value) -> Option<String> {
    // What would widen a filter stands for nothing.
    let word = |value: &Value| match value {
        Value::String(text) => Some(text.replace(['+', '#', '/'], "_")),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    };
    let (mut out, mut rest) = (String::with_capacity(filter.len()), filter);
    while let Some(at) = rest.find('%') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        let (value, length) = match rest.as_bytes().first() {
            Some(b'u') => (&row["name"], 1),
            Some(b'c') => (&row["clientId"], 1),
            Some(b'{') if rest.contains('}') => {
                let end = rest.find('}')?;
                (&row["attributes"][&rest[1..end]], end + 1)
            }
            _ => {
                out.push('%');
                continue;
            }
        };
        out.push_str(&word(value)?);
        rest = &rest[length..];
    }
    out.push_str(rest);
    Some(out)
}

/// Who may come.
pub struct Clients {
    sessions: Sessions,
    /// Names with the keyed digest of a password that was right, for which hash, and since when.
    known: Mutex<HashMap<String, (ring::hmac::Tag, String, Instant)>>,
    secret: ring::hmac::Key,
    hashing: Semaphore,
    /// Connections by the client that let them in.
    present: Mutex<HashMap<String, Vec<Guest>>>,
    /// Counts what was heard of changes.
    changes: AtomicU64,
}

/// A connection, its client id, and the mark of what let it in.
type Guest = (Weak<Link>, Box<str>, u64);

impl Clients {
    pub(crate) fn new(sessions: Sessions) -> Clients {
        let mut secret = [0; 32];
        sessions.random(&mut secret);
        let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &secret);
        let (known, present, changes) = (Mutex::default(), Mutex::default(), AtomicU64::new(0));
        Clients { sessions, known, secret, hashing: Semaphore::new(AT_ONCE), present, changes }
    }

    /// A connection lasts as long as what let it in.
    pub async fn stay(&self, rights: &Rights, client: &str, link: &Arc<Link>) {
        let Some(login) = &rights.login else { return };
        {
            let mut present = self.present.lock();
            let links = present.entry(login.name.clone()).or_default();
            // A whole fleet may share a login: not each who comes looks at all others.
            if links.len() == links.capacity() {
                links.retain(|(link, ..)| link.strong_count() > 0);
                links.reserve_exact(links.len().max(1));
            }
            links.push((Arc::downgrade(link), client.into(), login.mark));
        }
        // Whoever told of a change meanwhile didn't find it here.
        if self.changes.load(Ordering::Acquire) != login.changes {
            drop(self.review(&login.name).await);
        }
    }

    /// Ends connections that a client has which isn't as it was when it let them in.
    ///
    /// # Errors
    /// When nobody says how it is.
    pub async fn review(&self, name: &str) -> Result<(), TopicsError> {
        self.changes.fetch_add(1, Ordering::AcqRel);
        if !self.present.lock().contains_key(name) {
            return Ok(());
        }
        let (row, groups) = (self.find(name).await?, self.sessions.settings());
        let now = |client: &str| {
            row.as_ref().map(|row| Rights::of(row, name, client, &groups.mqtt_groups).mark(row))
        };
        let mut present = self.present.lock();
        let Some(links) = present.get_mut(name) else { return Ok(()) };
        links.retain(|(link, client, mark)| match link.upgrade() {
            Some(link) if now(client) != Some(*mark) => {
                link.set(Link::LAPSED);
                false
            }
            link => link.is_some(),
        });
        if links.is_empty() {
            present.remove(name);
        }
        Ok(())
    }

    /// The same for all that have connections here.
    pub(crate) async fn review_all(&self) {
        let names: Vec<String> = self.present.lock().keys().cloned().collect();
        for name in names {
            if let Err(error) = self.review(&name).await {
                tracing::debug!(client = name, %error, "a client can't be looked at now");
            }
        }
    }

    fn place(&self, name: &str) -> (PartitionId, String) {
        (self.sessions.home(name), format!("{CLIENT}{name}"))
    }

    /// Reads a client.
    ///
    /// # Errors
    /// When its partition doesn't answer.
    pub async fn find(&self, name: &str) -> Result<Option<ClientRow>, TopicsError> {
        Ok(self.find_version(name).await?.map(|(_, row)| row))
    }

    async fn find_version(&self, name: &str) -> Result<Option<(u64, ClientRow)>, TopicsError> {
        let (home, document) = self.place(name);
        let Some((version, value)) = self.sessions.read(home, document).await? else { return Ok(None) };
        let row = ClientRow::decode(value);
        row.map(|row| Some((version, row))).map_err(|error| TopicsError::Refused(error.to_string()))
    }

    /// The names of all clients, in order.
    ///
    /// # Errors
    /// When a partition doesn't answer.
    pub async fn names(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
    ) -> Result<Vec<String>, TopicsError> {
        let mut names = Vec::new();
        for partition in partitions {
            let found = self.sessions.names(partition, CLIENT).await?;
            names.extend(found.iter().filter_map(|name| Some(name.strip_prefix(CLIENT)?.to_owned())));
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Makes or changes a client; `None` removes it. Gives whether it was there.
    ///
    /// # Errors
    /// When its partition doesn't answer.
    pub async fn put(&self, name: &str, row: Option<&ClientRow>) -> Result<bool, TopicsError> {
        let (home, document) = self.place(name);
        loop {
            let version = self.find_version(name).await?.map_or(0, |(version, _)| version);
            if version == 0 && row.is_none() {
                return Ok(false);
            }
            let value = row.map(|row| row.encode_to_vec().into());
            if self.sessions.write(home, document.clone(), version, value).await?.is_some() {
                self.known.lock().remove(name);
                return Ok(version > 0);
            }
        }
    }

    /// What somebody may do who logs in so; `None` when nobody is called so, or the password is wrong.
    ///
    /// # Errors
    /// When the client's partition doesn't answer.
    pub async fn login(
        &self,
        name: &str,
        client: &str,
        proof: Proof<'_>,
    ) -> Result<Option<Rights>, TopicsError> {
        let changes = self.changes.load(Ordering::Acquire);
        let found = self.find(name).await?.filter(|row| !row.disabled);
        let Some(row) = found else { return Ok(None) };
        let rights = Rights::of(&row, name, client, &self.sessions.settings().mqtt_groups);
        let login = Some(Login { name: name.to_owned(), mark: rights.mark(&row), changes });
        if let Some(shown) = proof.certificate.filter(|shown| row.takes(name, shown)) {
            let by_authority = !row.thumbprints.contains(&shown.sha256);
            return Ok(Some(Rights { login, by_authority, ..rights }));
        }
        if let Some(vouched) = proof.vouched.filter(|vouched| row.by_token && vouched.name == name) {
            let until_secs = Some(vouched.until_secs);
            return Ok(Some(Rights { login, until_secs, ..rights }));
        }
        let password = proof.password;
        let shown = ring::hmac::sign(&self.secret, password);
        let is_known = self.known.lock().get(name).is_some_and(|(tag, of, since)| {
            ring::hmac::verify(&self.secret, password, tag.as_ref()).is_ok()
                && *of == row.password
                && since.elapsed() < REMEMBERED
        });
        if !is_known {
            let (hash, password) = (row.password.clone(), password.to_vec());
            let _turn = self.hashing.acquire().await;
            // It takes a while, and others need this thread.
            let is_right =
                tokio::task::spawn_blocking(move || is_right(&hash, &password)).await.unwrap_or(false);
            if !is_right {
                return Ok(None);
            }
            let mut known = self.known.lock();
            if known.len() >= REMEMBERED_MAX {
                known.clear();
            }
            known.insert(name.to_owned(), (shown, row.password.clone(), Instant::now()));
        }
        Ok(Some(Rights { login, ..rights }))
    }

    /// The hash of a password.
    pub fn hash(&self, password: &[u8]) -> String {
        let mut salt = [0; 12];
        self.sessions.random(&mut salt);
        hash(password, &salt, ROUNDS)
    }
}

fn rounds(count: u32) -> NonZeroU32 {
    NonZeroU32::new(count.clamp(1, ROUNDS_MAX)).unwrap_or(NonZeroU32::MIN)
}

fn hash(password: &[u8], salt: &[u8], count: u32) -> String {
    let mut out = [0; 64];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, rounds(count), salt, password, &mut out);
    format!("$7${count}${}${}", STANDARD.encode(salt), STANDARD.encode(out))
}

/// Whether a hash has a form that [`is_right`] knows.
pub fn is_hash(text: &str) -> bool {
    parts(text).is_some() || of_emqx(text).is_some()
}

/// A hash out of EMQX: `$emqx$sha256$salt$hash`.
fn of_emqx(hash: &str) -> Option<(&'static ring::digest::Algorithm, Vec<u8>, &str)> {
    let mut parts = hash.strip_prefix("$emqx$")?.split('$');
    let algorithm = match parts.next()? {
        "sha256" => &ring::digest::SHA256,
        "sha512" => &ring::digest::SHA512,
        _ => return None,
    };
    let salt = STANDARD.decode(parts.next()?).ok()?;
    let hash = parts.next().filter(|hash| hash.len() == 2 * algorithm.output_len())?;
    parts.next().is_none().then_some((algorithm, salt, hash))
}

/// The salt stands before the password or behind it: which, only EMQX's configuration knew.
fn is_right_there(
    (algorithm, salt, hash): &(&'static ring::digest::Algorithm, Vec<u8>, &str),
    password: &[u8],
) -> bool {
    let is_it = |salted: Vec<u8>| {
        let digest = ring::digest::digest(algorithm, &salted);
        let hex: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        hex.eq_ignore_ascii_case(hash)
    };
    is_it([salt, password].concat()) || is_it([password, salt].concat())
}

fn parts(hash: &str) -> Option<(u32, Vec<u8>, Vec<u8>)> {
    let mut parts = hash.strip_prefix("$7$")?.split('$');
    let count = parts.next()?.parse().ok().filter(|count| (1..=ROUNDS_MAX).contains(count))?;
    let (salt, hash) = (STANDARD.decode(parts.next()?).ok()?, STANDARD.decode(parts.next()?).ok()?);
    parts.next().is_none().then_some((count, salt, hash))
}

fn is_right(hash: &str, password: &[u8]) -> bool {
    if let Some(other) = of_emqx(hash) {
        return is_right_there(&other, password);
    }
    let Some((count, salt, hash)) = parts(hash) else { return false };
    pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA512, rounds(count), &salt, password, &hash).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A line of Mosquitto's password file counts as it is.
    #[test]
    fn passwords() {
        // mosquitto_passwd -b file pump secret
        let kept = hash(b"secret", b"123456789012", 101);
        assert!(is_right(&kept, b"secret") && !is_right(&kept, b"secreT"));
        // Of EMQX: SHA-256 of saltsecret, and of secretsalt.
        let hashes = [
            "bede90386d450cea8b77b822f8887065e4e5abf132c2f9dccfcc7fbd4cba5e35",
            "f84fa2149dbb62ed4e0cf1f550d2949b33a6513d3a7707e08502511c79ccb0ee",
        ];
        for hash in hashes {
            let kept = format!("$emqx$sha256$c2FsdA==${hash}");
            assert!(is_hash(&kept) && is_right(&kept, b"secret") && !is_right(&kept, b"secreT"), "{hash}");
        }
        for wrong in [
            "",
            "$emqx$md5$AA==$00",
            "$emqx$sha256$AA==$00",
            "secret",
            "$6$salt$hash",
            "$7$0$AA==$AA==",
            "$7$x$AA==$AA==",
            "$7$101$AA==",
        ] {
            assert!(!is_hash(wrong) && !is_right(wrong, b""), "{wrong}");
        }
    }

    /// A certificate counts by its thumbprint, or by its name if an authority vouches for it.
    #[test]
    fn certificates() {
        let shown = |sha256: &str, common_name: &str, chained| CertificateProof {
            sha256: sha256.to_owned(),
            common_name: common_name.to_owned(),
            chained,
            ..CertificateProof::default()
        };
        let row = ClientRow { thumbprints: vec!["AB".to_owned()], ..ClientRow::default() };
        assert!(row.takes("pump", &shown("AB", "", false)) && !row.takes("pump", &shown("AC", "pump", true)));
        let row = ClientRow { by_authority: true, ..ClientRow::default() };
        assert!(row.takes("pump", &shown("AC", "pump", true)));
        assert!(
            !row.takes("pump", &shown("AC", "pump", false))
                && !row.takes("pump", &shown("AC", "other", true))
        );
    }

    /// A name can't widen the filters that hold it.
    #[test]
    fn rights() {
        let row = ClientRow {
            publish: vec!["clients/%c/#".to_owned(), "site/+/state".to_owned()],
            subscribe: vec!["clients/%u/#".to_owned()],
            ..ClientRow::default()
        };
        let groups = BTreeMap::new();
        let rights = Rights::of(&row, "pump", "pump-7", &groups);
        assert!(rights.may_publish("clients/pump-7/a") && rights.may_publish("site/1/state"));
        assert!(!rights.may_publish("clients/pump-8/a") && !rights.may_publish("site/1"));
        assert!(rights.may_subscribe("clients/pump/+") && !rights.may_subscribe("clients/#"));
        let rights = Rights::of(&row, "+", "#", &groups);
        assert!(!rights.may_publish("clients/a") && !rights.may_subscribe("clients/a/b"));
        assert!(!Rights::all().may_publish("$SYS/broker/version"));
    }

    /// What a group gives, those get who are in it, with what they are in its filters.
    #[test]
    fn groups() {
        let group = |of: &str, publish: &str| MqttGroup {
            r#where: of.to_owned(),
            publish: vec![publish.to_owned()],
            ..MqttGroup::default()
        };
        let groups = [
            ("pumps".to_owned(), group("attributes.kind = 'pump'", "site/%{site}/%u")),
            ("screens".to_owned(), group("attributes.kind = 'screen'", "screens/#")),
            ("broken".to_owned(), group("attributes.kind", "all/#")),
        ];
        let groups = BTreeMap::from(groups);
        let of = |attributes: Value| {
            let row = ClientRow { attributes: attributes.to_string(), ..ClientRow::default() };
            let rights = Rights::of(&row, "p7", "x", &groups);
            assert_eq!(rights.mark(&row), Rights::of(&row, "p7", "x", &groups).mark(&row));
            rights.publish
        };
        assert_eq!(of(json!({ "kind": "pump", "site": 17 })), ["site/17/p7"]);
        assert_eq!(of(json!({ "kind": "pump", "site": "#" })), ["site/_/p7"]);
        assert_eq!(of(json!({ "kind": "pump" })), [""; 0], "no site, no filter");
        assert_eq!(filled("100%/%x", &json!({})).as_deref(), Some("100%/%x"));
    }
}
