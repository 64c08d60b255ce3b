//! Keeps one row for each key. Each column has the value of the newest message that has its field.
//!
//! The *version* of a message is its enqueued time, its partition, its offset and the output's index. The time comes first,
//! because it is comparable across partitions and restores, and never goes back within a partition. Its *stamp* is the whole part
//! and the fraction of `timeField`, or two zeros, followed by the version.
//!
//! | Elements of `fleetline_version` | Content |
//! |---|---|
//! | 1 to 4 | The version of the row's newest message. A row that release 0.4.0 wrote has only these. |
//! | 5 to 10 | The stamp of the columns that aren't null and have no entry. It is that of the row before it had entries. |
//! | Seven for each written column | Its entry: the ID of the column, and the stamp of its value. They are sorted by ID. |
//!
//! Invariant: no message replaces a value with a later stamp, whatever the order, the batches and the repeats of delivery are.
//! A stamp that a wrong clock has made doesn't count: such a message is refused, and such a stored row is replaced.

use fleetline_routes::setting::{Postgres, VERSION_COLUMN};
use fleetline_routes::{JsonText, Output};

use super::columns::Columns;
use super::quote;
use super::times::Times;

/// No stamp is earlier, and all IDs of columns are smaller than its first element.
const EARLIEST: &str = "'{-4000000000000000000,0,0,0,0,0}'::bigint[]";
/// The version of a row that someone else has written.
const NO_VERSION: &str = "'{0,0,0,0}'";
/// A time that is more than this after its enqueued time comes from a wrong clock. A day covers local times that are sent as UTC.
const AHEAD_SECONDS_MAX: u64 = 24 * 60 * 60;

/// The key of a table with the latest values.
pub(crate) struct Upsert {
    key: Vec<String>,
    /// A column that decides before the version which message is newer.
    time: Option<String>,
}

/// The version of an output, as a JSON array.
pub(super) fn version(output: &Output) -> String {
    let message = &output.message;
    format!("[{},{},{},{}]", message.enqueued.0, message.partition.0, message.offset.0, output.index)
}

/// A hash of the name, because the numbers of columns change when a table is dumped and restored.
fn column_id(name: &str) -> i64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    let bits = digest.as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    i64::MIN + (bits >> 2).cast_signed()
}

/// The stamp in the entry of the stored row for the column `id`, or null.
fn stored_stamp(id: &str) -> String {
    let at = format!("array_position(stored.{VERSION_COLUMN}, {id})");
    format!("stored.{VERSION_COLUMN}[{at} + 1 : {at} + 6]")
}

impl Upsert {
    /// `None` if the endpoint only inserts.
    pub(crate) fn of(setting: &Postgres) -> Option<Upsert> {
        let time = Some(setting.time_field.clone()).filter(|name| !name.is_empty());
        (!setting.upsert_key.is_empty()).then(|| Upsert { key: setting.upsert_key.clone(), time })
    }

    /// Checks that a selected object has its key and its time. A null would match no row, and add a new row each time.
    fn check_key(&self, selected: Option<&JsonText>) -> Result<(), String> {
        let is_missing = |name: &&String| {
            selected.and_then(|selected| selected.member(name)).is_none_or(JsonText::is_null)
        };
        let missing = self.time.iter().chain(&self.key).find(is_missing);
        missing.map_or(Ok(()), |name| Err(format!("the message has no value for the column {name:?}")))
    }

    /// Checks the key and the time of an output's selected object. A time in the future would keep all later messages from its row.
    pub(crate) fn check_row(
        &self,
        selected: Option<&JsonText>,
        times: &Times,
        output: &Output,
    ) -> Result<(), String> {
        self.check_key(selected)?;
        let Some(name) = &self.time else { return Ok(()) };
        // The column can also hold a counter, which isn't a time.
        let time = selected.and_then(|selected| times.read(&selected.member(name)?.unquoted()?, output).ok());
        let latest_ms = output.message.enqueued.0 + AHEAD_SECONDS_MAX * 1000;
        match time.filter(|time| time.unix_ms().is_some_and(|time_ms| time_ms > latest_ms)) {
            Some(time) => Err(format!(
                "the column {name:?} has the time {}Z, which is more than a day after the message arrived: correct the sender's clock",
                time.utc
            )),
            None => Ok(()),
        }
    }

    /// An SQL condition: the stored row has a time that [`Upsert::check_row`] refuses. Earlier releases have stored such rows.
    fn has_wrong_clock(&self, types: &Columns) -> Option<String> {
        let name = self.time.as_ref()?;
        let seconds = types.as_seconds(name, &format!("stored.{}", quote(name)))?;
        Some(format!(
            "({seconds} > nullif(stored.{VERSION_COLUMN}[1], 0) / 1e3 + {AHEAD_SECONDS_MAX}) IS TRUE"
        ))
    }

    /// The first two elements of a stamp, for the row with this alias. `None` if the type of the time column has no such form.
    fn time_of(&self, row: &str, types: &Columns) -> Option<String> {
        let name = self.time.as_ref()?;
        let time = format!(
            "least(greatest({}, -4e18), 4e18)",
            types.as_numeric(name, &format!("{row}.{}", quote(name)))?
        );
        Some(format!("ARRAY[floor({time}), floor(({time} - floor({time})) * 1e9)]::bigint[]"))
    }

