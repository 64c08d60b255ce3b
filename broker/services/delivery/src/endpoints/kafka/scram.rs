//! The client side of SASL SCRAM (RFC 5802 and RFC 7677), without channel binding and without I/O.
//!
//! The password isn't normalized, because Kafka doesn't normalize it either.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, hmac, pbkdf2};

/// Fewer iterations would make the proof cheap to attack, and more would block the thread. Kafka allows up to 16,384.
const ITERATIONS: RangeInclusive<u32> = 4096..=65_536;

/// The hash function of a SCRAM mechanism.
#[derive(Clone, Copy)]
pub(super) enum Hash {
    Sha256,
    Sha512,
}

/// An exchange whose first message is ready.
pub(super) struct Scram {
    hash: Hash,
    nonce: String,
    /// The first message without its GS2 header.
    first_bare: String,
}

/// The client's second message, and what the server must answer.
pub(super) struct Proof {
    pub(super) message: String,
    server_key: hmac::Key,
    auth_message: String,
}

impl Scram {
    /// `nonce` must be random, printable and without a comma.
    pub(super) fn new(hash: Hash, user: &str, nonce: String) -> Scram {
        let user = user.replace('=', "=3D").replace(',', "=2C");
        Scram { hash, first_bare: format!("n={user},r={nonce}"), nonce }
    }

    pub(super) fn first_message(&self) -> String {
        format!("n,,{}", self.first_bare)
    }

    /// Answers the server's first message.
    pub(super) fn prove(&self, password: &str, challenge: &[u8]) -> Result<Proof, &'static str> {
        const MALFORMED: &str = "the broker's SCRAM challenge is malformed";
        let challenge = std::str::from_utf8(challenge).map_err(|_| MALFORMED)?;
        let nonce = attribute(challenge, "r=").ok_or(MALFORMED)?;
        let salt = attribute(challenge, "s=").and_then(|salt| STANDARD.decode(salt).ok()).ok_or(MALFORMED)?;
        let iterations =
            attribute(challenge, "i=").and_then(|count| count.parse::<NonZeroU32>().ok()).ok_or(MALFORMED)?;
        if !nonce.starts_with(&self.nonce) {
            return Err("the broker's SCRAM challenge belongs to another login");
        }
        if !ITERATIONS.contains(&iterations.get()) {
            return Err("the broker's SCRAM iteration count isn't between 4,096 and 65,536");
        }
        let (derivation, mac) = match self.hash {
            Hash::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
            Hash::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
        };
        let mut salted = vec![0; mac.digest_algorithm().output_len()];
        pbkdf2::derive(derivation, iterations, &salt, password.as_bytes(), &mut salted);
        let salted = hmac::Key::new(mac, &salted);
        let client_key = hmac::sign(&salted, b"Client Key");
        let stored_key = digest::digest(mac.digest_algorithm(), client_key.as_ref());

        // `biws` is the GS2 header `n,,` in base64.
        let without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!("{},{challenge},{without_proof}", self.first_bare);
        let signature = hmac::sign(&hmac::Key::new(mac, stored_key.as_ref()), auth_message.as_bytes());
        let proof: Vec<u8> =
            client_key.as_ref().iter().zip(signature.as_ref()).map(|(key, sign)| key ^ sign).collect();
        Ok(Proof {
            message: format!("{without_proof},p={}", STANDARD.encode(proof)),
            server_key: hmac::Key::new(mac, hmac::sign(&salted, b"Server Key").as_ref()),
            auth_message,
        })
    }
}

impl Proof {
    /// Checks the server's last message, which proves that the server knows the password too.
    pub(super) fn verify(&self, response: &[u8]) -> Result<(), &'static str> {
        let signature = std::str::from_utf8(response).ok().and_then(|response| attribute(response, "v="));
        let signature = signature.and_then(|signature| STANDARD.decode(signature).ok()).unwrap_or_default();
        hmac::verify(&self.server_key, self.auth_message.as_bytes(), &signature)
            .map_err(|_| "the broker's SCRAM signature is wrong")
    }
}

fn attribute<'a>(message: &'a str, prefix: &str) -> Option<&'a str> {
    message.split(',').find_map(|part| part.strip_prefix(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";

    fn prove(hash: Hash, challenge: &str) -> Result<Proof, &'static str> {
        Scram::new(hash, "user", CLIENT_NONCE.to_owned()).prove("pencil", challenge.as_bytes())
    }

    /// The inputs are those of the example in RFC 7677. The expected values were computed with Python's `hashlib`.
    #[test]
    fn proofs_and_signatures_match_another_implementation() {
        let cases = [
            (
                Hash::Sha256,
                "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=",
                "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=",
            ),
            (
                Hash::Sha512,
                "gMGXRcevScNtxZ6/8lQYpGtnsNAc3mGcmNomv+xnoOMw+3R2xNJdMNnzMlTN8PPC6wdp6dybEmDYXYTxwnYPJQ==",
                "v=ZQnYEgWQMFmmsM8aQMF0nDDCy/AgCzkwk8CmMZYcMg0vSVlKDanekLtifDSeVGT4+5ZxXnJq199RVG2rR7N7Zw==",
            ),
        ];
        for (hash, expected, signature) in cases {
            let proof = prove(hash, &format!("r={NONCE},s={SALT},i=4096")).unwrap();
            assert_eq!(proof.message, format!("c=biws,r={NONCE},p={expected}"));
            assert_eq!(proof.verify(signature.as_bytes()), Ok(()));
            assert!(proof.verify(signature.replace('R', "S").as_bytes()).is_err());
            assert!(proof.verify(b"e=invalid-proof").is_err());
        }
    }

    #[test]
    fn unsafe_challenges_are_refused() {
        for challenge in [
            format!("r=other,s={SALT},i=4096"),
            format!("r={NONCE},s={SALT},i=1"),
            format!("r={NONCE},s={SALT},i=4000000000"),
            format!("r={NONCE},i=4096"),
        ] {
            assert!(prove(Hash::Sha256, &challenge).is_err(), "{challenge}");
        }
    }

    #[test]
    fn the_user_name_is_escaped() {
        assert_eq!(Scram::new(Hash::Sha256, "a=b,c", "n".to_owned()).first_message(), "n,,n=a=3Db=2Cc,r=n");
    }
}
