//! The settings of an object store, from the variables and files that the cloud's own tools read.
//!
//! The result is a map of variables, which `cloud` passes to `object_store`. That library reads neither AWS profiles nor
//! Azure connection strings. Without credentials it asks the machine's metadata service, which is right only when the user
//! has named no credentials at all. `key_files` calls this module again to find rotated keys.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use fleetline_values::connection_string;
use object_store::azure::MicrosoftAzureBuilder;

/// Values by the name of their variable.
pub(crate) type Variables = BTreeMap<String, String>;

/// The variables by which the library gets AWS credentials without the metadata service.
const AWS_CREDENTIALS: [&str; 6] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_SKIP_SIGNATURE",
];

/// Keys of an AWS profile that get credentials in a way that isn't supported.
const UNSUPPORTED: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "credential_process"];

/// The variables that hold secrets. Each has a form that ends in `_FILE` and names a file.
pub(super) const SECRETS: [&str; 8] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AZURE_CLIENT_SECRET",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_STORAGE_SAS_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
];

/// The wanted variables with clean values, and with the secrets from files. An empty variable counts as not set.
fn cleaned(
    vars: impl Iterator<Item = (String, String)>,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Variables, String> {
    let wanted = vars.filter(|(name, _)| is_wanted(name));
    let mut vars: Variables =
        wanted.filter_map(|(name, value)| Some((name, fleetline_saved::value(&value)?.to_owned()))).collect();
    for name in SECRETS {
        let secret = fleetline_saved::secret(name, |name| vars.get(name).cloned())?;
        vars.remove(&format!("{name}_FILE"));
        vars.extend(secret.map(|secret| (name.to_owned(), secret)));
    }
    Ok(vars)
}

/// Refuses a value that can't go into an HTTP header, where the library would panic. The value itself may be a secret.
pub(crate) fn check_value(name: &str, value: &str) -> Result<(), String> {
    if !name.ends_with("_CERTIFICATE") && value.contains(char::is_control) {
        return Err(format!("{name} has a line break or another control character inside"));
    }
    Ok(())
}

/// The settings of an S3 store. Variables take precedence over the profile.
///
/// # Errors
/// When `AWS_PROFILE` names a profile that is missing or can't be used.
pub(crate) fn aws(vars: impl Iterator<Item = (String, String)>) -> Result<Variables, String> {
    let mut vars = cleaned(vars, |name| name.starts_with("AWS_") || name == "HOME")?;
    if !AWS_CREDENTIALS.iter().any(|name| vars.contains_key(*name)) {
        add_profile(&mut vars)?;
    }
    vars.remove("HOME");
    // Google's and Alibaba's S3 interfaces lack the request that deletes many objects. Every store can delete one.
    vars.entry("AWS_DISABLE_BULK_DELETE".to_owned()).or_insert_with(|| "true".to_owned());
    Ok(vars)
}

fn add_profile(vars: &mut Variables) -> Result<(), String> {
    let named = vars.get("AWS_PROFILE").cloned();
    let name = named.as_deref().unwrap_or("default");
    let mut profile: Option<Variables> = None;
    for (variable, file) in [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")] {
        let in_home = || vars.get("HOME").map(|home| PathBuf::from(home).join(".aws").join(file));
        let Some(path) = vars.get(variable).map(PathBuf::from).or_else(in_home) else { continue };
        match fleetline_saved::read(&path) {
            Ok(text) => {
                if let Some(found) = section(&text, name) {
                    profile.get_or_insert_default().extend(found);
                }
            }
            // A service often may not look into its home directory.
            Err(error) if error.kind() == ErrorKind::NotFound || named.is_none() => {}
            Err(error) => return Err(format!("{}: {error}", path.display())),
        }
    }
    let Some(profile) = profile else {
        let missing =
            |name| Err(format!("AWS_PROFILE = {name}: neither ~/.aws/credentials nor ~/.aws/config has it"));
        return named.map_or(Ok(()), missing);
    };
    if let Some(key) = UNSUPPORTED.iter().find(|key| profile.contains_key(**key)) {
        let text = format!(
            "the AWS profile {name} uses {key}, which isn't supported: `aws configure export-credentials --format env` \
             prints its keys"
        );
        if named.is_some() {
            return Err(text);
        }
        tracing::warn!("{text}");
        return Ok(());
    }
    let has_endpoint = vars.contains_key("AWS_ENDPOINT");
    for (key, variable) in [
        ("aws_access_key_id", "AWS_ACCESS_KEY_ID"),
        ("aws_secret_access_key", "AWS_SECRET_ACCESS_KEY"),
        ("aws_session_token", "AWS_SESSION_TOKEN"),
        ("region", "AWS_DEFAULT_REGION"),
        ("endpoint_url", "AWS_ENDPOINT_URL"),
    ] {
        if let Some(value) = profile.get(key).filter(|_| !(has_endpoint && key == "endpoint_url")) {
            vars.entry(variable.to_owned()).or_insert_with(|| value.clone());
        }
    }
    Ok(())
}

/// The keys of `[name]` or `[profile name]` in one of the two AWS files.
fn section(text: &str, name: &str) -> Option<Variables> {
    let mut found = None::<Variables>;
    let mut is_inside = false;
    for line in text.lines().filter_map(fleetline_saved::value) {
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = title.trim().strip_prefix("profile ").unwrap_or(title).trim() == name;
            if is_inside {
                found.get_or_insert_default();
            }
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_inside)
            && let Some(value) = fleetline_saved::value(value)
        {
            found.get_or_insert_default().insert(key.trim().to_ascii_lowercase(), value.to_owned());
        }
    }
    found
}

