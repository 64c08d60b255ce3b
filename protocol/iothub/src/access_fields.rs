//! Recognizes the columns and fields of an imported file that may decide who can log in.
//!
//! Importers refuse an unknown field of this kind. If they ignored it, a device would get a random key, or a disabled device would be
//! enabled. A false match costs the user one correction, so the rules are generous.

/// These count anywhere in a name.
const PARTS: [&str; 21] = [
    "key",
    "thumb",
    "fingerprint",
    "secret",
    "passw",
    "passphrase",
    "credential",
    "connectionstring",
    "cert",
    "x509",
    "authentic",
    "token",
    "sha1",
    "sha256",
    "status",
    "enable",
    "disable",
    "revoked",
    "locked",
    "suspended",
    "deactivated",
];
/// These count only as whole words.
const WORDS: [&str; 11] =
    ["auth", "psk", "sas", "pwd", "pass", "salt", "state", "active", "inactive", "primary", "secondary"];
/// Words that contain a part, and mean something else.
const OTHER_WORDS: [&str; 4] = ["keyboard", "keypad", "keyword", "thumbnail"];
/// A name that ends with such a word describes a time, like Azure's `statusUpdatedTime`.
const TIME_WORDS: [&str; 4] = ["time", "date", "at", "expiry"];

/// The words of a name in lower case. `primaryKey`, `Primary Key` and `PRIMARY_KEY` have the same words.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut follows_lower_case = false;
    for c in name.chars() {
        if c.is_uppercase() && follows_lower_case {
            spaced.push(' ');
        }
        spaced.extend(c.to_lowercase());
        follows_lower_case = c.is_lowercase();
    }
    spaced.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Whether two names differ at most in case and separators.
pub fn is_same_name(one: &str, other: &str) -> bool {
    words(one).concat() == words(other).concat()
}

/// Whether a name suggests a key, a thumbprint, a password or a status.
pub fn name_suggests_access(name: &str) -> bool {
    let mut words = words(name);
    words.retain(|word| !OTHER_WORDS.iter().any(|other| word.starts_with(other)));
    let joined = words.concat();
    // Azure's `connectionState` says only whether a device is connected.
    if joined == "connectionstate" || words.last().is_some_and(|last| TIME_WORDS.contains(&last.as_str())) {
        return false;
    }
    PARTS.iter().any(|part| joined.contains(part)) || words.iter().any(|word| WORDS.contains(&word.as_str()))
}

/// Whether a value has the form of a key, a thumbprint, a connection string or a status.
pub fn value_suggests_access(value: &str) -> bool {
    let value = value.trim();
    let digits: Vec<u8> = value.bytes().filter(|byte| !b": ".contains(byte)).collect();
    let is_thumbprint = matches!(digits.len(), 40 | 64) && digits.iter().all(u8::is_ascii_hexdigit);
    // These are the lengths of 16, 32 and 64 bytes.
    let is_key = matches!(value.len(), 24 | 44 | 88)
        && value.ends_with('=')
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte));
    let is_status = ["enabled", "disabled"].iter().any(|status| value.eq_ignore_ascii_case(status));
    is_thumbprint || is_key || is_status || value.contains("SharedAccessKey=")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        let alike = "Symmetric Key,PRIMARYKEY,key_1,PSK,SHA-256,Fingerprint,isEnabled,Device State,connection_string,auth";
        for name in alike.split(',') {
            assert!(name_suggests_access(name), "{name}");
        }
        let others = "Serial,Author,Keyboard layout,statusUpdatedTime,connectionState,Estate,Compass,Certificate expiry,";
        for name in others.split(',') {
            assert!(!name_suggests_access(name), "{name}");
        }
        assert!(is_same_name("Status_Reason", "statusReason") && !is_same_name("status", "statusReason"));
    }

    #[test]
    fn values() {
        for value in ["Disabled", &"ab:".repeat(20), &("A".repeat(43) + "="), "DeviceId=d;SharedAccessKey=a"]
        {
            assert!(value_suggests_access(value), "{value}");
        }
        for value in ["", "007", "00:1A:2B:3C:4D:5E", "0f8fad5b-d9cb-469f-a165-70867728950e", "MQ=="] {
            assert!(!value_suggests_access(value), "{value}");
        }
    }
}
