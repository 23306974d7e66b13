//! `sakia bench report`: compares the results of several runs on one self-contained HTML page.
//!
//! - `groups` groups the runs by their labels and assigns their colors.
//! - `measures` defines the numbers that describe a run.
//! - `figures` and `tables` select what the page shows, and `page` fills the template with it.
//!
//! A result file is untrusted input. The template engine escapes its text in HTML, and plotters escapes it in SVG. The
//! page has no scripts, and its Content-Security-Policy forbids every request.

mod figures;
mod groups;
pub(crate) mod measures;
mod page;
mod tables;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};

use sakia_io::user_file;
use serde::Deserialize;
use serde::de::IgnoredAny;

pub(crate) use self::figures::{CPU_AXIS, Figure, THROUGHPUT_AXIS, add_curve, figure};
pub(crate) use self::measures::MB;
pub use self::page::fill_template;
pub(crate) use self::tables::{Notice, RunName};
use crate::error::BenchError;
use crate::result::{FORMAT_VERSION, RunResult};

/// The options of `sakia bench report`.
#[derive(Clone, Debug, clap::Args)]
pub struct ReportArgs {
    /// Result files that were written with --json. Runs with labels of the form `WORKLOAD / SYSTEM` are grouped by
    /// workload, and runs with the same label and settings are repeats.
    #[arg(required = true, value_name = "RUN.json")]
    pub runs: Vec<PathBuf>,
    /// The HTML file to write.
    #[arg(short, long, value_name = "FILE", default_value = "report.html")]
    pub output: PathBuf,
    /// Also write a bar chart of the runs' throughput to this SVG file.
    #[arg(long, value_name = "FILE")]
    pub headline: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Reads the result files and writes the report.
///
/// # Errors
/// [`BenchError::Invalid`] if a result file is unreadable, malformed or of another format version, or if it would be
/// overwritten. Nothing is written in that case.
pub fn run(args: &ReportArgs, print: impl Fn(&str) -> Result<(), BenchError>) -> Result<(), BenchError> {
    let runs = args.runs.iter().map(|path| read_results(path)).collect::<Result<Vec<_>, _>>()?.concat();
    let mut files = vec![(&args.output, render(&runs)?)];
    if let Some(path) = &args.headline {
        files.push((path, headline_svg(&runs)?));
    }
    // `--output *.json` is an easy mistake, and a benchmark result can take hours to reproduce.
    if let Some((path, _)) = files.iter().find(|(path, _)| path.extension().is_some_and(|name| name == "json")) {
        return Err(BenchError::Invalid(format!(
            "{} is named like a result file; choose an output name that ends in .html or .svg",
            path.display()
        )));
    }
    for (path, content) in &files {
        fs::write(path, content)
            .map_err(|error| BenchError::Failed(format!("failed to write {}: {error}", path.display())))?;
    }
    let paths = files.iter().map(|(path, _)| path.display().to_string());
    if args.json {
        print(&format!("{:#}\n", serde_json::json!({ "files": paths.collect::<Vec<_>>() })))
    } else {
        print(&paths.map(|path| format!("Wrote {path}\n")).collect::<String>())
    }
}

/// Returns the HTML page that compares `runs`.
///
/// # Errors
/// [`BenchError::Invalid`] if `runs` is empty. Also fails if the page template cannot be rendered.
pub fn render(runs: &[RunResult]) -> Result<String, BenchError> {
    page::render(&groups::group_runs(runs)?)
}

/// Returns an SVG document with a bar for the throughput of each run. It is legible on light and dark pages.
///
/// # Errors
/// [`BenchError::Invalid`] if `runs` is empty.
pub fn headline_svg(runs: &[RunResult]) -> Result<String, BenchError> {
    Ok(figures::headline(&groups::group_runs(runs)?))
}

/// Returns an SVG document with the end-to-end p99.9 over time, for the runs of the first workload.
///
/// # Errors
/// If those runs have no end-to-end latency.
pub fn tail_latency_svg(runs: &[RunResult]) -> Result<String, BenchError> {
    let chart = groups::group_runs(runs)?.first().and_then(figures::tail_latency);
    chart.ok_or_else(|| BenchError::invalid("the runs have no end-to-end latency"))
}

/// The maximum size of a result file, which grows with the duration of its run.
const RESULT_BYTES_MAX: u64 = 256 << 20;

/// Reads the file of a run or of a comparison. A run without a label is named after its file.
fn read_results(path: &Path) -> Result<Vec<RunResult>, BenchError> {
    let name = path.display();
    let json =
        fs::File::open(path).and_then(|file| user_file::decode(&user_file::read_at_most(file, RESULT_BYTES_MAX)?));
    let json = json.map_err(|error| BenchError::Invalid(format!("failed to read {name}: {error}")))?;
    let mut runs = parse_results(json.as_bytes()).map_err(|reason| BenchError::Invalid(format!("{name} {reason}")))?;
    for run in runs.iter_mut().filter(|run| run.label.trim().is_empty()) {
        run.label = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    }
    Ok(runs)
}

/// The reason why a file is not a usable result. The message follows the name of the file.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error("is not a result of `sakia bench --json`: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("has format version {0}, but this tool reads version {FORMAT_VERSION}; use the sakia that wrote the file")]
    OtherVersion(u32),
}

fn parse_results(json: &[u8]) -> Result<Vec<RunResult>, ParseError> {
    #[derive(Deserialize)]
    #[serde(expecting = "a JSON object")]
    struct Header {
        format_version: u32,
        runs: Option<IgnoredAny>,
    }

    #[derive(Deserialize)]
    struct Comparison {
        runs: Vec<RunResult>,
    }

    // The version is checked first, because the other fields of another version would only give a confusing error.
    match serde_json::from_slice(json)? {
        Header { format_version: FORMAT_VERSION, runs: None } => Ok(vec![serde_json::from_slice(json)?]),
        Header { format_version: FORMAT_VERSION, .. } => Ok(serde_json::from_slice::<Comparison>(json)?.runs),
        Header { format_version, .. } => Err(ParseError::OtherVersion(format_version)),
    }
}
