//! The provider's public keys (a JSON Web Key Set, RFC 7517), and the verification of signatures with them.
//!
//! No JWT library is used, because those bring a second cryptography provider and read the system clock.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_iothub::jwt::Jwt;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;

/// Further keys of a set are ignored.
const KEYS_MAX: usize = 64;

/// The values of `alg` that [`Key::has_signed`] can verify.
pub(super) const ALGORITHMS: [&str; 10] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "Ed25519"];

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<serde_json::Value>,
}

/// A key as JSON. Each key type uses some of the fields.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    alg: Option<String>,
    n: Option<String>,
    e: Option<String>,
    crv: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

/// A key that signs tokens.
#[derive(Debug)]
pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the provider names one.
    algorithm: Option<String>,
    public: PublicKey,
}

/// Points on curves are uncompressed.
#[derive(Debug)]
enum PublicKey {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

/// The usable signing keys of a set.
pub(super) fn parse(set: &[u8]) -> serde_json::Result<Vec<Key>> {
    let set: KeySet = serde_json::from_slice(set)?;
    let jwks = set.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok());
    Ok(jwks.filter_map(Key::from_jwk).take(KEYS_MAX).collect())
}

impl Key {
    fn from_jwk(jwk: Jwk) -> Option<Key> {
        let bytes = |text: &Option<String>| URL_SAFE_NO_PAD.decode(text.as_ref()?.trim_end_matches('=')).ok();
        // Some providers add a sign byte, and some drop the leading zeros of a coordinate.
        let number = |text| Some(bytes(text)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>());
        let point = |size: usize| {
            let padded = |digits: Vec<u8>| Some([vec![0; size.checked_sub(digits.len())?], digits].concat());
            Some([vec![4], padded(number(&jwk.x)?)?, padded(number(&jwk.y)?)?].concat())
        };
        let public = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => PublicKey::Rsa { n: number(&jwk.n)?, e: number(&jwk.e)? },
            ("EC", Some("P-256")) => PublicKey::P256(point(32)?),
            ("EC", Some("P-384")) => PublicKey::P384(point(48)?),
            ("OKP", Some("Ed25519")) => PublicKey::Ed25519(bytes(&jwk.x)?),
            _ => return None,
        };
        let signs = jwk.purpose.is_none_or(|purpose| purpose == "sig")
            && jwk.alg.as_deref().is_none_or(|alg| ALGORITHMS.contains(&alg));
        signs.then_some(Key { id: jwk.kid, algorithm: jwk.alg, public })
    }

    /// Whether a token with this `kid` may mean this key. A token without one may mean any key.
    pub(super) fn matches(&self, id: Option<&str>) -> bool {
        id.is_none() || self.id.as_deref() == id
    }

    /// Whether this key has signed the token, with an algorithm that fits the key.
    pub(super) fn has_signed(&self, token: &Jwt<'_>) -> bool {
        if self.algorithm.as_deref().is_some_and(|algorithm| algorithm != token.algorithm()) {
            return false;
        }
        let verify = |algorithm: &'static dyn VerificationAlgorithm, key: &[u8]| {
            UnparsedPublicKey::new(algorithm, key).verify(token.signed_bytes(), token.signature()).is_ok()
        };
        match (&self.public, token.algorithm()) {
            (PublicKey::Rsa { n, e }, algorithm) => rsa_parameters(algorithm).is_some_and(|parameters| {
                RsaPublicKeyComponents { n, e }
                    .verify(parameters, token.signed_bytes(), token.signature())
                    .is_ok()
            }),
            (PublicKey::P256(point), "ES256") => verify(&signature::ECDSA_P256_SHA256_FIXED, point),
            (PublicKey::P384(point), "ES384") => verify(&signature::ECDSA_P384_SHA384_FIXED, point),
            (PublicKey::Ed25519(key), "EdDSA" | "Ed25519") => verify(&signature::ED25519, key),
            _ => false,
        }
    }
}

