//! The keys of Apache Kafka 4.4 that Sakia does not implement, grouped by reason.
//!
//! Operators reuse their Kafka config files, so a key is accepted if ignoring it is safe. If an operator could rely on
//! the key to protect data or to restrict access, only the value that matches Sakia's behavior is accepted.
//! The same holds for a key of a plugin or of another product that requests [protection](crate::protection).

use std::fmt::Write as _;

use crate::protection::unmet_protection;

/// The outcome of setting an unsupported key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The value describes what Sakia does anyway, so it is accepted silently.
    MatchesBehavior,
    /// The key is accepted but has no effect, for the given reason.
    Ignored(&'static str),
    Rejected(&'static str),
}

pub(crate) const PLUGIN_KEY_REASON: &str = "This key configures a Kafka plugin. Sakia has built-in remote storage.";

pub(crate) struct UnsupportedKeys {
    /// The prefixes of the keys that Kafka passes to its tiered storage plugins.
    plugin_prefixes: &'static [&'static str],
    /// Each reason with the keys that are ignored because of it.
    ignored: &'static [(&'static str, &'static [&'static str])],
    /// Each reason with the keys that are rejected because of it. Each key is paired with Kafka's default, which is the
    /// only accepted value.
    rejected: &'static [(&'static str, &'static [(&'static str, &'static str)])],
}

impl UnsupportedKeys {
    /// Returns the outcome of setting a key, or `None` if it is not listed, and promises no protection.
    pub(crate) fn classify(&self, name: &str, value: &str) -> Option<Verdict> {
        if let Some(reason) = unmet_protection(name, value) {
            return Some(Verdict::Rejected(reason));
        }
        if self.plugin_prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            return Some(Verdict::Ignored(PLUGIN_KEY_REASON));
        }
        if let Some((reason, _)) = self.ignored.iter().find(|(_, names)| names.contains(&name)) {
            return Some(Verdict::Ignored(reason));
        }
        self.rejected.iter().find_map(|(reason, keys)| {
            let (_, default) = keys.iter().find(|(key, _)| *key == name)?;
            let is_default = value.trim().eq_ignore_ascii_case(default);
            Some(if is_default { Verdict::MatchesBehavior } else { Verdict::Rejected(reason) })
        })
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        let ignored = self.ignored.iter().flat_map(|(_, names)| names.iter().copied());
        ignored.chain(self.rejected.iter().flat_map(|(_, keys)| keys.iter().map(|(name, _)| *name)))
    }

    /// Renders the keys as a table for `docs/CONFIGURATION.md`.
    pub(crate) fn markdown(&self) -> String {
        let mut table = String::from("| Unsupported Kafka keys | Handling |\n| --- | --- |\n");
        for (reason, names) in self.ignored {
            let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
            let _ = writeln!(table, "| {} | Accepted and ignored. {reason} |", names.join(", "));
        }
        for (reason, keys) in self.rejected {
            let keys = keys.iter().map(|(name, default)| match *default {
                "" => format!("`{name}`"),
                default => format!("`{name}` (except `{default}`)"),
            });
            let _ = writeln!(table, "| {} | Rejected. {reason} |", keys.collect::<Vec<_>>().join(", "));
        }
        table
    }
}

