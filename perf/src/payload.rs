//! Generates payload files, which have one record per line. The records resemble JSON service logs, with a small
//! vocabulary and many numbers.

use std::fmt::Write;

const RECORDS_IN_FILE: usize = 5_000;
const SEED: u64 = 1176;

/// Returns records of about 200 bytes, each of which is one event.
pub(crate) fn json_events() -> String {
    let mut rng = fastrand::Rng::with_seed(SEED);
    let mut text = String::new();
    for _ in 0..RECORDS_IN_FILE {
        let fields = event_fields(&mut rng);
        let trace = rng.u128(..);
        let item = rng.u32(..100_000);
        let _ = writeln!(text, r#"{{{fields},"trace":"{trace:032x}","path":"/api/v2/items/{item}","status":200}}"#);
    }
    text
}

fn event_fields(rng: &mut fastrand::Rng) -> String {
    const EVENTS: [&str; 8] =
        ["accepted", "rejected", "checkout", "payment", "inventory", "timeout", "retried", "delivered"];
    let [hour, minute, second, milli, service, order, elapsed, event] =
        [24, 60, 60, 1000, 20, 100_000_000, 900, EVENTS.len()].map(|bound| rng.usize(..bound));
    let time = format!("2026-01-01T{hour:02}:{minute:02}:{second:02}.{milli:03}Z");
    let event = EVENTS[event];
    let source = format!(r#""time":"{time}","level":"INFO","service":"orders-{service}""#);
    format!(r#"{source},"event":"{event}","order":{order},"ms":{elapsed}"#)
}