fn rsa_parameters(algorithm: &str) -> Option<&'static signature::RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use ring::rand::SystemRandom;
    use ring::signature::{EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaEncoding, RsaKeyPair};
    use serde_json::{Value, json};

    use super::*;

    fn encode(bytes: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn keys(key: &Value) -> Vec<Key> {
        parse(json!({ "keys": [{ "kty": "oct" }, key] }).to_string().as_bytes()).unwrap()
    }

    /// Whether the key accepts a token that names `algorithm` and has the signature that `sign` makes.
    fn accepts(key: &Value, algorithm: &str, sign: &dyn Fn(&[u8]) -> Vec<u8>) -> bool {
        let signed = format!("{}.e30", encode(json!({ "alg": algorithm }).to_string().as_bytes()));
        let token = format!("{signed}.{}", encode(&sign(signed.as_bytes())));
        keys(key)[0].has_signed(&Jwt::parse(&token).unwrap())
    }

    #[test]
    fn rsa_keys() {
        let pem = fleetline_pki::RsaPair::generate_key().unwrap();
        let der: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
        let pair = RsaKeyPair::from_pkcs8(&STANDARD.decode(der).unwrap()).unwrap();
        let public: RsaPublicKeyComponents<Vec<u8>> = pair.public_key().into();
        let signed_exponent = [vec![0], public.e].concat();
        let key = json!({ "kty": "RSA", "kid": "r", "n": encode(&public.n), "e": encode(&signed_exponent) });
        let with = |name: &str, value: Value| {
            let mut key = key.clone();
            key[name] = value;
            key
        };
        let encodings: [(&str, &'static dyn RsaEncoding); 6] = [
            ("RS256", &signature::RSA_PKCS1_SHA256),
            ("RS384", &signature::RSA_PKCS1_SHA384),
            ("RS512", &signature::RSA_PKCS1_SHA512),
            ("PS256", &signature::RSA_PSS_SHA256),
            ("PS384", &signature::RSA_PSS_SHA384),
            ("PS512", &signature::RSA_PSS_SHA512),
        ];
        for (name, encoding) in encodings {
            let sign = |message: &[u8]| {
                let mut signature = vec![0; public.n.len()];
                pair.sign(encoding, &SystemRandom::new(), message, &mut signature).unwrap();
                signature
            };
            for claimed in ALGORITHMS.into_iter().chain(["HS256", "none"]) {
                assert_eq!(accepts(&key, claimed, &sign), claimed == name, "{name} as {claimed}");
            }
            assert_eq!(accepts(&with("alg", json!("RS256")), name, &sign), name == "RS256", "{name}");
            assert!(!accepts(&key, name, &|_| vec![1; 256]));
        }
        let parsed = &keys(&key)[0];
        assert!(parsed.matches(None) && parsed.matches(Some("r")) && !parsed.matches(Some("s")));
        for (name, value) in
            [("use", json!("enc")), ("alg", json!("RSA-OAEP")), ("n", json!("?")), ("e", Value::Null)]
        {
            assert!(keys(&with(name, value)).is_empty(), "{name}");
        }
    }

    #[test]
    fn elliptic_curve_keys() {
        let random = SystemRandom::new();
        for (name, curve, algorithm) in [
            ("ES256", "P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            ("ES384", "P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        ] {
            let der = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
            let pair = EcdsaKeyPair::from_pkcs8(algorithm, der.as_ref(), &random).unwrap();
            let point = &pair.public_key().as_ref()[1..];
            let (x, y) = point.split_at(point.len() / 2);
            let key = json!({ "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y) });
            let sign = |message: &[u8]| pair.sign(&random, message).unwrap().as_ref().to_vec();
            for claimed in ALGORITHMS {
                assert_eq!(accepts(&key, claimed, &sign), claimed == name, "{name} as {claimed}");
            }
        }
        let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": encode(pair.public_key().as_ref()) });
        for claimed in ALGORITHMS {
            let is_accepted = accepts(&key, claimed, &|message| pair.sign(message).as_ref().to_vec());
            assert_eq!(is_accepted, claimed.starts_with("Ed"), "{claimed}");
        }
    }
}
