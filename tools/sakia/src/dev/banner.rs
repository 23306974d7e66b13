//! The banner that `sakia dev` prints: the processes and their ports, the bucket latency, and example commands.

use std::fmt::Write as _;
use std::path::Path;

use sakia_admin::format::{self, quantity};
use sakia_cli::output::or_none;
use sakia_config::CpuLayout;
use sakia_io::{DriverKind, FALLBACK_WARNING};
use serde_json::{Value, json};

use super::layout::{ClusterProcess, Layout, PORT_BASE};
use super::round_trip::{OBJECT_BYTES, RoundTrip};
use super::secure::{self, ADMIN, APP, APP_TOPIC_PREFIX, CURL_FILE};

/// Returns the banner. Its last line is `ready`, which scripts wait for.
pub(super) fn text(
    layout: &Layout,
    io: &str,
    store: &str,
    pids: &[(ClusterProcess, u32)],
    round_trip: RoundTrip,
) -> String {
    let mut out = String::new();
    let [put, get] = [round_trip.put, round_trip.get].map(format::duration);
    let _ = writeln!(out, "I/O       {io}");
    let _ = writeln!(out, "bucket    PUT {put} + GET {get} for {} KB, measured at startup", OBJECT_BYTES / 1000);
    let _ = writeln!(out, "prices    the remote WAL is priced as {store}, and tiered storage as s3");
    if let Some(rate) = layout.load_rate {
        let rate = format::byte_rate(rate as f64);
        let _ = writeln!(out, "load      {rate} to the topic {0}, read by the group {0}", super::load::NAME);
    }
    let _ = writeln!(out, "data      {}  (logs in {})", layout.data.display(), layout.logs().display());
    for (member, pid) in pids {
        let zone = or_none(member.zone());
        let port = layout.port(*member);
        let path = match member {
            ClusterProcess::Bucket => "/_ledger",
            ClusterProcess::Controller | ClusterProcess::Broker(_) => "/metrics",
            ClusterProcess::Console => "/",
        };
        let page = layout.http_origin(*member) + path;
        let _ = writeln!(out, "{:<13} {zone:<4} port {port:<6} pid {pid:<8} kill -9 {pid:<8} {page}", member.name());
    }
    out.push_str(&if layout.is_secure { secure_examples(layout) } else { plaintext_examples(layout) });
    let _ = writeln!(out, "  {}      # after broker 1 was killed", restart_command(layout, 1));
    out + "\nCtrl-C stops everything and keeps the data\nready\n"
}

/// Returns the event that replaces the banner with `--json`.
pub(super) fn to_json(layout: &Layout, pids: &[(ClusterProcess, u32)]) -> Value {
    let process = |(member, pid): &(ClusterProcess, u32)| {
        json!({
            "name": member.name(),
            "node_id": member.node(),
            "zone": member.zone(),
            "pid": pid,
            "port": layout.port(*member),
            "http_port": layout.http_port(*member),
        })
    };
    json!({
        "event": "ready",
        "bootstrap_servers": layout.bootstrap_servers(),
        "console_url": layout.http_origin(ClusterProcess::Console) + "/",
        "data_dir": layout.data.display().to_string(),
        "secrets_dir": layout.is_secure.then(|| layout.secure_dir().display().to_string()),
        "processes": pids.iter().map(process).collect::<Value>(),
    })
}

fn plaintext_examples(layout: &Layout) -> String {
    let first = layout.address(ClusterProcess::Broker(1));
    let second = layout.address(ClusterProcess::Broker(2));
    let sakia = own_path();
    let console = layout.http_origin(ClusterProcess::Console);
    format!(
        "console   {console}/

try these in another terminal:
  echo 'hello from Sakia' | {sakia} topic produce hello --create -b {first},{second}
  {sakia} topic consume hello -b {first},{second}
  kcat -b {second} -C -t hello -o beginning -e -X client.rack=az2      # read in zone az2
  kafka-console-producer.sh --bootstrap-server {first} --topic hello
  kafka-console-consumer.sh --bootstrap-server {first} --topic hello --from-beginning
"
    )
}

