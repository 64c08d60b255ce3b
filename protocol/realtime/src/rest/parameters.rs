//! The query parameters of a back end's request.

use super::{ApiVersion, RestError};
use crate::limits::{EXCLUDED_MAX, LISTED_MAX};
use crate::names::HubName;
use crate::query;

/// The parameters that some call has; others are passed over.
#[derive(Clone, Debug, Default)]
pub(super) struct Parameters {
    api_version: Option<String>,
    application: Option<String>,
    pub(super) reason: Option<String>,
    pub(super) ttl_secs: Option<u64>,
    pub(super) excluded: Vec<String>,
    pub(super) user: Option<String>,
    pub(super) minutes: Option<u64>,
    pub(super) page_size: Option<usize>,
    pub(super) top: Option<u64>,
    pub(super) continuation: Option<String>,
}

impl Parameters {
    pub(super) fn read(raw_query: &str) -> Result<Parameters, RestError> {
        let mut read = Parameters::default();
        for (name, value) in query::pairs(raw_query) {
            let text = || Some(value.to_string()).filter(|text| !text.is_empty());
            match &*name.to_ascii_lowercase() {
                "api-version" => read.api_version = text(),
                "application" => read.application = text(),
                "reason" => read.reason = text(),
                "ttl" => read.ttl_secs = Some(number(&value, "ttl", 0, u64::MAX)?),
                "userid" => read.user = text(),
                "minutestoexpire" => {
                    read.minutes = Some(number(&value, "minutesToExpire", 1, u64::MAX)?);
                }
                "maxpagesize" => {
                    let size = number(&value, "maxpagesize", 1, LISTED_MAX as u64)?;
                    read.page_size = Some(size as usize);
                }
                "top" => read.top = Some(number(&value, "top", 1, u64::MAX)?),
                "continuationtoken" => read.continuation = text(),
                "excluded" if read.excluded.len() < EXCLUDED_MAX => read.excluded.push(value.into_owned()),
                "excluded" => return Err(RestError::Parameter { name: "excluded" }),
                _ => {}
            }
        }
        Ok(read)
    }

    pub(super) fn api_version(&self) -> Result<ApiVersion, RestError> {
        match self.api_version.as_deref() {
            Some("2022-06-01" | "2022-11-01") => Ok(ApiVersion::V20220601),
            Some("2024-12-01") => Ok(ApiVersion::V20241201),
            _ => Err(RestError::ApiVersion),
        }
    }

    pub(super) fn hub(&self, hub: &str) -> Result<HubName, RestError> {
        match &self.application {
            Some(application) => Ok(HubName::of_application(application, hub)?),
            None => Ok(HubName::parse(hub)?),
        }
    }
}

fn number(text: &str, name: &'static str, least: u64, most: u64) -> Result<u64, RestError> {
    let number = text.parse().ok().filter(|number| (least..=most).contains(number));
    number.ok_or(RestError::Parameter { name })
}
