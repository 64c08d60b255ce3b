//! Reads and stores a setting for `hub settings show` and `set`.
//!
//! That is normally a REST request. If the IP rules block this machine, the setting `access` is reached with the context's
//! certificate instead, so that an administrator can undo those rules.

use fleetline_client::Admin;
use fleetline_settings::Setting;
use fleetline_settings::definitions::access::ACCESS;
use http::Method;
use serde::Deserialize;
use serde_json::Value;

use super::{Stored, place, read, settled};
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs};

/// The way in which a setting was read.
pub(super) enum Channel {
    Https,
    Native(Admin),
}

/// What the hub says about a change.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Effects {
    /// Who has gained and lost access.
    pub(super) access: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Channel {
    pub(super) async fn open(rest: &mut Rest, setting: &Setting) -> Result<(Channel, Stored), CliError> {
        let error = match read(rest, setting).await {
            Ok(stored) => return Ok((Channel::Https, stored)),
            Err(error) => error,
        };
        // A command that names a policy must not get the permissions of the certificate.
        let context = rest
            .hub()
            .context
            .clone()
            .filter(|_| setting.name == ACCESS.name && rest.hub().is_default_policy);
        let Some(context) = context else { return Err(error) };
        let native = async {
            let admin = ContextArgs { context }.admin().await.ok()?;
            let mut found: Value = admin.access_setting().await.ok()?.parse().ok()?;
            Some((
                Channel::Native(admin),
                Stored { version: found["version"].as_u64()?, value: found["value"].take() },
            ))
        };
        let opened = native.await.ok_or(error)?;
        progress!("the request over HTTPS has failed, so this command uses the context's certificate");
        Ok(opened)
    }

    /// Replaces a version of the setting.
    pub(super) async fn store(
        &self,
        rest: &mut Rest,
        setting: &Setting,
        Stored { value, version }: &Stored,
    ) -> Result<Effects, CliError> {
        if let Channel::Native(admin) = self {
            admin.set_access_setting(&value.to_string(), *version).await?;
            return Ok(Effects::default());
        }
        let call = Call::new(Method::PUT, &place(setting))
            .query("report", "true")
            .json(value)
            .if_match(&version.to_string())?;
        let reply = rest.call(call).await?;
        settled(rest, setting, version + 1).await;
        Ok(serde_json::from_slice(&reply.body).unwrap_or_default())
    }
}
