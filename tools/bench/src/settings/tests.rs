use std::fs;

use super::*;

/// The defaults of each command, and the bundled workloads.
impl Workload {
    pub(crate) fn produce() -> Self {
        Draft::new(Mode::Produce).finish().unwrap()
    }

    pub(crate) fn consume() -> Self {
        Draft::new(Mode::Consume).finish().unwrap()
    }

    pub(crate) fn e2e() -> Self {
        Draft::new(Mode::EndToEnd).finish().unwrap()
    }

    fn bundled(name: &str) -> Result<Self, BenchError> {
        let bundled = bundled::find(name)?;
        let mut draft = Draft::new(bundled.mode);
        draft.apply(&Settings::parse(name, bundled.text)?)?;
        draft.finish()
    }
}

fn options(pairs: &[(&str, &str)]) -> Settings {
    let mut settings = Settings::default();
    for (name, value) in pairs {
        settings.push(KEYS.iter().find(|key| key.name == *name).unwrap(), (*value).to_owned());
    }
    settings
}

fn build(mode: Mode, file: &str, pairs: &[(&str, &str)]) -> Result<Workload, String> {
    let build = || {
        let mut draft = Draft::new(mode);
        draft.apply(&Settings::parse("w.toml", file)?)?;
        draft.apply(&options(pairs))?;
        let workload = draft.finish()?;
        validate(&workload, false).map(|()| workload)
    };
    build().map_err(|error: BenchError| error.to_string())
}

fn producer(pairs: &[(&str, &str)]) -> ProducerSpec {
    build(Mode::Produce, "", pairs).unwrap().producer.unwrap()
}

#[test]
fn defaults_and_bundled_workloads_are_valid() {
    let defaults = [Workload::produce(), Workload::consume(), Workload::e2e()];
    assert_eq!(defaults.each_ref().map(Mode::of), [Mode::Produce, Mode::Consume, Mode::EndToEnd]);
    let bundled = bundled::WORKLOADS.iter().map(|bundled| Workload::bundled(bundled.name).unwrap());
    defaults.into_iter().chain(bundled).for_each(|workload| validate(&workload, false).unwrap());
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/workloads")).unwrap();
    assert_eq!(files.count(), bundled::WORKLOADS.len());
}

#[test]
fn options_override_the_file() {
    let file = "partitions = 3\nlinger = '7ms'\ntopic-config = ['a=1', 'b=2']\nverify = true";
    let workload = build(Mode::Produce, file, &[("partitions", "9"), ("topic-config", "b=3")]).unwrap();
    assert_eq!((workload.topics.partitions, workload.verify), (9, true));
    assert_eq!(describe(&workload)["topic-config"], "a=1 b=3");
    assert_eq!(workload.producer.unwrap().linger, Duration::from_millis(7));
}

#[test]
fn described_settings_rebuild_the_workload() {
    let pairs = [
        ("rate", "1234567B/s"),
        ("record-size", "100-4KiB"),
        ("keys", "zipf:1000:1.2"),
        ("compressibility", "0.5"),
        ("compression", "lz4"),
        ("acks", "1"),
        ("linger", "1500us"),
        ("duration", "90s"),
        ("max-bytes", "3GB"),
        ("backlog", "1GiB"),
        ("group", "g"),
        ("client-rack", "az2"),
        ("batches-per-request", "2"),
    ];
    let workload = build(Mode::EndToEnd, "", &pairs).unwrap();
    let file: String = describe(&workload).iter().map(|(name, value)| format!("{name} = '{value}'\n")).collect();
    assert_eq!(build(Mode::EndToEnd, &file, &[]), Ok(workload));
}

#[test]
fn rate_is_in_bytes_or_records() {
    assert_eq!(producer(&[("rate", "20MB/s")]).rate, Some(20_000_000));
    assert_eq!(producer(&[("rate", "1.5 MiB/s")]).rate, Some(3 << 19));
    assert_eq!(producer(&[("rate", "5000/s"), ("record-size", "192"), ("keys", "uniform:9")]).rate, Some(1_000_000));
    assert_eq!(producer(&[("rate", "max")]).rate, None);
    for ambiguous in ["20", "20k/s", "20Mb/s", "0", "0MB/s", "-5", "20MB/min"] {
        assert!(build(Mode::Produce, "", &[("rate", ambiguous)]).is_err(), "{ambiguous}");
    }
}

