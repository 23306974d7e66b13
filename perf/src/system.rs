//! The systems that the `baseline` scenario compares.

/// A system under test: Sakia in one of its replication modes, or Apache Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub(crate) enum System {
    /// Sakia with followers that replicate through the remote WAL
    RemoteWal,
    /// Sakia with remote.wal.ack=object, where the object store acknowledges acks=all writes
    ObjectAck,
    /// Sakia with followers that fetch records directly from the leader, as in Kafka
    Direct,
    /// Apache Kafka 4.3.1
    Kafka,
}

impl System {
    pub(crate) const ALL: [Self; 4] = [Self::RemoteWal, Self::ObjectAck, Self::Direct, Self::Kafka];

    /// Returns the identifier that is used in saved results and topic names.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RemoteWal => "sakia-remote-wal",
            Self::ObjectAck => "sakia-object-ack",
            Self::Direct => "sakia-direct",
            Self::Kafka => "kafka",
        }
    }

    /// Returns the row label in result tables.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::RemoteWal => "Sakia, remote WAL",
            Self::ObjectAck => "Sakia, object ack",
            Self::Direct => "Sakia, direct",
            Self::Kafka => "Apache Kafka 4.3.1",
        }
    }

    /// Returns the topic configs that select the replication mode.
    pub(crate) fn topic_configs(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::RemoteWal => &[("remote.wal.storage.enable", "true")],
            Self::ObjectAck => &[
                ("remote.wal.storage.enable", "true"),
                ("remote.wal.ack", "object"),
                ("remote.storage.enable", "true"),
            ],
            Self::Direct => &[("remote.wal.storage.enable", "false")],
            Self::Kafka => &[],
        }
    }
}
