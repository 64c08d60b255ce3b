//! Signs each request to a bucket or container with the keys that its files hold at that time (P45).
//!
//! `credentials` reads the files, and `fleetline_outbound::reload` decides when. Only keys follow the files: the endpoint, the
//! region and the account stay. Files that lose their keys never lead to the cloud's metadata service.
//!
//! Not here: the token files of workload identities, which `object_store` reads again by itself.

use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_outbound::reload::{FileWatch, Reloading};
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::azure::{AzureCredentialProvider, MicrosoftAzureBuilder};
use object_store::{CredentialProvider, StaticCredentialProvider};

use super::credentials::{self, SECRETS, Variables};
use super::http_client::Connector;
use super::retrying::RetryLimits;

/// How often the files are read. A secret store may revoke the previous key at once.
const INTERVAL: Duration = Duration::from_secs(1);

type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

/// The keys of a bucket, if they come from files. `settings` is what [`credentials::aws`] has made of `environment`.
pub(super) fn aws(environment: Variables, settings: Variables) -> Option<AwsCredentialProvider> {
    let is_from_profile = value(&environment, "AWS_ACCESS_KEY_ID").is_none();
    if !(is_from_profile || has_secret_file(&environment, "AWS_")) || has_pipe(&environment, "AWS_") {
        return None;
    }
    following(settings, move || credentials::aws(environment.clone().into_iter()), aws_keys)
}

/// The keys of a container, if they come from files. `settings` is what [`credentials::azure`] has made of `environment`.
pub(super) fn azure(environment: Variables, settings: Variables) -> Option<AzureCredentialProvider> {
    if !has_secret_file(&environment, "AZURE_") || has_pipe(&environment, "AZURE_") {
        return None;
    }
    following(settings, move || credentials::azure(environment.clone().into_iter()), azure_keys)
}

fn value<'a>(environment: &'a Variables, name: &str) -> Option<&'a str> {
    fleetline_saved::value(environment.get(name)?)
}

fn has_secret_file(environment: &Variables, prefix: &str) -> bool {
    SECRETS
        .iter()
        .any(|name| name.starts_with(prefix) && value(environment, &format!("{name}_FILE")).is_some())
}

/// A pipe can be read only once.
fn has_pipe(environment: &Variables, prefix: &str) -> bool {
    let names = environment.keys().filter(|name| name.starts_with(prefix) && name.ends_with("_FILE"));
    let mut files = names.filter_map(|name| std::fs::metadata(value(environment, name)?).ok());
    files.any(|file| file.file_type().is_fifo())
}

/// `None` if the first settings have no usable keys. The store's builder then finds other credentials, or reports the error.
fn following<C: std::fmt::Debug + Send + Sync + 'static>(
    settings: Variables,
    read: impl Fn() -> Result<Variables, String> + Send + 'static,
    parse: fn(&Variables) -> Result<Provider<C>, String>,
) -> Option<Provider<C>> {
    let first = parse(&settings).ok()?;
    let watch = FileWatch::new("the keys of the object store");
    Some(Arc::new(Current(Reloading::start(watch, INTERVAL, (settings, first), read, parse))))
}

fn aws_keys(settings: &Variables) -> Result<AwsCredentialProvider, String> {
    let mut secrets = settings.iter().filter(|(name, _)| SECRETS.contains(&name.as_str()));
    secrets.try_for_each(|(name, text)| credentials::check_value(name, text))?;
    let required = |name: &str| settings.get(name).cloned().ok_or_else(|| format!("{name} is missing"));
    Ok(Arc::new(StaticCredentialProvider::new(AwsCredential {
        key_id: required("AWS_ACCESS_KEY_ID")?,
        secret_key: required("AWS_SECRET_ACCESS_KEY")?,
        token: settings.get("AWS_SESSION_TOKEN").or(settings.get("AWS_TOKEN")).cloned(),
    })))
}

/// Only a finished store shows which of the many kinds of credentials the library has chosen. It sends no request.
fn azure_keys(settings: &Variables) -> Result<AzureCredentialProvider, String> {
    let builder = credentials::configure_azure(MicrosoftAzureBuilder::new(), settings)?;
    let store =
        builder.with_http_connector(Connector(RetryLimits::DEVICE)).with_container_name("unused").build();
    Ok(store.map_err(|error| error.to_string())?.credentials().clone())
}

/// Asks the provider that was made from the latest files.
#[derive(Debug)]
struct Current<C>(Reloading<Provider<C>>);

#[async_trait]
impl<C: std::fmt::Debug + Send + Sync + 'static> CredentialProvider for Current<C> {
    type Credential = C;

    async fn get_credential(&self) -> object_store::Result<Arc<C>> {
        let provider = self.0.get();
        provider.get_credential().await
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use object_store::azure::AzureCredential;

    use super::*;

    fn naming(variable: &str, file: &Path) -> Variables {
        Variables::from([(variable.to_owned(), file.display().to_string())])
    }

    async fn wait_for<C: 'static>(keys: &Provider<C>, is_expected: impl Fn(&C) -> bool) {
        while !is_expected(&*keys.get_credential().await.unwrap()) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    #[tokio::test]
    async fn a_bucket_follows_its_profile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |token: &str| {
            let profile =
                format!("[default]\naws_access_key_id=a\naws_secret_access_key=b\naws_session_token={token}");
            std::fs::write(file.path(), profile).unwrap();
        };
        write("first");
        let environment = naming("AWS_SHARED_CREDENTIALS_FILE", file.path());
        let settings = credentials::aws(environment.clone().into_iter()).unwrap();
        let keys = aws(environment, settings).unwrap();
        assert_eq!(keys.get_credential().await.unwrap().token.as_deref(), Some("first"));
        write("second");
        wait_for(&keys, |found| found.token.as_deref() == Some("second")).await;
        assert!(aws_keys(&Variables::new()).is_err(), "an emptied profile replaces no keys");
    }

    #[tokio::test]
    async fn a_container_follows_its_connection_string() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "AccountName=a;AccountKey=a2V5").unwrap();
        let environment = naming("AZURE_STORAGE_CONNECTION_STRING_FILE", file.path());
        let settings = credentials::azure(environment.clone().into_iter()).unwrap();
        let keys = azure(environment, settings).unwrap();
        assert!(matches!(*keys.get_credential().await.unwrap(), AzureCredential::AccessKey(_)));
        std::fs::write(file.path(), "AccountName=a;SharedAccessSignature=sv=1&sig=x").unwrap();
        wait_for(&keys, |found| matches!(found, AzureCredential::SASToken(_))).await;
    }
}