#[test]
fn backlog_removes_only_the_default_warmup() {
    let warmup = |file, pairs: &[(&str, &str)]| build(Mode::EndToEnd, file, pairs).unwrap().warmup.as_secs();
    assert_eq!(warmup("", &[]), 2);
    assert_eq!(warmup("", &[("backlog", "5MB")]), 0);
    assert_eq!(warmup("warmup = '2s'", &[("backlog", "5MB")]), 2);
}

#[test]
fn idempotence_is_on_unless_another_setting_rules_it_out() {
    assert!(producer(&[]).idempotence);
    assert!(!producer(&[("acks", "1")]).idempotence && !producer(&[("in-flight", "6")]).idempotence);
}

#[test]
fn one_file_serves_every_command() {
    let file = bundled::find("omb-backlog").unwrap().text;
    let [produce, consume] = [Mode::Produce, Mode::Consume].map(|mode| build(mode, file, &[]).unwrap());
    assert_eq!((produce.consumer, produce.backlog, consume.producer), (None, None, None));
    assert_eq!(consume.backlog.map(|backlog| (backlog.bytes, backlog.producer.rate)), Some((2_000_000_000, None)));
    assert_eq!(build(Mode::Consume, file, &[("topic", "orders")]).unwrap().backlog, None);
}

#[test]
fn errors_name_the_setting_and_its_source() {
    let check = |mode, file, pairs: &[(&str, &str)], expected: &str| {
        let error = build(mode, file, pairs).unwrap_err();
        assert!(error.contains(expected) && !error.contains('\n'), "{error}");
    };
    check(Mode::Produce, "partitons = 3", &[], "w.toml: unknown key `partitons`");
    check(Mode::Produce, "acks = 1\nrate = 20MB/s", &[], "w.toml:2: ");
    check(Mode::Produce, "[topic-config]\na = 1", &[], "KEY=VALUE or a list");
    check(Mode::Produce, "duration = 30", &[], "`30` for `duration` in w.toml: expected a time with a unit");
    check(Mode::Produce, "", &[("partitions", "0")], "`0` for --partitions");
    check(Mode::Produce, "", &[("compressibility", "NaN")], "from 0 to 1");
    check(Mode::Produce, "", &[("record-size", "2kB-1kB")], "smaller size");
    check(Mode::Produce, "topic = 'a'", &[("partitions", "3")], "--partitions applies only to topics that");
    check(Mode::Consume, "", &[("topic", "a"), ("record-size", "9")], "--record-size applies only to topics that");
    check(Mode::Produce, "", &[("payload-file", "f"), ("compressibility", "1")], "--compressibility cannot be");
    check(Mode::Produce, "", &[("payload-file", "/no/such/file")], "cannot read the payload file");
    check(Mode::Consume, "", &[("poll-records", "9")], "--poll-records applies only to share groups");
    check(Mode::Produce, "acks = 1", &[("idempotence", "true")], "requires --acks all");
    check(Mode::Produce, "acks = 0", &[("verify", "true")], "--verify needs acknowledgements");
    check(Mode::Produce, "", &[("rack-aware", "true")], "add --client-rack");
    check(Mode::Produce, "client-rack = 'a'\nkeys = 'uniform:9'", &[("rack-aware", "true")], "combined with --keys");
    check(Mode::Consume, "", &[("verify", "true")], "--verify needs the producers'");
    check(Mode::Consume, "", &[("from", "latest")], "would skip the backlog");
    check(Mode::Consume, "", &[("backlog", "0")], "nothing to consume");
}

#[test]
fn guide_documents_every_key_and_bundled_workload() {
    let guide = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/BENCHMARKING.md")).unwrap();
    for key in KEYS {
        assert!(guide.contains(&format!("| `{}` |", key.name)), "{}", key.name);
    }
    for workload in bundled::WORKLOADS {
        assert!(guide.contains(workload.name), "{}", workload.name);
    }
}
