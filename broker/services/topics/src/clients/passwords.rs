//! Verifies the passwords of MQTT clients, and hashes new ones.
//!
//! Hashing is slow on purpose. So a node remembers the passwords that were right, and logins that present the same password
//! at the same time share one computation.

use std::collections::{HashMap, HashSet};
use std::num::NonZeroU32;
use std::sync::{Arc, Weak};
use std::time::Duration;

use argon2::Argon2;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_acl::hash::{Algorithm, PasswordHash, Sha};
use parking_lot::Mutex;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinError;
use tokio::time::Instant;

/// Rounds of a new password's hash: about 20 ms.
const ROUNDS: NonZeroU32 = NonZeroU32::new(50_000).expect("not zero");
/// Passwords that are hashed at a time, so that wrong passwords can't use all cores.
const CONCURRENT_HASHES: usize = 2;
/// The cache starts a new generation after this time, or when the current one has this many entries.
const GENERATION: Duration = Duration::from_secs(3600);
const GENERATION_MAX: usize = 100_000;

/// Identifies a stored hash together with a presented password. It is keyed with a secret of this process.
type Tag = [u8; 32];

/// Passwords that were right. An entry is forgotten when a whole generation hasn't used it.
struct Cache {
    current: HashSet<Tag>,
    previous: HashSet<Tag>,
    since: Instant,
}

impl Cache {
    fn rotate_if_due(&mut self) {
        if self.current.len() >= GENERATION_MAX || self.since.elapsed() >= GENERATION {
            self.previous = std::mem::take(&mut self.current);
            self.since = Instant::now();
        }
    }

    fn insert(&mut self, tag: Tag) {
        self.rotate_if_due();
        self.current.insert(tag);
    }

    fn touch(&mut self, tag: Tag) -> bool {
        let is_known = self.current.contains(&tag) || self.previous.contains(&tag);
        if is_known {
            self.insert(tag);
        }
        is_known
    }
}

/// The password checks of a node.
pub(super) struct Passwords {
    secret: hmac::Key,
    cache: Mutex<Cache>,
    /// Computations that are running or waiting for their turn.
    pending: Mutex<HashMap<Tag, Weak<OnceCell<bool>>>>,
    hashing: Semaphore,
}

impl Passwords {
    pub(super) fn new(secret: &[u8]) -> Passwords {
        Passwords {
            secret: hmac::Key::new(hmac::HMAC_SHA256, secret),
            cache: Mutex::new(Cache {
                current: HashSet::new(),
                previous: HashSet::new(),
                since: Instant::now(),
            }),
            pending: Mutex::default(),
            hashing: Semaphore::new(CONCURRENT_HASHES),
        }
    }

    /// Runs [`hash`] on a thread that may block.
    pub(super) async fn hash_in_background(&self, password: &[u8], salt: &[u8]) -> Result<String, JoinError> {
        let (password, salt) = (password.to_vec(), salt.to_vec());
        let _turn = self.hashing.acquire().await;
        tokio::task::spawn_blocking(move || hash(&password, &salt)).await
    }

    /// Whether `password` is the one that the stored hash was made from.
    pub(super) async fn verify(&self, stored: &str, password: &[u8]) -> bool {
        self.verify_by(stored, password, matches).await
    }

    async fn verify_by(
        &self,
        stored: &str,
        password: &[u8],
        compute: impl FnOnce(&str, &[u8]) -> bool + Send + 'static,
    ) -> bool {
        let tag = self.tag(stored, password);
        let outcome = {
            // Under this lock, a computation is either still pending or already in the cache.
            let mut pending = self.pending.lock();
            let running = pending.get(&tag).and_then(Weak::upgrade);
            if self.cache.lock().touch(tag) {
                return true;
            }
            running.unwrap_or_else(|| {
                if pending.len() == pending.capacity() {
                    pending.retain(|_, outcome| outcome.strong_count() > 0);
                }
                let outcome = Arc::new(OnceCell::new());
                pending.insert(tag, Arc::downgrade(&outcome));
                outcome
            })
        };
        let computed = outcome.get_or_init(|| async {
            let stored = stored.to_owned();
            let password = password.to_vec();
            let _turn = self.hashing.acquire().await;
            let is_right =
                tokio::task::spawn_blocking(move || compute(&stored, &password)).await.unwrap_or(false);
            if is_right {
                self.cache.lock().insert(tag);
            }
            is_right
        });
        *computed.await
    }

    fn tag(&self, stored: &str, password: &[u8]) -> Tag {
        let mut context = hmac::Context::with_key(&self.secret);
        for part in [&stored.len().to_le_bytes()[..], stored.as_bytes(), password] {
            context.update(part);
        }
        let mut tag = Tag::default();
        tag.copy_from_slice(context.sign().as_ref());
        tag
    }
}

/// The hash that is stored for a new password.
pub(super) fn hash(password: &[u8], salt: &[u8]) -> String {
    let mut out = [0; 64];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, ROUNDS, salt, password, &mut out);
    format!("$7${ROUNDS}${}${}", STANDARD.encode(salt), STANDARD.encode(out))
}

