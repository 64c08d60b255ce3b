//! The formats of stored passwords. They are those of other brokers, so that imported clients keep their passwords.
//!
//! | format | from | algorithm |
//! |---|---|---|
//! | `$7$rounds$salt$hash` | Mosquitto 2.0, and the hub itself | PBKDF2 with SHA-512 |
//! | `$6$salt$hash` | Mosquitto 1 | SHA-512 of password and salt |
//! | `$argon2id$v=19$m=…,t=…,p=…$salt$hash` | Mosquitto 2.1, mosquitto-go-auth | Argon2id |
//! | `PBKDF2$sha512$rounds$salt$hash` | mosquitto-go-auth | PBKDF2 with SHA-256 or SHA-512 |
//! | `$emqx$sha256$salt$hex` | the import of EMQX's users | SHA-256 or SHA-512, with the salt on either side |
//!
//! Invariant: a hash that parses has a limited cost in time and memory, because anybody can make a node compute it.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

/// Argon2 omits the padding, and the other formats write it.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
const ROUNDS_MAX: u32 = 1_000_000;
const ARGON2_KIB_MAX: u32 = 128 << 10;
const ARGON2_PASSES_MAX: u32 = 10;
const ARGON2_LANES_MAX: u32 = 16;
/// PBKDF2 repeats all its rounds for each block of its output.
const HASH_BYTES: RangeInclusive<usize> = 1..=128;

/// A hash function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sha {
    /// SHA-256.
    Sha256,
    /// SHA-512.
    Sha512,
}

/// How a hash is computed from a password and a salt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// PBKDF2 with so many rounds.
    Pbkdf2(Sha, NonZeroU32),
    /// One digest of the password followed by the salt.
    SaltLast(Sha),
    /// One digest, with the salt before or after the password. EMQX's files don't say which.
    SaltFirstOrLast(Sha),
    /// Argon2id, version 19.
    Argon2id {
        /// Memory in KiB.
        memory_kib: u32,
        /// Passes over the memory.
        passes: u32,
        /// Degree of parallelism.
        lanes: u32,
    },
}

/// A stored password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordHash {
    /// How it was computed.
    pub algorithm: Algorithm,
    /// The salts to try. An option of mosquitto-go-auth decides whether its salt is Base64 or text.
    pub salts: Vec<Vec<u8>>,
    /// The expected result.
    pub hash: Vec<u8>,
}

impl PasswordHash {
    /// Reads a hash.
    ///
    /// # Errors
    /// Says what is wrong. It doesn't repeat the text, which may be a plain password.
    pub fn parse(text: &str) -> Result<PasswordHash, String> {
        let fields: Vec<&str> = text.split('$').collect();
        let (algorithm, salts, hash) = match fields[..] {
            ["", "7", rounds, salt, hash] => (pbkdf2("sha512", rounds)?, vec![base64(salt)?], base64(hash)?),
            ["", "6", salt, hash] => (Algorithm::SaltLast(Sha::Sha512), vec![base64(salt)?], base64(hash)?),
            ["", "argon2id", "v=19", costs, salt, hash] => {
                (argon2(costs)?, vec![base64(salt)?], base64(hash)?)
            }
            ["PBKDF2", digest, rounds, salt, hash] => {
                let salts = base64(salt).into_iter().chain([salt.as_bytes().to_vec()]);
                (pbkdf2(digest, rounds)?, salts.collect(), base64(hash)?)
            }
            ["", "emqx", digest, salt, hash] => {
                let hash = from_hex(hash).ok_or("the hash is not hexadecimal")?;
                (Algorithm::SaltFirstOrLast(sha(digest)?), vec![base64(salt)?], hash)
            }
            ["", "6" | "7" | "argon2id" | "emqx", ..] | ["PBKDF2", ..] => {
                return Err("the hash is incomplete, or has fields that its format doesn't have".to_owned());
            }
            ["", "2a" | "2b" | "2y", ..] => return Err("bcrypt hashes are not supported".to_owned()),
            _ => return Err("this is not a hash that starts with $6$, $7$, $argon2id$ or PBKDF2$".to_owned()),
        };
        let fits = match algorithm {
            Algorithm::Pbkdf2(..) => HASH_BYTES.contains(&hash.len()),
            Algorithm::SaltLast(sha) | Algorithm::SaltFirstOrLast(sha) => {
                hash.len() == if sha == Sha::Sha256 { 32 } else { 64 }
            }
            Algorithm::Argon2id { .. } => {
                (4..=*HASH_BYTES.end()).contains(&hash.len()) && salts.iter().all(|salt| salt.len() >= 8)
            }
        };
        if !fits {
            return Err("the hash or its salt has the wrong length".to_owned());
        }
        Ok(PasswordHash { algorithm, salts, hash })
    }
}

