//! [`Times`], which reads the values for time columns by the options of an endpoint (P43).
//!
//! The server gets each time in ISO 8601, and never the sender's text.

use fleetline_routes::setting::{DateOrder, Postgres, SERVER_ZONE};
use fleetline_routes::{Output, parse_time_zone};
use fleetline_values::time::{self, InvalidTime, Time, TimeReader};
use tokio_postgres::Client;

use crate::endpoints::conversion::time_reader;

/// The types of time columns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeColumn {
    Timestamptz,
    Timestamp,
    Date,
}

/// How an endpoint reads times.
#[derive(Clone, Default)]
pub(crate) struct Times {
    reader: TimeReader,
    /// Whether the server's zone applies, and isn't in `reader`.
    lacks_server_zone: bool,
    lacks_server_order: bool,
    has_local_timestamps: bool,
}

impl Times {
    pub(crate) fn of(setting: &Postgres) -> Result<Times, String> {
        Ok(Times {
            reader: time_reader(&setting.time_zone, setting.date_order)?,
            lacks_server_zone: setting.time_zone == SERVER_ZONE,
            lacks_server_order: setting.date_order == DateOrder::Server,
            has_local_timestamps: setting.local_timestamps,
        })
    }

    /// Asks the server for what the endpoint leaves to it.
    pub(super) async fn read_session(&mut self, client: &Client) -> Result<(), tokio_postgres::Error> {
        if self.lacks_server_zone || self.lacks_server_order {
            let query = "SELECT current_setting('TimeZone'), current_setting('DateStyle')";
            let row = client.query_typed_one(query, &[]).await?;
            self.set_session(row.try_get(0)?, row.try_get(1)?);
        }
        Ok(())
    }

    pub(super) fn set_session(&mut self, zone: &str, date_style: &str) {
        // PostgreSQL gives the sign of a bare offset the opposite meaning.
        if self.lacks_server_zone && !zone.starts_with(['+', '-']) {
            self.reader.zone = parse_time_zone(zone);
            self.lacks_server_zone = self.reader.zone.is_none();
        }
        if std::mem::take(&mut self.lacks_server_order) {
            let orders = [("DMY", time::DateOrder::DayFirst), ("MDY", time::DateOrder::MonthFirst)];
            self.reader.date_order =
                orders.into_iter().find(|(name, _)| date_style.ends_with(name)).map(|(_, order)| order);
        }
    }

    /// The time that a value of this output stands for.
    pub(super) fn read(&self, text: &str, output: &Output) -> Result<Time, InvalidTime> {
        self.reader.read(text, output.message.enqueued.0)
    }

    /// The JSON string that a column gets.
    pub(super) fn json(
        &self,
        column: TimeColumn,
        text: &str,
        output: &Output,
    ) -> Result<String, &'static str> {
        let time = self.read(text, output).map_err(InvalidTime::reason)?;
        Ok(match column {
            // This is the day that the sender has written, which can differ from the day in UTC.
            TimeColumn::Date => format!("\"{}\"", time.written.date()),
            TimeColumn::Timestamp if self.has_local_timestamps => format!("\"{}\"", time.written),
            // The server applies a zone that only it knows, such as `localtime`.
            TimeColumn::Timestamptz if self.lacks_server_zone && !time.has_offset => {
                format!("\"{}\"", time.written)
            }
            TimeColumn::Timestamp if self.lacks_server_zone && !time.has_offset => {
                return Err("the server's time zone is unknown to the hub: name the zone in timeZone");
            }
            TimeColumn::Timestamptz | TimeColumn::Timestamp => format!("\"{}Z\"", time.utc),
        })
    }
}
