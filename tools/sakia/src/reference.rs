//! `sakia settings` and `sakia metrics`: print docs/CONFIGURATION.md and docs/METRICS.md, or the rows of their tables.

use sakia_cli::error::CliError;
use sakia_cli::{OutputArgs, output};
use serde_json::{Map, Value};

use crate::starvation::StarvationMetrics;
use crate::{drive_metrics, process_metrics};

pub(crate) const SETTINGS_EXAMPLES: &str = "\
Examples:
  # Look up the keys of the remote WAL.
  sakia settings | grep remote.wal
  # Print the default of one key.
  sakia settings --json | jq -r '.[] | select(.key == \"shards\") | .default'";

pub(crate) const METRICS_EXAMPLES: &str = "\
Examples:
  # Look up the metrics of the remote WAL.
  sakia metrics | grep sakia_wal
  # List the names of all metrics.
  sakia metrics --json | jq -r '.[].name'";

pub(crate) fn print_settings(output: &OutputArgs) -> Result<(), CliError> {
    print(output, sakia_config::reference_markdown())
}

pub(crate) fn print_metrics(output: &OutputArgs) -> Result<(), CliError> {
    let markdown = sakia_broker::server::metrics_reference::markdown(|registry| {
        process_metrics::register(registry);
        drive_metrics::register(registry, &[]);
        drop(StarvationMetrics::new(registry));
    });
    print(output, markdown)
}

fn print(output: &OutputArgs, markdown: String) -> Result<(), CliError> {
    output::print(output.format(), &table_rows(&markdown), || markdown)
}

/// Returns an object for each row of the tables, with a field for each column and one for the heading above the table.
fn table_rows(markdown: &str) -> Value {
    let mut rows = Vec::new();
    let mut section = "";
    let mut columns = Vec::new();
    for line in markdown.lines() {
        let Some(row) = line.strip_prefix('|').and_then(|row| row.strip_suffix('|')) else {
            section = line.strip_prefix('#').map_or(section, |heading| heading.trim_start_matches(['#', ' ']));
            columns.clear();
            continue;
        };
        let cells = row.split('|').map(|cell| cell.trim().replace('`', ""));
        if columns.is_empty() {
            columns = cells.map(|title| title.to_lowercase().replace(' ', "_")).collect();
        } else if !row.starts_with(" ---") {
            let values = cells.map(|cell| if cell == "–" { Value::Null } else { cell.into() });
            let mut fields: Map<String, Value> = columns.iter().cloned().zip(values).collect();
            fields.insert("section".to_owned(), section.into());
            rows.push(Value::Object(fields));
        }
    }
    rows.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_keys_become_objects() {
        let rows = table_rows(&sakia_config::reference_markdown());
        let node_id = rows.as_array().unwrap().iter().find(|row| row["key"] == "node.id").unwrap();
        assert_eq!((&node_id["default"], node_id["update_mode"].as_str()), (&Value::Null, Some("read-only")));
        assert!(node_id["section"].as_str().is_some_and(|section| !section.is_empty()));
    }
}