/// The unsupported keys of `server.properties`.
pub(crate) static UNSUPPORTED_BROKER_KEYS: UnsupportedKeys = UnsupportedKeys {
    plugin_prefixes: &["rsm.config.", "rlmm.config."],
    ignored: &[
        (
            "Transactions time out and expire at their own deadlines, and the coordinator's read size is fixed.",
            &[
                "transaction.abort.timed.out.transaction.cleanup.interval.ms",
                "transaction.remove.expired.transaction.cleanup.interval.ms",
                "transaction.state.log.load.buffer.size",
            ],
        ),
        (
            "The share coordinator stores a snapshot for each change, and runs on the shards without a timer or a plugin.",
            &[
                "group.share.dlq.manager.class.name",
                "group.share.initialize.retry.interval.ms",
                "group.share.persister.class.name",
                "share.coordinator.append.linger.ms",
                "share.coordinator.cached.buffer.max.bytes",
                "share.coordinator.cold.partition.snapshot.interval.ms",
                "share.coordinator.load.buffer.size",
                "share.coordinator.snapshot.update.records.per.snapshot",
                "share.coordinator.state.topic.compression.codec",
                "share.coordinator.state.topic.prune.interval.ms",
                "share.coordinator.threads",
                "share.fetch.purgatory.purge.interval.requests",
            ],
        ),
        (
            "Share groups and streams groups each have one built-in assignor, which leaves the shard when it has to.",
            &[
                "group.share.assignor.offload.enable",
                "group.share.assignors",
                "group.streams.assignor.offload.enable",
                "group.streams.assignors",
            ],
        ),
        ("Regular expressions are evaluated again when topics change.", &["group.consumer.regex.refresh.interval.ms"]),
        (
            "Streams groups have neither warm-up tasks nor topology descriptions.",
            &[
                "group.streams.acceptable.recovery.lag",
                "group.streams.max.warmup.replicas",
                "group.streams.min.task.offset.interval.ms",
                "group.streams.num.warmup.replicas",
                "group.streams.task.offset.interval.ms",
                "group.streams.topology.description.plugin.class",
            ],
        ),
        (
            "Each shard compacts its own partitions, with fixed buffers.",
            &["log.cleaner.io.buffer.load.factor", "log.cleaner.io.buffer.size", "log.cleaner.threads"],
        ),
        (
            "Tiered storage is built in. Select the store with `remote.log.storage.url`.",
            &[
                "remote.log.metadata.custom.metadata.max.bytes",
                "remote.log.metadata.manager.class.name",
                "remote.log.metadata.manager.class.path",
                "remote.log.metadata.manager.impl.prefix",
                "remote.log.metadata.manager.listener.name",
                "remote.log.storage.manager.class.name",
                "remote.log.storage.manager.class.path",
                "remote.log.storage.manager.impl.prefix",
            ],
        ),
        (
            "`remote.log.manager.copier.thread.pool.size` limits copies and deletions. Retry backoff is fixed.",
            &[
                "remote.log.manager.expiration.thread.pool.size",
                "remote.log.manager.follower.thread.pool.size",
                "remote.log.manager.task.retry.backoff.max.ms",
                "remote.log.manager.task.retry.backoff.ms",
                "remote.log.manager.task.retry.jitter",
                "remote.log.manager.thread.pool.size",
            ],
        ),
        (
            "Only `remote.log.index.file.cache.total.size.bytes` limits the index cache.",
            &["remote.log.index.file.cache.ttl.ms"],
        ),
        (
            "Reads from tiered storage are limited by the memory that they use.",
            &["remote.log.reader.max.pending.tasks", "remote.log.reader.threads"],
        ),
        (
            "Replication throttles have a fixed window.",
            &[
                "alter.log.dirs.replication.quota.window.num",
                "alter.log.dirs.replication.quota.window.size.seconds",
                "replication.quota.window.num",
                "replication.quota.window.size.seconds",
            ],
        ),
        (
            "This key applies only to Kafka with ZooKeeper. Any leader imbalance is corrected.",
            &["leader.imbalance.per.broker.percentage"],
        ),
        (
            "The controller quorum uses fixed timeouts and limits.",
            &[
                "controller.quorum.append.linger.ms",
                "controller.quorum.election.backoff.max.ms",
                "controller.quorum.election.timeout.ms",
                "controller.quorum.fetch.max.bytes",
                "controller.quorum.fetch.snapshot.max.bytes",
                "controller.quorum.fetch.timeout.ms",
                "controller.quorum.request.timeout.ms",
                "controller.quorum.retry.backoff.ms",
                "controller.socket.timeout.ms",
            ],
        ),
        (
            "The size of the metadata log is managed automatically.",
            &[
                "internal.metadata.delete.delay.millis",
                "internal.metadata.log.segment.bytes",
                "internal.metadata.max.batch.size.in.bytes",
                "metadata.log.max.record.bytes.between.snapshots",
                "metadata.log.max.snapshot.interval.ms",
                "metadata.log.segment.bytes",
                "metadata.log.segment.ms",
                "metadata.max.idle.interval.ms",
                "metadata.max.retention.bytes",
                "metadata.max.retention.ms",
            ],
        ),
        (
            "Metrics are served in Prometheus format on `http.port`.",
            &[
                "controller.performance.always.log.threshold.ms",
                "controller.performance.sample.period.ms",
                "kafka.metrics.polling.interval.secs",
                "kafka.metrics.reporters",
                "metric.reporters",
                "metrics.num.samples",
                "metrics.recording.level",
                "metrics.sample.window.ms",
                "telemetry.max.bytes",
            ],
        ),
        (
            "Sakia has no thread pools. Use `shards` to set the number of threads.",
            &[
                "background.threads",
                "group.consumer.assignor.offload.enable",
                "group.coordinator.append.linger.ms",
                "group.coordinator.background.threads",
                "group.coordinator.cached.buffer.max.bytes",
                "group.coordinator.threads",
                "num.io.threads",
                "num.network.threads",
                "num.recovery.threads.per.data.dir",
            ],
        ),
        (
            "Replica fetchers have fixed backoffs and limits.",
            &[
                "replica.fetch.backoff.ms",
                "replica.fetch.min.bytes",
                "replica.socket.receive.buffer.bytes",
                "replica.socket.timeout.ms",
            ],
        ),
        (
            "Sockets use the kernel's defaults and fixed limits.",
            &[
                "socket.connection.setup.timeout.max.ms",
                "socket.connection.setup.timeout.ms",
                "socket.listen.backlog.size",
                "socket.receive.buffer.bytes",
                "socket.send.buffer.bytes",
            ],
        ),
        ("In-flight requests have a fixed limit per connection.", &["queued.max.requests"]),
        (
            "Delayed operations are removed when they complete, so there is nothing to purge.",
            &[
                "delete.records.purgatory.purge.interval.requests",
                "fetch.purgatory.purge.interval.requests",
                "producer.purgatory.purge.interval.requests",
            ],
        ),
        (
            "Recovery points are saved when a segment rolls and at shutdown.",
            &["log.flush.offset.checkpoint.interval.ms", "log.flush.start.offset.checkpoint.interval.ms"],
        ),
        (
            "`__consumer_offsets` is not compressed, and its buffers are fixed.",
            &["offsets.load.buffer.size", "offsets.topic.compression.codec"],
        ),
        ("All listeners start together. Requests are denied until the ACLs are loaded.", &["early.start.listeners"]),
        ("A broker reports a failed log directory until the controller responds.", &["log.dir.failure.timeout.ms"]),
        ("Each shard moves its own replicas between log directories.", &["num.replica.alter.log.dirs.threads"]),
        ("A clean shutdown always transfers leadership to other brokers.", &["controlled.shutdown.enable"]),
        (
            "A broker retries its registration indefinitely.",
            &["initial.broker.registration.timeout.ms", "server.max.startup.time.ms"],
        ),
        ("Requests between brokers use fixed timeouts.", &["request.timeout.ms"]),
        (
            "This key is internal to Apache Kafka.",
            &[
                "log.initial.task.delay.ms",
                "unclean.leader.election.interval.ms",
                "unstable.api.versions.enable",
                "unstable.feature.versions.enable",
            ],
        ),
        (
            "The remote WAL is built in. Select the store with `remote.wal.storage.url`.",
            &[
                "remote.log.wal.storage.manager.class.name",
                "remote.log.wal.storage.manager.class.path",
                "remote.log.wal.storage.manager.impl.prefix",
            ],
        ),
        (
            "Shards pass records directly to the combiner, so there is no thread pool.",
            &["remote.wal.log.manager.thread.pool.size"],
        ),
        (
            "TLS does not use Java's providers. `ssl.enabled.protocols` selects the versions.",
            &[
                "security.providers",
                "ssl.keymanager.algorithm",
                "ssl.protocol",
                "ssl.provider",
                "ssl.secure.random.implementation",
                "ssl.trustmanager.algorithm",
            ],
        ),
        ("A new certificate may always have other names.", &["ssl.allow.dn.changes", "ssl.allow.san.changes"]),
        (
            "Delegation tokens are not supported.",
            &[
                "delegation.token.expiry.check.interval.ms",
                "delegation.token.expiry.time.ms",
                "delegation.token.max.lifetime.ms",
            ],
        ),
        (
            "GSSAPI (Kerberos) is not supported.",
            &[
                "sasl.kerberos.kinit.cmd",
                "sasl.kerberos.min.time.before.relogin",
                "sasl.kerberos.principal.to.local.rules",
                "sasl.kerberos.service.name",
                "sasl.kerberos.ticket.renew.jitter",
                "sasl.kerberos.ticket.renew.window.factor",
            ],
        ),
        (
            "A node requests its OAuth token with a client ID and a secret, not with an assertion.",
            &[
                "sasl.oauthbearer.assertion.algorithm",
                "sasl.oauthbearer.assertion.claim.aud",
                "sasl.oauthbearer.assertion.claim.exp.seconds",
                "sasl.oauthbearer.assertion.claim.iss",
                "sasl.oauthbearer.assertion.claim.jti.include",
                "sasl.oauthbearer.assertion.claim.nbf.seconds",
                "sasl.oauthbearer.assertion.claim.sub",
                "sasl.oauthbearer.assertion.file",
                "sasl.oauthbearer.assertion.private.key.file",
                "sasl.oauthbearer.assertion.private.key.passphrase",
                "sasl.oauthbearer.assertion.template.file",
            ],
        ),
        ("ACLs do not depend on the scope of a token.", &["sasl.oauthbearer.scope.claim.name"]),
        (
            "A token's issuer is checked if one is expected. A token with an unexpected audience is always rejected.",
            &["sasl.oauthbearer.allow.unverified.audience", "sasl.oauthbearer.allow.unverified.issuer"],
        ),
        (
            "SASL uses fixed timeouts, backoff and limits.",
            &[
                "sasl.login.connect.timeout.ms",
                "sasl.login.read.timeout.ms",
                "sasl.login.refresh.buffer.seconds",
                "sasl.login.refresh.min.period.seconds",
                "sasl.login.refresh.window.factor",
                "sasl.login.refresh.window.jitter",
                "sasl.login.retry.backoff.max.ms",
                "sasl.login.retry.backoff.ms",
                "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms",
                "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms",
            ],
        ),
        ("Two-phase commit is not supported.", &["transaction.two.phase.commit.enable"]),
        ("It is used only in place of a missing `node.id`, and must otherwise equal it.", &["broker.id"]),
        ("As in Kafka 4, ZooKeeper is not used. See `controller.quorum.voters`.", &["zookeeper.connect"]),
    ],
    rejected: &[
        ("Delegation tokens are not supported. Use SCRAM or OAUTHBEARER.", &[("delegation.token.secret.key", "")]),
        (
            "Java classes cannot be loaded. Use `ssl.principal.mapping.rules` to derive user names.",
            &[(
                "principal.builder.class",
                "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder",
            )],
        ),
        ("Quota plugins cannot be loaded.", &[("client.quota.callback.class", "")]),
        (
            "Java classes cannot be loaded.",
            &[("alter.config.policy.class.name", ""), ("create.topic.policy.class.name", "")],
        ),
    ],
};

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::keys::{Effect, INERT_GROUP_KEYS};
    use crate::{BROKER_KEYS, GROUP_KEYS, TOPIC_KEYS, find_key};

    #[test]
    fn compatibility_page_lists_exactly_the_ignored_keys() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/COMPATIBILITY.md");
        let page = std::fs::read_to_string(path).unwrap();
        let (_, section) = page.split_once("\n## Ignored settings\n").expect("the page has the section");
        let section = section.split("\n## ").next().unwrap();
        // The keys follow the reason, in the indented lines of each list item.
        let key_lines = section.lines().filter(|line| line.starts_with("  `"));
        let listed: BTreeSet<&str> = key_lines.flat_map(|line| line.split('`').skip(1).step_by(2)).collect();

        let declared = BROKER_KEYS.iter().chain(TOPIC_KEYS).chain(GROUP_KEYS).chain(INERT_GROUP_KEYS);
        let mut ignored: BTreeSet<&str> =
            declared.filter(|key| matches!(key.effect, Effect::None)).map(|key| key.name).collect();
        // This key takes effect before the config is built.
        ignored.remove("config.providers");
        ignored.extend(UNSUPPORTED_BROKER_KEYS.ignored.iter().flat_map(|(_, names)| names.iter().copied()));
        ignored.extend(UNSUPPORTED_BROKER_KEYS.plugin_prefixes);
        let wrong: Vec<_> = listed.symmetric_difference(&ignored).collect();
        assert!(wrong.is_empty(), "add or remove {wrong:?} under \"Ignored settings\" in docs/COMPATIBILITY.md");
    }

    #[test]
    fn every_kafka_key_is_either_supported_or_listed_as_unsupported() {
        let broker = include_str!("../testdata/kafka-4.4.0-broker.txt");
        let topic = include_str!("../testdata/kafka-4.4.0-topic.txt");
        assert!(broker.lines().count() > 30 && topic.lines().count() > 30, "a key list is incomplete");
        for name in broker.lines().filter_map(|line| line.split(' ').next()) {
            let is_supported = find_key(BROKER_KEYS, name).is_some();
            assert!(
                is_supported != UNSUPPORTED_BROKER_KEYS.classify(name, "").is_some(),
                "{name} must be either supported or unsupported"
            );
        }
        for name in topic.lines().filter_map(|line| line.split(' ').next()) {
            assert!(find_key(TOPIC_KEYS, name).is_some(), "{name} must be supported");
        }
    }

    #[test]
    fn no_key_of_kafka_or_sakia_is_taken_for_another_products_protection() {
        for name in BROKER_KEYS.iter().map(|key| key.name).chain(UNSUPPORTED_BROKER_KEYS.names()) {
            assert_eq!(unmet_protection(name, "true"), None, "{name}");
        }
    }

    #[test]
    fn rejected_key_is_accepted_with_its_default_value() {
        let classify = |value| UNSUPPORTED_BROKER_KEYS.classify("create.topic.policy.class.name", value);
        assert_eq!(classify(" "), Some(Verdict::MatchesBehavior));
        assert!(matches!(classify("Policy"), Some(Verdict::Rejected(_))));
        assert_eq!(UNSUPPORTED_BROKER_KEYS.classify("authorizer.class", ""), None);
    }
}
