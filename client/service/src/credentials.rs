//! The certificates with which a new connection is made (P45).
//!
//! Those of a context directory are read before each connection, and periodically. Missing or invalid files never replace the
//! certificates in use.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::options::{ClientOptions, OptionsError};

pub(crate) struct Credentials {
    /// The context directory, if the client follows its files.
    dir: Option<PathBuf>,
    current: Mutex<Current>,
}

struct Current {
    /// The options that `config` was made from.
    options: ClientOptions,
    config: quinn::ClientConfig,
    /// Counts the changes of the certificates.
    version: u64,
    /// Why the files were unusable at the last read.
    failure: Option<String>,
}

impl Credentials {
    pub(crate) fn new(options: &ClientOptions, dir: Option<PathBuf>) -> Result<Credentials, OptionsError> {
        let current =
            Current { options: options.clone(), config: options.quic()?, version: 0, failure: None };
        Ok(Credentials { dir, current: Mutex::new(current) })
    }

    /// The QUIC settings for a new connection, and the version of their certificates.
    pub(crate) async fn config(self: Arc<Self>) -> (quinn::ClientConfig, u64) {
        if self.dir.is_some() {
            let this = self.clone();
            // It fails only when the runtime shuts down.
            drop(tokio::task::spawn_blocking(move || this.read_again()).await);
        }
        let current = self.current.lock();
        (current.config.clone(), current.version)
    }

    pub(crate) fn replace(
        &self,
        authority_pem: String,
        identity: (String, String),
    ) -> Result<(), OptionsError> {
        if let Some(dir) = &self.dir {
            return Err(OptionsError::Invalid(format!("the certificates are those in {}", dir.display())));
        }
        let found =
            ClientOptions { identity: Some(identity), ..ClientOptions::new(Vec::new(), authority_pem) };
        self.current.lock().adopt(found)
    }

    fn read_again(&self) {
        let Some(dir) = &self.dir else { return };
        let found = ClientOptions::from_context(dir);
        let mut current = self.current.lock();
        let failure = found.and_then(|found| current.adopt(found)).err().map(|error| error.to_string());
        if let Some(reason) = &failure
            && failure != current.failure
        {
            tracing::warn!(context = %dir.display(), "{reason}; the previous certificates stay in use");
        }
        current.failure = failure;
    }
}

impl Current {
    fn adopt(&mut self, found: ClientOptions) -> Result<(), OptionsError> {
        let ClientOptions { authority_pem, identity, .. } = found;
        if identity.is_none() && self.options.identity.is_some() {
            return Err(OptionsError::Invalid("client.pem and client.key are missing".to_owned()));
        }
        if authority_pem != self.options.authority_pem || identity != self.options.identity {
            let options = ClientOptions { authority_pem, identity, ..self.options.clone() };
            self.config = options.quic()?;
            self.options = options;
            self.version += 1;
        }
        Ok(())
    }
}
