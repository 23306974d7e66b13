//! The log of `sakia server`, `console` and `bucket`: text on standard error, or lines of JSON on standard output.
//!
//! Each line is written by the thread that logs it. There is no queue that could drop lines of the audit log.

use std::time::SystemTime;
use std::{fmt, io};

use sakia_cli::output::OutputFormat;
use sakia_config::Loggers;
use serde_json::{Map, Value, json};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The log filter if `RUST_LOG` is not set. At warn level, openraft logs every failed message to a controller that is
/// down. The AWS SDK logs every failed attempt to load credentials, which the store reports itself.
const DEFAULT_LOG_FILTER: &str = "info,openraft=error,aws_config=error";

/// Starts to log, with levels that IncrementalAlterConfigs can change.
pub(crate) fn init(format: OutputFormat) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_LOG_FILTER));
    // The audit log does not inherit the root level. A later directive of its own replaces this one.
    let filter = EnvFilter::new(format!("audit=info,{filter}"));
    let directives = filter.to_string();
    let (writer, line_format) = match format {
        OutputFormat::Text => (BoxMakeWriter::new(io::stderr), LineFormat::Text(Format::default().with_ansi(false))),
        OutputFormat::Json => (BoxMakeWriter::new(io::stdout), LineFormat::Json),
    };
    let builder = tracing_subscriber::fmt().with_writer(writer).with_ansi(false).event_format(line_format);
    let builder = builder.with_env_filter(filter).with_filter_reloading();
    let handle = builder.reload_handle();
    builder.init();
    *Loggers::of_process() = Loggers::new(&directives, move |directives| {
        // A reload fails only if the subscriber is gone, and a global one never is.
        let _ = handle.reload(EnvFilter::new(directives));
    });
}

enum LineFormat {
    Text(Format),
    Json,
}

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if let Self::Text(format) = self {
            return format.format_event(context, writer, event);
        }
        let mut fields = JsonFields::default();
        event.record(&mut fields);
        let message = fields.0.remove("message");
        let line = json!({
            "timestamp": humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
            "level": event.metadata().level().as_str(),
            "target": event.metadata().target(),
            "message": message,
            "fields": fields.0,
        });
        writeln!(writer, "{line}")
    }
}

#[derive(Default)]
struct JsonFields(Map<String, Value>);

impl JsonFields {
    fn insert(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value);
    }
}