fn matches(stored: &str, password: &[u8]) -> bool {
    let Ok(PasswordHash { algorithm, salts, hash }) = PasswordHash::parse(stored) else { return false };
    let is_expected = |computed: &[u8]| bool::from(computed.ct_eq(&hash));
    let is_digest = |sha, parts: [&[u8]; 2]| {
        let function = if sha == Sha::Sha256 { &digest::SHA256 } else { &digest::SHA512 };
        is_expected(digest::digest(function, &parts.concat()).as_ref())
    };
    salts.iter().map(Vec::as_slice).any(|salt| match algorithm {
        Algorithm::Pbkdf2(sha, rounds) => {
            let function =
                if sha == Sha::Sha256 { pbkdf2::PBKDF2_HMAC_SHA256 } else { pbkdf2::PBKDF2_HMAC_SHA512 };
            pbkdf2::verify(function, rounds, salt, password, &hash).is_ok()
        }
        Algorithm::SaltLast(sha) => is_digest(sha, [password, salt]),
        Algorithm::SaltFirstOrLast(sha) => {
            is_digest(sha, [salt, password]) || is_digest(sha, [password, salt])
        }
        Algorithm::Argon2id { memory_kib, passes, lanes } => {
            let mut computed = vec![0; hash.len()];
            let done =
                argon2::Params::new(memory_kib, passes, lanes, Some(hash.len())).and_then(|params| {
                    Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params)
                        .hash_password_into(password, salt, &mut computed)
                });
            done.is_ok() && is_expected(&computed)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;

    use super::*;

    /// The samples come from mosquitto_passwd, libargon2 and Python's hashlib.
    #[test]
    fn every_format_accepts_only_its_password() {
        let own = hash(b"secret", b"123456789012");
        for stored in [
            own.as_str(),
            "$7$101$41BinPFqN6H0CtdQ$vJ4h14tqOn4AzuypTM1Zu6/AHXWVA4Rooat2gkXNRArDRp/xIgMkDkmm5l0dizVZuFnb6a59BrGpt9b7uTw4Wg==",
            "$6$5FzEovlfjYEOHwBq$4EP9icIw2y7SDBVRazO7Eteyvlkp0P8hrME62r1a8lRwNIOqhnmP1ogh5Ya/Ynpdo7eVn5mOPdzIK5YWeSu0og==",
            "$argon2id$v=19$m=64,t=2,p=2$MTIzNDU2Nzg5MDEy$SOaLWR3KpTotdEFbN7KhTsz0wENaGuer3XjHM0+0cek",
            "PBKDF2$sha512$100$MTIzNDU2Nzg5MDEy$xaoGzCgP5GwG1Mqxc+hNoFqgTtlXbFZjldk/GX8obNg=",
            "PBKDF2$sha256$100$plain salt$rQ+sf1AqVZ/5k5fTE5il2GG5PQS2Pr2R7FiXAltxt20=",
            "PBKDF2$sha256$100$c2FsdA==$t9L4a7R0hKCfYGEEHwIu58m+VuF/lCUsfbGvR5r08dg=",
            "$emqx$sha256$c2FsdA==$bede90386d450cea8b77b822f8887065e4e5abf132c2f9dccfcc7fbd4cba5e35",
            "$emqx$sha256$c2FsdA==$f84fa2149dbb62ed4e0cf1f550d2949b33a6513d3a7707e08502511c79ccb0ee",
        ] {
            assert!(matches(stored, b"secret") && !matches(stored, b"secreT"), "{stored}");
        }
        assert!(!matches("", b"") && !matches("secret", b"secret"));
    }

    #[tokio::test]
    async fn a_fleet_with_one_login_hashes_its_password_once() {
        let passwords = Passwords::new(b"key");
        let computed = Arc::new(AtomicUsize::new(0));
        let login = |stored: &'static str, password: &'static [u8]| {
            let computed = computed.clone();
            passwords.verify_by(stored, password, move |stored, password| {
                computed.fetch_add(1, Ordering::SeqCst);
                stored.as_bytes() == password
            })
        };
        assert_eq!(join_all((0..200).map(|_| login("a", b"a"))).await, [true; 200]);
        assert!(login("a", b"a").await);
        assert_eq!(computed.load(Ordering::SeqCst), 1);
        assert!(!login("a", b"b").await && !login("a", b"b").await);
        assert!(!login("changed", b"a").await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_keeps_the_logins_that_are_in_use() {
        let mut cache = Passwords::new(b"key").cache.into_inner();
        let tag = |number: usize| {
            let mut tag = Tag::default();
            tag[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            tag
        };
        cache.insert(tag(0));
        for number in 1..=2 * GENERATION_MAX + 10 {
            cache.insert(tag(number));
            assert!(number % 1000 != 0 || cache.touch(tag(0)));
        }
        assert!(cache.touch(tag(GENERATION_MAX + 100)) && !cache.touch(tag(1)));
    }
}
