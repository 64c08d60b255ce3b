//! What a column gets if a row lacks its field. With that, rows with different fields can share a statement.

use std::collections::BTreeMap;

use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

/// The default of each column as an expression. It is empty for null.
///
/// It is null if a statement can't repeat the default: for views, domains and identity columns, and if the default names a
/// sequence, a function or a type of the user. Naming those can need privileges that the default itself doesn't need.
const DEFAULTS: &str = "SELECT attname::text, CASE \
    WHEN relkind NOT IN ('r', 'p') OR attidentity <> '' OR typtype = 'd' THEN NULL \
    WHEN NOT atthasdef THEN '' \
    WHEN typnamespace = 'pg_catalog'::regnamespace THEN (\
    SELECT format('(%s)::%s', pg_get_expr(adbin, adrelid), format_type(atttypid, -1)) FROM pg_attrdef \
    WHERE adrelid = attrelid AND adnum = attnum AND NOT EXISTS (\
    SELECT 1 FROM pg_depend WHERE classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND deptype = 'n')) END \
    FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid JOIN pg_type ON pg_type.oid = atttypid \
    WHERE attrelid = $1::regclass AND attnum > 0";

/// The known defaults of a table's columns. `None` stands for null.
#[derive(Default)]
pub(super) struct Defaults(pub(super) BTreeMap<String, Option<String>>);

impl Defaults {
    /// Reads the catalog. `table` must be quoted.
    pub(super) async fn read(client: &Client, table: &str) -> Result<Defaults, tokio_postgres::Error> {
        let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&table, Type::TEXT)];
        let mut defaults = BTreeMap::new();
        for row in client.query_typed(DEFAULTS, &parameters).await? {
            if let Some(expression) = row.try_get::<_, Option<String>>(1)? {
                defaults.insert(row.try_get(0)?, Some(expression).filter(|text| !text.is_empty()));
            }
        }
        Ok(Defaults(defaults))
    }

    /// Whether a statement can name this column for a row that lacks its field.
    pub(super) fn is_known(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The column's default, if it is known and not null.
    pub(super) fn expression(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_deref()
    }
}
