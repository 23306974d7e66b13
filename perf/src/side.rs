//! The systems that the `baseline` scenario compares.

/// A system under test: Sakia in one of its replication modes, or Apache Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub(crate) enum Side {
    /// Sakia with followers that replicate through the remote WAL
    Objects,
    /// Sakia with remote.wal.ack=object, where the object store acknowledges acks=all writes
    Confirmed,
    /// Sakia with followers that fetch records directly from the leader, as in Kafka
    Bytes,
    /// Apache Kafka 4.3.1
    Kafka,
}

impl Side {
    pub(crate) const ALL: [Self; 4] = [Self::Objects, Self::Confirmed, Self::Bytes, Self::Kafka];

    /// Returns the identifier that is used in saved results and topic names.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Objects => "sakia-remote-wal",
            Self::Confirmed => "sakia-object-ack",
            Self::Bytes => "sakia-direct",
            Self::Kafka => "kafka",
        }
    }

    /// Returns the row label in result tables.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Objects => "Sakia, remote WAL",
            Self::Confirmed => "Sakia, object ack",
            Self::Bytes => "Sakia, direct",
            Self::Kafka => "Apache Kafka 4.3.1",
        }
    }

    /// Returns the topic configs that select the replication mode.
    pub(crate) fn topic_configs(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Objects => &[("remote.wal.storage.enable", "true")],
            Self::Confirmed => &[
                ("remote.wal.storage.enable", "true"),
                ("remote.wal.ack", "object"),
                ("remote.storage.enable", "true"),
            ],
            Self::Bytes => &[("remote.wal.storage.enable", "false")],
            Self::Kafka => &[],
        }
    }
}