/// The settings of an Azure store. The connection string is used unless `AZURE_STORAGE_ACCOUNT_NAME` is set.
///
/// # Errors
/// When the connection string has no credentials.
pub(crate) fn azure(vars: impl Iterator<Item = (String, String)>) -> Result<Variables, String> {
    // IDENTITY_ENDPOINT: where a machine in Azure asks for its own token.
    let mut vars = cleaned(vars, |name| name.starts_with("AZURE_") || name == "IDENTITY_ENDPOINT")?;
    let text = vars.remove("AZURE_STORAGE_CONNECTION_STRING");
    let Some(text) = text.filter(|_| !vars.contains_key("AZURE_STORAGE_ACCOUNT_NAME")) else {
        return Ok(vars);
    };
    let parts = connection_string::parts(&text).flatten();
    let fields: BTreeMap<String, &str> =
        parts.map(|(key, value)| (key.to_ascii_lowercase(), value)).collect();
    let field = |key: &str| fields.get(key).copied().filter(|value| !value.is_empty());
    let key = field("accountkey");
    let signature = field("sharedaccesssignature");
    let emulator = field("usedevelopmentstorage");
    if key.or(signature).or(emulator).is_none() {
        return Err(
            "AZURE_STORAGE_CONNECTION_STRING has neither AccountKey nor SharedAccessSignature".to_owned()
        );
    }
    // A connection string with a signature names the account only in its endpoint.
    let in_endpoint = || field("blobendpoint")?.split_once("://")?.1.split(['.', '/', ':']).next();
    let account = field("accountname").or_else(in_endpoint);
    let of_suffix = || {
        let protocol = field("defaultendpointsprotocol").unwrap_or("https");
        Some(format!("{protocol}://{}.blob.{}", account?, field("endpointsuffix")?))
    };
    let endpoint = field("blobendpoint").map(str::to_owned).or_else(of_suffix);
    for (variable, value) in [
        ("AZURE_STORAGE_ACCOUNT_NAME", account),
        ("AZURE_STORAGE_ACCOUNT_KEY", key),
        ("AZURE_STORAGE_SAS_TOKEN", signature),
        ("AZURE_STORAGE_USE_EMULATOR", emulator),
        ("AZURE_STORAGE_ENDPOINT", endpoint.as_deref().map(|endpoint| endpoint.trim_end_matches('/'))),
    ] {
        if let Some(value) = value {
            vars.entry(variable.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    Ok(vars)
}

/// Passes the result of [`azure`] to the library.
///
/// # Errors
/// Those of [`check_value`].
pub(super) fn configure_azure(
    mut builder: MicrosoftAzureBuilder,
    settings: &Variables,
) -> Result<MicrosoftAzureBuilder, String> {
    for (name, value) in settings {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            check_value(name, value)?;
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vars(pairs: &[(&str, &str)]) -> std::collections::btree_map::IntoIter<String, String> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect::<Variables>()
            .into_iter()
    }

    #[test]
    fn values_are_taken_as_people_supply_them() {
        let set = [
            ("AWS_ACCESS_KEY_ID", "id\n"),
            ("AWS_SECRET_ACCESS_KEY", "\u{feff}\"s\"\r\n"),
            ("AWS_REGION", ""),
        ];
        let found = aws(vars(&set)).unwrap();
        let expected = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
            ("AWS_DISABLE_BULK_DELETE", "true"),
        ];
        assert_eq!(found, vars(&expected).collect());
        let refused = check_value("AWS_SESSION_TOKEN", "two\nlines").unwrap_err();
        assert!(refused.contains("AWS_SESSION_TOKEN") && !refused.contains("two"), "{refused}");
    }

    #[test]
    fn secrets_are_read_from_files() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "AccountKey=a2V5\n").unwrap();
        let path = file.path().to_str().unwrap();
        let found = aws(vars(&[("AWS_SECRET_ACCESS_KEY_FILE", path)])).unwrap();
        assert_eq!(found["AWS_SECRET_ACCESS_KEY"], "AccountKey=a2V5");
        let found = azure(vars(&[("AZURE_STORAGE_CONNECTION_STRING_FILE", path)])).unwrap();
        assert_eq!(found["AZURE_STORAGE_ACCOUNT_KEY"], "a2V5");
    }

    #[test]
    fn profiles() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        let credentials = "[default]\naws_access_key_id = a\naws_secret_access_key = b\n\n[backup]\r\n\
                           # aws_access_key_id = old\naws_access_key_id=c\r\naws_secret_access_key=d==\n";
        std::fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
        let config = "[profile backup]\nregion = eu-north-1\n[profile staff]\nsso_session = work\n";
        std::fs::write(home.path().join(".aws/config"), config).unwrap();
        let home = ("HOME", home.path().to_str().unwrap());
        assert_eq!(aws(vars(&[home])).unwrap()["AWS_ACCESS_KEY_ID"], "a");
        let found = aws(vars(&[home, ("AWS_PROFILE", "backup")])).unwrap();
        let values =
            ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION"].map(|name| &*found[name]);
        assert_eq!(values, ["c", "d==", "eu-north-1"]);
        let own = aws(vars(&[home, ("AWS_PROFILE", "typo"), ("AWS_ACCESS_KEY_ID", "e")])).unwrap();
        assert!(own["AWS_ACCESS_KEY_ID"] == "e" && !own.contains_key("AWS_SECRET_ACCESS_KEY"));
        assert!(aws(vars(&[home, ("AWS_PROFILE", "typo")])).unwrap_err().contains("typo"));
        assert!(aws(vars(&[home, ("AWS_PROFILE", "staff")])).unwrap_err().contains("sso_session"));
    }

    #[test]
    fn connection_strings() {
        let read = |text| azure(vars(&[("AZURE_STORAGE_CONNECTION_STRING", text)]));
        let found =
            read("DefaultEndpointsProtocol=https;AccountName=a;AccountKey=a2V5==;EndpointSuffix=example\n");
        let expected = [
            ("AZURE_STORAGE_ACCOUNT_NAME", "a"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5=="),
            ("AZURE_STORAGE_ENDPOINT", "https://a.blob.example"),
        ];
        assert_eq!(found.unwrap(), vars(&expected).collect());
        let found = read("BlobEndpoint=https://b.blob.example/;SharedAccessSignature=sv=1&sig=x").unwrap();
        let names = ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_ENDPOINT"];
        assert_eq!(names.map(|name| &*found[name]), ["b", "sv=1&sig=x", "https://b.blob.example"]);
        assert!(read("AccountName=a").unwrap_err().contains("AccountKey"));
    }
}