    /// The statement that stores the rows of `source`, which all have these columns and a version. `table` must be quoted.
    ///
    /// One statement can't change a row twice, so it takes the newest row of each key. All statements lock keys in one order.
    pub(super) fn statement(&self, table: &str, columns: &[String], types: &Columns, source: &str) -> String {
        let is_value = |name: &&String| !self.key.contains(name) && self.time.as_ref() != Some(name);
        let mut values: Vec<(i64, String)> =
            columns.iter().filter(is_value).map(|name| (column_id(name), quote(name))).collect();
        values.sort();
        let list = |form: &dyn Fn(i64, &str) -> String| {
            values.iter().map(|(id, name)| form(*id, name)).collect::<Vec<_>>()
        };
        let ids = format!("'{{{}}}'::bigint[]", list(&|id, _| id.to_string()).join(","));
        let time_of = |row: &str| self.time_of(row, types).unwrap_or_else(|| "'{0,0}'::bigint[]".to_owned());
        let (time, version) = (self.time.as_deref().map(quote), VERSION_COLUMN);
        let order = |row: &str| {
            let version = format!("{row}.{version}[1:4]");
            time.iter().map(|time| format!("{row}.{time}")).chain([version]).collect::<Vec<_>>()
        };

        let quoted = |names: &[String]| names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ");
        let (key, columns) = (quoted(&self.key), quoted(columns));
        let insert = format!(
            "INSERT INTO {table} AS stored ({columns}, {version}) SELECT DISTINCT ON ({key}) {columns}, \
             sent.{version} || {EARLIEST} || \
             ARRAY(SELECT unnest(written.id || {} || sent.{version}) FROM unnest({ids}) AS written (id)) \
             FROM {source} AS sent ORDER BY {key}, {} DESC",
            time_of("sent"),
            order("sent").join(" DESC, ")
        );

        // A row that someone else has written has no version, and the comparison is then null.
        let is_newest =
            format!("(({}) > ({})) IS NOT TRUE", order("stored").join(", "), order("excluded").join(", "));
        let is_newest = match self.has_wrong_clock(types) {
            Some(is_wrong) => format!("({is_newest} OR {is_wrong})"),
            None => is_newest,
        };
        let stored_version = format!("coalesce(stored.{version}[1:4], {NO_VERSION})");
        let earlier_stamp = format!(
            "CASE WHEN cardinality(stored.{version}) > 4 THEN stored.{version}[5:10] ELSE {} || {stored_version} END",
            time_of("stored")
        );
        let stamp = format!("excluded.{version}[12:17]");
        // If stamps lack the time, an older message only fills the columns that no message has written.
        let rank = if time.is_some() && self.time_of("sent", types).is_none() { EARLIEST } else { &stamp };
        let replaced = format!(
            "ARRAY(SELECT written.id FROM unnest({ids}, ARRAY[{}]::boolean[]) AS written (id, is_set) WHERE {is_newest} \
             OR (coalesce({}, CASE WHEN written.is_set THEN {earlier_stamp} END) > {rank}) IS NOT TRUE)",
            list(&|_, name| format!("stored.{name} IS NOT NULL")).join(", "),
            stored_stamp("written.id")
        );
        let entries = format!(
            "ARRAY(SELECT unnest(entries.entry) FROM (SELECT stored.{version}[kept.at : kept.at + 6] AS entry \
             FROM generate_series(11, cardinality(stored.{version}), 7) AS kept (at) \
             WHERE stored.{version}[kept.at] <> ALL (replaced.ids) \
             UNION ALL SELECT unnest(replaced.ids) || {stamp} ORDER BY 1) AS entries)"
        );
        let choice =
            |test: &str, name: &str| format!("CASE WHEN {test} THEN excluded.{name} ELSE stored.{name} END");
        let mut targets = list(&|_, name| name.to_owned());
        let mut changes = list(&|id, name| choice(&format!("'{id}' = ANY (replaced.ids)"), name));
        targets.extend(time.iter().cloned().chain([version.to_owned()]));
        changes.extend(time.iter().map(|time| choice(&is_newest, time)));
        changes.push(format!(
            "CASE WHEN {is_newest} THEN excluded.{version}[1:4] ELSE {stored_version} END || {earlier_stamp} || {entries}"
        ));
        // `OFFSET 0` keeps the planner from computing the list again for each column.
        format!(
            "{insert} ON CONFLICT ({key}) DO UPDATE SET ({}) = (SELECT {} FROM (SELECT {replaced} AS ids OFFSET 0) AS replaced) \
             WHERE {is_newest} OR cardinality({replaced}) > 0",
            targets.join(", "),
            changes.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tables have these IDs, so they must never change.
    #[test]
    fn the_id_of_a_column_is_pinned() {
        assert_eq!(column_id("kw"), -8_930_896_250_058_020_022);
    }
}