/// The commands name files instead of secrets, so that the banner can be logged and shared.
fn secure_examples(layout: &Layout) -> String {
    let dir = layout.secure_dir();
    let first = layout.address(ClusterProcess::Broker(1));
    let files =
        [format!("{ADMIN}.properties"), format!("{APP}.properties"), format!("{APP}.kcat.conf"), CURL_FILE.into()];
    let [admin, app, kcat, curl] = files.map(|file| quote(&secure::path(layout, &file)));
    let sakia = own_path();
    let console = layout.http_origin(ClusterProcess::Console);
    let broker = layout.http_origin(ClusterProcess::Broker(1));
    format!(
        "users     {ADMIN} may do everything; {APP} may write and read the topics that begin with `{APP_TOPIC_PREFIX}`
secrets   {}
console   {console}/  (accept its certificate; log in as {ADMIN} with the secret {ADMIN}.password)

try these in another terminal:
  echo 'hello from Sakia' | {sakia} topic produce hello --create --command-config {app}
  {sakia} topic consume hello --command-config {app}
  kcat -F {kcat} -C -t hello -o beginning -e
  kafka-console-consumer.sh --bootstrap-server {first} --command-config {app} --topic hello --from-beginning
  {sakia} profile create dev --command-config {admin} --replace
  {sakia} acl list --profile dev
  curl -K {curl} {broker}/metrics
",
        dir.display()
    )
}

/// Returns the quoted path of this program, which may not be on the user's `PATH`.
fn own_path() -> String {
    std::env::current_exe().map_or_else(|_| "sakia".to_owned(), |binary| quote(&binary))
}

/// Quotes a path for a shell, if it needs that.
fn quote(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character));
    if is_plain { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

/// Describes the I/O driver and the shards, with a further line if a process has fallen back to epoll.
pub(super) fn describe_io(driver: DriverKind, fallback_cause: Option<&str>, shards: &str) -> String {
    let warning = fallback_cause.map(|cause| format!("\nwarning   {FALLBACK_WARNING} {cause}")).unwrap_or_default();
    format!("{} with direct I/O, {shards}{warning}", driver.name())
}

/// Describes the shards of each broker, with one further line per warning.
pub(super) fn describe_shards(shards: usize, cpus: &CpuLayout) -> String {
    let mut out = format!("{} per broker, ", quantity(shards, "shard"));
    if cpus.shards.is_empty() {
        out.push_str("threads not pinned");
    } else {
        let _ = write!(out, "both brokers pinned to CPUs {}", cpus.shards);
    }
    for warning in &cpus.warnings {
        let _ = write!(out, "\nwarning   {warning}");
    }
    out
}

pub(super) fn restart_command(layout: &Layout, node: u16) -> String {
    let base = if layout.port_base == PORT_BASE { String::new() } else { format!(" --port-base {}", layout.port_base) };
    let secure = if layout.is_secure { " --secure" } else { "" };
    format!("{} dev --restart {node} --data {}{base}{secure}", own_path(), quote(&layout.data))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn banner_contains_the_example_commands() {
        let layout =
            Layout { data: "/d".into(), port_base: PORT_BASE, partitions: 3, is_secure: false, load_rate: None };
        let round_trip = RoundTrip { put: Duration::from_micros(5_449), get: Duration::from_micros(4_050) };
        let text = text(&layout, "", "s3", &[(ClusterProcess::Bucket, 7), (ClusterProcess::Broker(1), 8)], round_trip);
        let pages = ["9000/_ledger", "9645/metrics", "127.0.0.1:9644/\n"];
        for part in ["PUT 5.45 ms + GET 4.05 ms for 400 KB", "kill -9 8", "topic consume"].into_iter().chain(pages) {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
        assert!(text.ends_with("\nready\n"));
    }

    #[test]
    fn paths_are_quoted_for_a_shell() {
        assert_eq!(["/a/b-1.pem", "/it's here"].map(|path| quote(Path::new(path))), ["/a/b-1.pem", r"'/it'\''s here'"]);
    }
}