/// The bytes of a hexadecimal text.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let bytes = pairs.iter().map(|[high, low]| u8::try_from(digit(*high)? * 16 + digit(*low)?).ok());
    if rest.is_empty() { bytes.collect() } else { None }
}

fn base64(text: &str) -> Result<Vec<u8>, String> {
    BASE64.decode(text).map_err(|_| "the hash or its salt is not Base64".to_owned())
}

fn sha(name: &str) -> Result<Sha, String> {
    match name {
        "sha256" => Ok(Sha::Sha256),
        "sha512" => Ok(Sha::Sha512),
        _ => Err("the hash function is neither sha256 nor sha512".to_owned()),
    }
}

fn cost(what: &str, text: &str, most: u32) -> Result<NonZeroU32, String> {
    let number = text.parse::<NonZeroU32>().ok().filter(|number| number.get() <= most);
    number.ok_or_else(|| format!("{what} must be a number from 1 to {most}"))
}

fn pbkdf2(digest: &str, rounds: &str) -> Result<Algorithm, String> {
    Ok(Algorithm::Pbkdf2(sha(digest)?, cost("the rounds of PBKDF2", rounds, ROUNDS_MAX)?))
}

fn argon2(costs: &str) -> Result<Algorithm, String> {
    let value = |name: &str| costs.split(',').find_map(|pair| pair.strip_prefix(name)).unwrap_or_default();
    let memory_kib = cost("the memory of Argon2 (m, in KiB)", value("m="), ARGON2_KIB_MAX)?.get();
    let passes = cost("the passes of Argon2 (t)", value("t="), ARGON2_PASSES_MAX)?.get();
    let lanes = cost("the lanes of Argon2 (p)", value("p="), ARGON2_LANES_MAX.min(memory_kib / 8))?.get();
    Ok(Algorithm::Argon2id { memory_kib, passes, lanes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_and_expensive_hashes_are_refused() {
        let argon2 = |costs: &str| format!("$argon2id$v=19${costs}$MTIzNDU2Nzg$MTIzNDU2Nzg");
        assert!(PasswordHash::parse(&argon2("m=47104,t=1,p=1")).is_ok());
        let cases = [
            ("", "not a hash"),
            ("secret", "not a hash"),
            ("$2b$12$abc", "bcrypt"),
            ("$6$c2FsdA==$aGFzaA==", "wrong length"),
            ("$7$0$AA==$AA==", "1 to 1000000"),
            ("$7$1000001$AA==$AA==", "1 to 1000000"),
            ("$7$101$AA==", "incomplete"),
            ("$7$101$AA==$", "wrong length"),
            ("$7$101$A!==$AA==", "Base64"),
            ("PBKDF2$md5$1$AA==$AA==", "neither sha256"),
            ("$emqx$sha256$AA==$00", "wrong length"),
            ("$emqx$sha256$AA==$0g", "hexadecimal"),
            (&argon2("m=4194304,t=1,p=1"), "memory"),
            (&argon2("m=4096,t=1000,p=1"), "passes"),
            (&argon2("m=8,t=1,p=2"), "lanes"),
            (&argon2("t=1,p=1"), "memory"),
        ];
        for (text, cause) in cases {
            let error = PasswordHash::parse(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
