//! Finds out how much of the schema a database has.

use super::{SCRIPT, VERSION};

/// An SQL expression for the parts that the database has, one per line. The catalogs are readable without any grant.
pub(in crate::store::postgres) const INSTALLED_PARTS: &str = "(
    SELECT string_agg(part, chr(10)) FROM pg_catalog.pg_namespace AS schema, LATERAL (
        SELECT 'routine ' || proname FROM pg_catalog.pg_proc WHERE pronamespace = schema.oid
        UNION ALL
        SELECT 'table ' || relname FROM pg_catalog.pg_class WHERE relnamespace = schema.oid AND relkind = 'r'
        UNION ALL
        SELECT 'primary key of ' || relname
        FROM pg_catalog.pg_constraint JOIN pg_catalog.pg_class ON pg_class.oid = conrelid
        WHERE connamespace = schema.oid AND contype = 'p'
    ) AS parts (part)
    WHERE nspname = 'distlock'
)";

/// How much of the schema a database has. The view does not count, because no lock needs it.
#[derive(PartialEq, Eq)]
pub(in crate::store::postgres) enum SchemaState {
    /// The schema does not exist, or is empty.
    Absent,
    /// The parts that all versions share are complete, but this version is not installed.
    Outdated,
    Current,
    /// These parts are missing.
    Damaged(Vec<String>),
}

impl SchemaState {
    /// Takes the values of [`INSTALLED_PARTS`] and [`IS_CURRENT`](super::IS_CURRENT).
    pub(in crate::store::postgres) fn new(installed_parts: &str, is_current: bool) -> Self {
        let is_installed = |part: &String| installed_parts.lines().any(|installed| installed == part);
        let all = parts_of(SCRIPT);
        if !all.iter().any(is_installed) {
            return Self::Absent;
        }
        let suffix = format!("_{VERSION}");
        let has_this_version = all.iter().any(|part| part.ends_with(&suffix) && is_installed(part));
        let is_needed = |part: &String| has_this_version || !part.ends_with(&suffix);
        let missing: Vec<_> = all.into_iter().filter(|part| is_needed(part) && !is_installed(part)).collect();
        match (missing.is_empty(), is_current) {
            (true, true) => Self::Current,
            (true, false) => Self::Outdated,
            (false, _) => Self::Damaged(missing),
        }
    }
}

/// Returns the parts that a script creates, in its order, and named as in [`INSTALLED_PARTS`].
fn parts_of(script: &str) -> Vec<String> {
    let statements = script.lines().filter(|line| line.starts_with("CREATE "));
    let mut parts = Vec::new();
    for (command, rest) in statements.filter_map(|line| line.split_once(" distlock.")) {
        let name = rest.split([' ', '(']).next().unwrap_or(rest);
        if command.ends_with("TABLE IF NOT EXISTS") {
            parts.extend([format!("table {name}"), format!("primary key of {name}")]);
        } else if command.ends_with("FUNCTION") || command.ends_with("PROCEDURE") {
            parts.push(format!("routine {name}"));
        }
    }
    parts
}
