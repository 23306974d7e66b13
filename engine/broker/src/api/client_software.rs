//! Decides which consumers may be sent to a follower although they have not set `client.rack`.
//!
//! Many clients follow a preferred read replica whether or not they have asked for one, but not all of them return to
//! the leader when that replica stops or cannot serve them. A client that is not listed here reads from the leader.

use sakia_network::connection::ClientSoftware;

/// A major, a minor and a patch version.
type Version = [u32; 3];

/// librdkafka leaves a failed follower since 2.1.0. Before 2.6.1, it sent ListOffsets to the follower again and again
/// after `OFFSET_OUT_OF_RANGE`.
const LIBRDKAFKA_MIN: Version = [2, 6, 1];

/// Returns whether a client is known to return from a follower to the leader.
///
/// franz-go and kafkajs are missing on purpose: they keep fetching from a follower that has stopped.
pub(super) fn recovers_from_follower_failure(software: &ClientSoftware) -> bool {
    let version = software.version.as_str();
    // Bindings such as confluent-kafka-python append the version of librdkafka to their own.
    if let Some((_, library)) = version.rsplit_once("rdkafka-") {
        return parse_version(library) >= Some(LIBRDKAFKA_MIN);
    }
    let version_min = match software.name.as_str() {
        // Confluent Platform 7.4 is Apache Kafka 3.4.
        "apache-kafka-java" if version.ends_with("-ccs") || version.ends_with("-ce") => [7, 4, 0],
        // Earlier versions stay with a follower that has lost its replica (KAFKA-14379).
        "apache-kafka-java" => [3, 4, 0],
        "librdkafka" | "confluent-kafka-go" | "confluent-kafka-dotnet" => LIBRDKAFKA_MIN,
        // Earlier versions report the version of the application.
        "sarama" => [1, 47, 0],
        "kafka-python" => [3, 0, 0],
        _ => return false,
    };
    parse_version(version) >= Some(version_min)
}

/// Parses the start of a version such as `3.9.1`, `v1.45.0` or `4.1.0-SNAPSHOT`.
fn parse_version(version: &str) -> Option<Version> {
    let mut numbers = version.trim_start_matches('v').split(['.', '-']).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_clients_from_their_first_safe_version_recover() {
        for (name, version, expected) in [
            ("apache-kafka-java", "3.3.1", false),
            ("apache-kafka-java", "3.4.0", true),
            ("apache-kafka-java", "4.1.0-SNAPSHOT", true),
            ("apache-kafka-java", "6.2.1-ccs", false),
            ("apache-kafka-java", "7.4.0-ce", true),
            ("apache-kafka-java", "unknown", false),
            ("librdkafka", "2.0.2", false),
            ("librdkafka", "2.6.0", false),
            ("librdkafka", "2.10.0", true),
            ("confluent-kafka-python", "2.8.0-rdkafka-2.0.2", false),
            ("confluent-kafka-python", "2.8.0-rdkafka-2.8.0", true),
            ("karafka", "v2.5.0-rdkafka-ruby-v0.21.0-librdkafka-v2.8.0", true),
            ("sarama", "v1.46.0", false),
            ("sarama", "v1.47.0", true),
            ("sarama", "dev", false),
            ("kafka-python", "3.0.13", true),
            ("kgo", "v1.22.3", false),
            ("other", "99.0.0", false),
        ] {
            let software = ClientSoftware { name: name.to_owned(), version: version.to_owned() };
            assert_eq!(recovers_from_follower_failure(&software), expected, "{name} {version}");
        }
    }
}
