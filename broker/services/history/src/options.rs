//! [`Options`], the parts of a query that turn messages into readings.

use fleetline_access::route::Query as Parameters;
use fleetline_hub::http::rest::RestError;
use fleetline_routes::readings::{DEVICE_TIME, Mapping, MappingOptions};
use fleetline_routes::setting::Decode;
use serde::{Deserialize, Serialize};

use crate::query::{choice, given};
use crate::subject::Subject;
use crate::time_zone::Calendar;

/// How messages become readings, and how those are shown. An empty text is an option that isn't set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    pub(crate) decode: Option<Decode>,
    pub(crate) each: String,
    pub(crate) series: String,
    pub(crate) time: String,
    pub(crate) time_zone: String,
    pub(crate) is_by_series: bool,
    /// Whether steps also count booleans and quoted numbers.
    pub(crate) has_all_numbers: bool,
    pub(crate) lists_fields: bool,
    pub(crate) is_spreadsheet: bool,
}

impl Options {
    /// Reads and checks the parameters.
    pub(crate) fn parse(
        parameters: &Parameters,
        subject: &Subject,
        is_spreadsheet: bool,
    ) -> Result<Options, RestError> {
        let expression = |name: &str| {
            let text = parameters.form(name).unwrap_or_default().trim();
            if text.to_ascii_lowercase().contains("$twin.") {
                return Err(RestError::invalid(format!(
                    "the parameter {name} can't read $twin, because a message isn't stored with its twin"
                )));
            }
            Ok(text.to_owned())
        };
        let decoders = [("cbor", Decode::Cbor), ("gzip", Decode::Gzip), ("sparkplug", Decode::Sparkplug)];
        let decode =
            given(parameters, "decode").map(|_| choice(parameters, "decode", &decoders)).transpose()?;
        if decode == Some(Decode::Sparkplug) && !matches!(subject, Subject::Topic(_)) {
            return Err(RestError::invalid("the parameter decode can be sparkplug only for a topic"));
        }
        let series = expression("series")?;
        let options = Options {
            decode,
            each: expression("each")?,
            time: expression("time")?,
            time_zone: given(parameters, "timeZone").unwrap_or_default().to_owned(),
            is_by_series: parameters.flag("bySeries")?.unwrap_or(false) || !series.is_empty(),
            series,
            has_all_numbers: choice(parameters, "numbers", &[("strict", false), ("all", true)])?,
            lists_fields: parameters.flag("listFields")?.unwrap_or(false),
            is_spreadsheet,
        };
        options.mapping(subject, decode)?;
        Calendar::new(&options.time_zone)?;
        Ok(options)
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Options::default()
    }

    /// Whether ranges, rows and steps have the device's time.
    pub(crate) fn has_time(&self) -> bool {
        !self.time.is_empty()
    }

    /// Whether a reading has other JSON than the stored body.
    pub(crate) fn replaces_body(&self) -> bool {
        self.decode.is_some() || !self.each.is_empty()
    }

    /// The mapping with this decoder. A list of fields looks for the creation time unless it has another `time`.
    pub(crate) fn mapping(&self, subject: &Subject, decode: Option<Decode>) -> Result<Mapping, RestError> {
        let time = if self.lists_fields && !self.has_time() { DEVICE_TIME } else { &self.time };
        let options = MappingOptions {
            is_for_topics: matches!(subject, Subject::Topic(_)),
            decode,
            each: self.each.clone(),
            series: self.series.clone(),
            time: time.to_owned(),
        };
        Mapping::new(&options).map_err(|invalid| {
            RestError::invalid(format!("the parameter {} is invalid: {}", invalid.field, invalid.error))
        })
    }
}
