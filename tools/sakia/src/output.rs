//! Prints the output of commands as tables or JSON.

use serde_json::Value;

use crate::error::CliError;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    Text,
    Json,
}

/// Prints `value` as JSON, or the result of `text`. A closed pipe, as with `| head`, is not an error.
pub(crate) fn print(form: OutputFormat, value: &Value, text: impl FnOnce() -> String) -> Result<(), CliError> {
    let out = match form {
        OutputFormat::Json => format!("{value:#}\n"),
        OutputFormat::Text => text(),
    };
    write(&out)
}

pub(crate) fn write(text: &str) -> Result<(), CliError> {
    use std::io::Write;
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(CliError::failed(error)),
        _ => Ok(()),
    }
}

/// Formats rows with aligned columns. The first row is the header.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        out.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        out.push('\n');
    }
    out
}

/// Converts cells to a table row.
pub(crate) fn row<const N: usize>(cells: [&dyn ToString; N]) -> Vec<String> {
    cells.iter().map(|cell| cell.to_string()).collect()
}

/// Formats an optional value, using a dash for `None`.
pub(crate) fn or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "–".to_owned(), |value| value.to_string())
}

/// Formats numbers as a comma-separated list.
pub(crate) fn list(numbers: &[i32]) -> String {
    numbers.iter().map(i32::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let rows = [row([&"topic", &"leader"]), row([&"a-long-name", &1])];
        assert_eq!(table(&rows), "topic        leader\na-long-name  1\n");
    }
}
