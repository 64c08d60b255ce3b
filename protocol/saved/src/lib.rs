//! Decodes text as people, editors and secret stores save it.
//!
//! Used for every file that a user supplies: node options, certificates, and JSON and lists for commands. Windows
//! editors and shells write UTF-16, or UTF-8 with a byte order mark, and all of these decode to the same text. An
//! error names the line, the cause and the remedy.
//!
//! Flags, variables and other single values are cleaned by [`value`]. [`escape`] makes text safe to print.
//!
//! Not here: what the text means, and files that the product writes itself.

pub mod escape;
pub mod lines;
mod values;

use std::io;
use std::path::Path;

pub use values::{secret, value, variable, variables};

/// Reads a file as [`text`].
///
/// # Errors
/// When it can't be read; `InvalidData` when it is no text.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    text(&std::fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Refuses PEM with a private key that has a passphrase, in the form of PKCS #8 or in OpenSSL's older form.
///
/// # Errors
/// How to decrypt the key.
pub fn check_not_encrypted(pem: &str) -> Result<(), String> {
    if pem.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") || pem.contains("Proc-Type: 4,ENCRYPTED") {
        return Err("the private key is encrypted with a passphrase: decrypt it with `openssl pkey -in FILE -out PLAIN.key`".to_owned());
    }
    Ok(())
}

/// The text of a file.
///
/// # Errors
/// A message with the cause and the remedy.
pub fn text(bytes: &[u8]) -> Result<String, String> {
    match lines::utf16_unit(bytes) {
        Some(unit) => utf16(bytes, unit),
        None => utf8(bytes),
    }
    .map(|text| if let Some(rest) = text.strip_prefix('\u{feff}') { rest.to_owned() } else { text })
}

fn utf8(bytes: &[u8]) -> Result<String, String> {
    let error = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text.to_owned()),
        Err(error) => error,
    };
    if bytes.starts_with(&[0x30, 0x82]) {
        return Err(
            "this is a binary DER file, not text: convert a certificate to PEM with `openssl x509 -inform der -in FILE`"
                .to_owned(),
        );
    }
    let line = 1 + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
    Err(format!("line {line}: there is a character that is not UTF-8: save the file as UTF-8"))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<u16>>());
    match text {
        Ok(text) if rest.is_empty() && !text.contains('\0') => Ok(text),
        _ => Err("this looks like UTF-16 but is not valid UTF-16: save the file as UTF-8".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// However a file was saved, its text is the same.
    #[test]
    fn encodings() {
        let written = "{\"a\": \"é\"}\r\n";
        let units = |bytes: fn(u16) -> [u8; 2], mark: bool| -> Vec<u8> {
            let mark = if mark { "\u{feff}" } else { "" };
            mark.encode_utf16().chain(written.encode_utf16()).flat_map(bytes).collect()
        };
        for saved in [
            written.as_bytes().to_vec(),
            ["\u{feff}".as_bytes(), written.as_bytes()].concat(),
            units(u16::to_le_bytes, true),
            units(u16::to_be_bytes, true),
            units(u16::to_le_bytes, false),
            units(u16::to_be_bytes, false),
        ] {
            assert_eq!(text(&saved).unwrap(), written, "{saved:x?}");
        }
        for (saved, expected) in [
            (&b"{\n\"a\": \"\xe9\"}"[..], "line 2: there is a character that is not UTF-8"),
            (b"\xff\xfe{", "this looks like UTF-16"),
            (b"0\x82\x01\xf3", "this is a binary DER file"),
        ] {
            let error = text(saved).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
        assert_eq!(text(b"").unwrap(), "");
    }

    #[test]
    fn encrypted_keys_are_named() {
        for pem in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n",
        ] {
            assert!(check_not_encrypted(pem).unwrap_err().contains("openssl pkey"));
        }
        assert_eq!(check_not_encrypted("-----BEGIN PRIVATE KEY-----\n"), Ok(()));
    }
}
