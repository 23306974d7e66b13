//! Prints the output of commands as tables or JSON.

use std::iter;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::error::CliError;

static HAS_WRITTEN: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OutputFormat {
    Text,
    Json,
}

/// Prints `value` as JSON, or the result of `text`.
///
/// # Errors
/// Fails if standard output cannot be written. A closed pipe, as with `| head`, is not an error.
pub fn print(form: OutputFormat, value: &Value, text: impl FnOnce() -> String) -> Result<(), CliError> {
    match form {
        OutputFormat::Json => write(&format!("{value:#}\n")),
        OutputFormat::Text => write(&text()),
    }
}

/// Prints one event of a command that runs until it is stopped, as one line of JSON or as `text`. An error may follow.
///
/// # Errors
/// Fails if standard output cannot be written. A closed pipe is not an error.
pub fn print_event(form: OutputFormat, value: &Value, text: &str) -> Result<(), CliError> {
    match form {
        OutputFormat::Json => write_to_stdout(&format!("{value}\n")),
        OutputFormat::Text => write_to_stdout(text),
    }
}

/// Prints the names that were deleted, if there are any, and then fails with the errors for the others.
pub(crate) fn print_deleted(
    form: OutputFormat,
    results: impl IntoIterator<Item = Result<String, CliError>>,
) -> Result<(), CliError> {
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(name) => deleted.push(name),
            Err(error) => errors.push(error),
        }
    }
    if !deleted.is_empty() {
        print(form, &json!({ "deleted": deleted }), || format!("deleted {}\n", printable(&deleted.join(", "))))?;
    }
    CliError::combine(&errors)
}

/// Prints an error as one line of JSON, unless the command has already printed its result.
pub fn print_error(error: &CliError) {
    if !HAS_WRITTEN.load(Ordering::Relaxed) {
        let kind = if matches!(error, CliError::Invalid(_)) { "invalid" } else { "failed" };
        // The caller also reports the error on standard error.
        let _ = write(&format!("{}\n", json!({ "error": { "kind": kind, "message": error.to_string() } })));
    }
}

pub(crate) fn write(text: &str) -> Result<(), CliError> {
    mark_written();
    write_to_stdout(text)
}

fn write_to_stdout(text: &str) -> Result<(), CliError> {
    use std::io::Write;
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(CliError::failed(error)),
        _ => Ok(()),
    }
}

/// Records that standard output has a result, so that an error with `--json` does not add a second document.
pub(crate) fn mark_written() {
    HAS_WRITTEN.store(true, Ordering::Relaxed);
}

/// Escapes the control characters of text that a client or a broker chose, so that it cannot control the terminal.
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() { escaped.extend(character.escape_default()) } else { escaped.push(character) }
    }
    escaped
}

/// Formats rows with aligned columns below a header.
pub(crate) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    table_with_numbers(header, 0..0, rows)
}

/// Like [`table`], with the `numeric` columns aligned to the right.
pub(crate) fn table_with_numbers(
    header: &[&str],
    numeric: Range<usize>,
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let header = header.iter().map(|title| (*title).to_owned()).collect();
    align_columns(iter::once(header).chain(rows), numeric)
}

/// Pads the cells of each column to the same width, and makes them [`printable`].
pub(crate) fn align_columns(rows: impl IntoIterator<Item = Vec<String>>, numeric: Range<usize>) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    let mut out = String::new();
    for row in &rows {
        let cells = row.iter().zip(&widths).enumerate().map(|(column, (cell, width))| {
            if numeric.contains(&column) { format!("{cell:>width$}") } else { format!("{cell:width$}") }
        });
        out.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        out.push('\n');
    }
    out
}

pub(crate) fn row<const N: usize>(cells: [&dyn ToString; N]) -> Vec<String> {
    cells.iter().map(|cell| cell.to_string()).collect()
}

/// Formats an optional value, using a dash for `None`.
pub fn or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "–".to_owned(), |value| value.to_string())
}

/// Joins the first few names, and says how many more there are.
pub(crate) fn first_names(names: &[String]) -> String {
    const SHOWN_MAX: usize = 6;
    let shown = names[..names.len().min(SHOWN_MAX)].join(", ");
    if names.len() > SHOWN_MAX { format!("{shown} and {} more", names.len() - SHOWN_MAX) } else { shown }
}

pub(crate) fn list(numbers: &[i32]) -> String {
    numbers.iter().map(i32::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let header = ["topic", "leader"];
        let rows = [row([&"a-long-name", &1])];
        assert_eq!(table(&header, rows.clone()), "topic        leader\na-long-name  1\n");
        assert_eq!(table_with_numbers(&header, 1..2, rows), "topic        leader\na-long-name       1\n");
    }

    #[test]
    fn cells_cannot_control_the_terminal_or_forge_rows() {
        let rows = [row([&"\x1b[2J\n", &1])];
        assert_eq!(table(&["user", "id"], rows), "user         id\n\\u{1b}[2J\\n  1\n");
    }
}
