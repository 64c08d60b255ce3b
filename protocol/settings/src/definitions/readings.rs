//! The options that say how a message becomes readings. Alarm rules and history requests have them.

use fleetline_query::{Expression, InvalidQuery};

use super::routing::{Decode, InvalidField, ParsedRoute, Route, Source};

/// A blank text is an option that isn't set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MappingOptions {
    /// Whether the messages come from MQTT topics, which have no twin.
    pub is_for_topics: bool,
    /// The decoder of the body.
    pub decode: Option<Decode>,
    /// The items that are readings, as in a route.
    pub each: String,
    /// An expression whose value names the sensor of a reading.
    pub series: String,
    /// An expression for the time of a reading, or [`DEVICE_TIME`](super::routing::DEVICE_TIME).
    pub time: String,
}

impl MappingOptions {
    /// Parses an expression over a reading. A blank text gives `None`.
    ///
    /// # Errors
    /// As for the condition of a route.
    pub fn parse_expression(&self, text: &str) -> Result<Option<Expression>, InvalidQuery> {
        let parsed = ParsedRoute::new(&Route { condition: text.to_owned(), ..self.route() });
        parsed.map(|parsed| parsed.condition).map_err(|invalid| invalid.error)
    }

    fn route(&self) -> Route {
        let source = if self.is_for_topics { Source::Topics } else { Source::DeviceMessages };
        Route { source, each: self.each.clone(), ..Route::default() }
    }
}

/// The expressions of [`MappingOptions`].
#[derive(Clone, Debug, Default)]
pub struct ParsedMapping {
    /// See [`MappingOptions::each`].
    pub each: Option<Expression>,
    /// See [`MappingOptions::series`].
    pub series: Option<Expression>,
    /// See [`MappingOptions::time`].
    pub time: Option<Expression>,
}

impl ParsedMapping {
    /// Parses the options.
    ///
    /// # Errors
    /// For the first invalid option.
    pub fn new(options: &MappingOptions) -> Result<ParsedMapping, InvalidField> {
        let ParsedRoute { each, time, .. } =
            ParsedRoute::new(&Route { time: options.time.clone(), ..options.route() })?;
        let series = options
            .parse_expression(&options.series)
            .map_err(|error| InvalidField { field: "series", error })?;
        Ok(ParsedMapping { each, series, time })
    }
}
