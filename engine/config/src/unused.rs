//! Keys that Apache Kafka 4.3 knows and that have nothing to act on here, by the reason. Pure.
//!
//! Where ignoring a key harms nobody it is accepted; where somebody would rely on it, only the value that holds anyway is.

use std::fmt::Write as _;

/// What setting such a key means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// It says what holds anyway.
    Holds,
    /// Accepted, and changes nothing, for this reason.
    Ignored(&'static str),
    /// Refused, for this reason.
    Refused(&'static str),
}

/// Why settings of plugins change nothing.
pub(super) const OF_A_PLUGIN: &str = "for a plugin of Kafka; Sakia has its own";

/// Such keys of one kind.
pub(super) struct Unused {
    /// Kafka hands what begins so to its plugins of tiered storage.
    plugins: &'static [&'static str],
    /// Reason and names.
    ignored: &'static [(&'static str, &'static [&'static str])],
    /// Reason and names, each with the one value that is accepted: Kafka's default.
    refused: &'static [(&'static str, &'static [(&'static str, &'static str)])],
}

impl Unused {
    /// `None` for a key that is not here.
    pub(super) fn judge(&self, name: &str, value: &str) -> Option<Verdict> {
        if self.plugins.iter().any(|prefix| name.starts_with(prefix)) {
            return Some(Verdict::Ignored(OF_A_PLUGIN));
        }
        if let Some((reason, _)) = self.ignored.iter().find(|(_, names)| names.contains(&name)) {
            return Some(Verdict::Ignored(reason));
        }
        self.refused.iter().find_map(|(reason, keys)| {
            let (_, default) = keys.iter().find(|(known, _)| *known == name)?;
            let holds = value.trim().eq_ignore_ascii_case(default);
            Some(if holds { Verdict::Holds } else { Verdict::Refused(reason) })
        })
    }

    /// A table for `docs/SETTINGS.md`.
    pub(super) fn markdown(&self) -> String {
        let mut table = String::from("| other keys of Kafka | effect |\n| --- | --- |\n");
        for (reason, names) in self.ignored {
            let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
            let _ = writeln!(table, "| {} | accepted, no effect: {reason} |", names.join(", "));
        }
        for (reason, keys) in self.refused {
            let keys = keys.iter().map(|(name, default)| match *default {
                "" => format!("`{name}`"),
                default => format!("`{name}` (except `{default}`)"),
            });
            let _ = writeln!(table, "| {} | refused: {reason} |", keys.collect::<Vec<_>>().join(", "));
        }
        table
    }
}

/// Keys of `server.properties`.
pub(super) static BROKER_UNUSED: Unused = Unused {
    plugins: &["rsm.config.", "rlmm.config."],
    ignored: &[
        (
            "There are no transactions yet.",
            &[
                "add.partitions.to.txn.retry.backoff.max.ms",
                "add.partitions.to.txn.retry.backoff.ms",
                "transaction.abort.timed.out.transaction.cleanup.interval.ms",
                "transaction.max.timeout.ms",
                "transaction.partition.verification.enable",
                "transaction.remove.expired.transaction.cleanup.interval.ms",
                "transaction.state.log.load.buffer.size",
                "transaction.state.log.min.isr",
                "transaction.state.log.num.partitions",
                "transaction.state.log.replication.factor",
                "transaction.state.log.segment.bytes",
                "transactional.id.expiration.ms",
            ],
        ),
        (
            "There are no share groups yet.",
            &[
                "group.share.assignment.interval.ms",
                "group.share.assignors",
                "group.share.delivery.count.limit",
                "group.share.heartbeat.interval.ms",
                "group.share.initialize.retry.interval.ms",
                "group.share.max.assignment.interval.ms",
                "group.share.max.delivery.count.limit",
                "group.share.max.heartbeat.interval.ms",
                "group.share.max.partition.max.record.locks",
                "group.share.max.record.lock.duration.ms",
                "group.share.max.session.timeout.ms",
                "group.share.max.share.sessions",
                "group.share.max.size",
                "group.share.min.assignment.interval.ms",
                "group.share.min.delivery.count.limit",
                "group.share.min.heartbeat.interval.ms",
                "group.share.min.partition.max.record.locks",
                "group.share.min.record.lock.duration.ms",
                "group.share.min.session.timeout.ms",
                "group.share.partition.max.record.locks",
                "group.share.persister.class.name",
                "group.share.record.lock.duration.ms",
                "group.share.session.timeout.ms",
                "share.coordinator.append.linger.ms",
                "share.coordinator.cached.buffer.max.bytes",
                "share.coordinator.cold.partition.snapshot.interval.ms",
                "share.coordinator.load.buffer.size",
                "share.coordinator.snapshot.update.records.per.snapshot",
                "share.coordinator.state.topic.compression.codec",
                "share.coordinator.state.topic.min.isr",
                "share.coordinator.state.topic.num.partitions",
                "share.coordinator.state.topic.prune.interval.ms",
                "share.coordinator.state.topic.replication.factor",
                "share.coordinator.state.topic.segment.bytes",
                "share.coordinator.threads",
                "share.coordinator.write.timeout.ms",
                "share.fetch.purgatory.purge.interval.requests",
            ],
        ),
        (
            "Only classic consumer groups exist yet.",
            &[
                "group.consumer.assignment.interval.ms",
                "group.consumer.assignors",
                "group.consumer.heartbeat.interval.ms",
                "group.consumer.max.assignment.interval.ms",
                "group.consumer.max.heartbeat.interval.ms",
                "group.consumer.max.session.timeout.ms",
                "group.consumer.max.size",
                "group.consumer.migration.policy",
                "group.consumer.min.assignment.interval.ms",
                "group.consumer.min.heartbeat.interval.ms",
                "group.consumer.min.session.timeout.ms",
                "group.consumer.regex.refresh.interval.ms",
                "group.consumer.session.timeout.ms",
                "group.coordinator.rebalance.protocols",
                "group.streams.assignment.interval.ms",
                "group.streams.heartbeat.interval.ms",
                "group.streams.initial.rebalance.delay.ms",
                "group.streams.max.assignment.interval.ms",
                "group.streams.max.heartbeat.interval.ms",
                "group.streams.max.session.timeout.ms",
                "group.streams.max.size",
                "group.streams.max.standby.replicas",
                "group.streams.min.assignment.interval.ms",
                "group.streams.min.heartbeat.interval.ms",
                "group.streams.min.session.timeout.ms",
                "group.streams.num.standby.replicas",
                "group.streams.session.timeout.ms",
            ],
        ),
        (
            "Nothing is compacted yet.",
            &[
                "log.cleaner.backoff.ms",
                "log.cleaner.dedupe.buffer.size",
                "log.cleaner.delete.retention.ms",
                "log.cleaner.enable",
                "log.cleaner.io.buffer.load.factor",
                "log.cleaner.io.buffer.size",
                "log.cleaner.io.max.bytes.per.second",
                "log.cleaner.max.compaction.lag.ms",
                "log.cleaner.min.cleanable.ratio",
                "log.cleaner.min.compaction.lag.ms",
                "log.cleaner.threads",
            ],
        ),
        (
            "The slow store is chosen by `remote.log.storage.url`, and `__remote_log_metadata` tells what it holds.",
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
            "Copies and deletions are bounded by `remote.log.manager.copier.thread.pool.size`; pauses between tries are fixed.",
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
            "Only `remote.log.index.file.cache.total.size.bytes` bounds what is kept.",
            &["remote.log.index.file.cache.ttl.ms"],
        ),
        ("A new replica copies all that its leader's disk has.", &["follower.fetch.last.tiered.offset.enable"]),
        (
            "Reads of the slow store are bounded by the memory that they need.",
            &["remote.log.reader.max.pending.tasks", "remote.log.reader.threads"],
        ),
        (
            "There are no quotas yet.",
            &[
                "alter.log.dirs.replication.quota.window.num",
                "alter.log.dirs.replication.quota.window.size.seconds",
                "controller.quota.window.num",
                "controller.quota.window.size.seconds",
                "quota.window.num",
                "quota.window.size.seconds",
                "replication.quota.window.num",
                "replication.quota.window.size.seconds",
            ],
        ),
        (
            "Logs keep the producer's bytes.",
            &["compression.gzip.level", "compression.lz4.level", "compression.zstd.level"],
        ),
        (
            "Only Kafka with ZooKeeper had it: every leader goes back to the preferred replica, however few there are.",
            &["leader.imbalance.per.broker.percentage"],
        ),
        (
            "Elections and waits among controllers have limits of their own.",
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
            "The controller's log looks after its own size.",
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
            "Metrics are at `http.port`.",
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
            "Use `shards`: each does its own share of the work.",
            &[
                "background.threads",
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
            "There is one fetcher per leader broker, which asks again by itself.",
            &[
                "num.replica.fetchers",
                "replica.fetch.backoff.ms",
                "replica.fetch.min.bytes",
                "replica.socket.receive.buffer.bytes",
                "replica.socket.timeout.ms",
            ],
        ),
        (
            "The kernel and fixed bounds look after sockets.",
            &[
                "socket.connection.setup.timeout.max.ms",
                "socket.connection.setup.timeout.ms",
                "socket.listen.backlog.size",
                "socket.receive.buffer.bytes",
                "socket.send.buffer.bytes",
            ],
        ),
        (
            "Requests in flight are bounded per connection.",
            &["max.request.partition.size.limit", "queued.max.request.bytes", "queued.max.requests"],
        ),
        ("Only replicas have fetch sessions yet.", &["max.incremental.fetch.session.cache.slots"]),
        (
            "A request that waits leaves nothing behind to be purged.",
            &[
                "delete.records.purgatory.purge.interval.requests",
                "fetch.purgatory.purge.interval.requests",
                "producer.purgatory.purge.interval.requests",
            ],
        ),
        ("An answer holds at most 55 MiB.", &["fetch.max.bytes"]),
        ("A segment in use is kept by its readers.", &["log.segment.delete.delay.ms"]),
        (
            "Segments grow in place, their indexes with them, and roll without jitter.",
            &["log.index.size.max.bytes", "log.preallocate", "log.roll.jitter.hours", "log.roll.jitter.ms"],
        ),
        (
            "Recovery points are saved at rolls and stops.",
            &["log.flush.offset.checkpoint.interval.ms", "log.flush.start.offset.checkpoint.interval.ms"],
        ),
        (
            "`__consumer_offsets` is stored like any other topic, except that retention never applies to it. Its timeouts are fixed.",
            &[
                "offsets.commit.timeout.ms",
                "offsets.load.buffer.size",
                "offsets.retention.check.interval.ms",
                "offsets.topic.compression.codec",
                "offsets.topic.segment.bytes",
            ],
        ),
        ("Brokers use the first client listener.", &["inter.broker.listener.name"]),
        ("There is no authorizer that a listener would wait for.", &["early.start.listeners"]),
        (
            "One data folder for now: a broker whose disk fails ends.",
            &["log.dir.failure.timeout.ms", "num.replica.alter.log.dirs.threads"],
        ),
        ("A clean stop hands over what the broker leads.", &["controlled.shutdown.enable"]),
        (
            "A broker tries to register for as long as it runs.",
            &["initial.broker.registration.timeout.ms", "server.max.startup.time.ms"],
        ),
        ("Waits between brokers have limits of their own.", &["request.timeout.ms"]),
        (
            "Inner workings of Apache Kafka.",
            &[
                "log.initial.task.delay.ms",
                "producer.id.expiration.check.interval.ms",
                "unclean.leader.election.interval.ms",
                "unstable.api.versions.enable",
                "unstable.feature.versions.enable",
            ],
        ),
        ("There are no ACLs yet.", &["allow.everyone.if.no.acl.found", "super.users"]),
        (
            "The store is chosen by `remote.wal.storage.url`.",
            &[
                "remote.log.wal.storage.manager.class.name",
                "remote.log.wal.storage.manager.class.path",
                "remote.log.wal.storage.manager.impl.prefix",
            ],
        ),
        ("Shards lend bytes; no pool is needed.", &["remote.wal.log.manager.thread.pool.size"]),
    ],
    refused: &[
        (
            "There is no TLS yet.",
            &[
                ("security.inter.broker.protocol", "PLAINTEXT"),
                ("security.providers", ""),
                ("ssl.allow.dn.changes", "false"),
                ("ssl.allow.san.changes", "false"),
                ("ssl.cipher.suites", ""),
                ("ssl.client.auth", "none"),
                ("ssl.enabled.protocols", "TLSv1.2,TLSv1.3"),
                ("ssl.endpoint.identification.algorithm", "https"),
                ("ssl.engine.factory.class", ""),
                ("ssl.key.password", ""),
                ("ssl.keymanager.algorithm", "SunX509"),
                ("ssl.keystore.certificate.chain", ""),
                ("ssl.keystore.key", ""),
                ("ssl.keystore.location", ""),
                ("ssl.keystore.password", ""),
                ("ssl.keystore.type", "JKS"),
                ("ssl.principal.mapping.rules", "DEFAULT"),
                ("ssl.protocol", "TLSv1.3"),
                ("ssl.provider", ""),
                ("ssl.secure.random.implementation", ""),
                ("ssl.trustmanager.algorithm", "PKIX"),
                ("ssl.truststore.certificates", ""),
                ("ssl.truststore.location", ""),
                ("ssl.truststore.password", ""),
                ("ssl.truststore.type", "JKS"),
            ],
        ),
        (
            "There is no SASL yet.",
            &[
                ("connection.failed.authentication.delay.ms", "100"),
                ("connections.max.reauth.ms", "0"),
                ("delegation.token.expiry.check.interval.ms", "3600000"),
                ("delegation.token.expiry.time.ms", "86400000"),
                ("delegation.token.max.lifetime.ms", "604800000"),
                ("delegation.token.secret.key", ""),
                ("sasl.client.callback.handler.class", ""),
                ("sasl.enabled.mechanisms", "GSSAPI"),
                ("sasl.jaas.config", ""),
                ("sasl.kerberos.kinit.cmd", "/usr/bin/kinit"),
                ("sasl.kerberos.min.time.before.relogin", "60000"),
                ("sasl.kerberos.principal.to.local.rules", "DEFAULT"),
                ("sasl.kerberos.service.name", ""),
                ("sasl.kerberos.ticket.renew.jitter", "0.05"),
                ("sasl.kerberos.ticket.renew.window.factor", "0.8"),
                ("sasl.login.callback.handler.class", ""),
                ("sasl.login.class", ""),
                ("sasl.login.connect.timeout.ms", ""),
                ("sasl.login.read.timeout.ms", ""),
                ("sasl.login.refresh.buffer.seconds", "300"),
                ("sasl.login.refresh.min.period.seconds", "60"),
                ("sasl.login.refresh.window.factor", "0.8"),
                ("sasl.login.refresh.window.jitter", "0.05"),
                ("sasl.login.retry.backoff.max.ms", "10000"),
                ("sasl.login.retry.backoff.ms", "100"),
                ("sasl.mechanism.controller.protocol", "GSSAPI"),
                ("sasl.mechanism.inter.broker.protocol", "GSSAPI"),
                ("sasl.oauthbearer.assertion.algorithm", "RS256"),
                ("sasl.oauthbearer.assertion.claim.aud", ""),
                ("sasl.oauthbearer.assertion.claim.exp.seconds", "300"),
                ("sasl.oauthbearer.assertion.claim.iss", ""),
                ("sasl.oauthbearer.assertion.claim.jti.include", "false"),
                ("sasl.oauthbearer.assertion.claim.nbf.seconds", "60"),
                ("sasl.oauthbearer.assertion.claim.sub", ""),
                ("sasl.oauthbearer.assertion.file", ""),
                ("sasl.oauthbearer.assertion.private.key.file", ""),
                ("sasl.oauthbearer.assertion.private.key.passphrase", ""),
                ("sasl.oauthbearer.assertion.template.file", ""),
                ("sasl.oauthbearer.client.credentials.client.id", ""),
                ("sasl.oauthbearer.client.credentials.client.secret", ""),
                ("sasl.oauthbearer.clock.skew.seconds", "30"),
                ("sasl.oauthbearer.expected.audience", ""),
                ("sasl.oauthbearer.expected.issuer", ""),
                ("sasl.oauthbearer.jwks.endpoint.refresh.ms", "3600000"),
                ("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms", "10000"),
                ("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms", "100"),
                ("sasl.oauthbearer.jwks.endpoint.url", ""),
                (
                    "sasl.oauthbearer.jwt.retriever.class",
                    "org.apache.kafka.common.security.oauthbearer.DefaultJwtRetriever",
                ),
                (
                    "sasl.oauthbearer.jwt.validator.class",
                    "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator",
                ),
                ("sasl.oauthbearer.scope", ""),
                ("sasl.oauthbearer.scope.claim.name", "scope"),
                ("sasl.oauthbearer.sub.claim.name", "sub"),
                ("sasl.oauthbearer.token.endpoint.url", ""),
                ("sasl.server.callback.handler.class", ""),
                ("sasl.server.max.receive.size", "524288"),
            ],
        ),
        (
            "There are no ACLs yet.",
            &[
                ("authorizer.class.name", ""),
                (
                    "principal.builder.class",
                    "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder",
                ),
            ],
        ),
        ("There are no quotas yet.", &[("client.quota.callback.class", "")]),
        ("There are no transactions yet.", &[("transaction.two.phase.commit.enable", "false")]),
        (
            "Classes of Java cannot be loaded.",
            &[("alter.config.policy.class.name", ""), ("config.providers", ""), ("create.topic.policy.class.name", "")],
        ),
        ("Use `node.id`.", &[("broker.id", "-1")]),
        ("Logs keep the producer's bytes.", &[("compression.type", "producer")]),
        ("Topics can always be deleted.", &[("delete.topic.enable", "true")]),
        (
            "Connections are bounded by `max.connections` alone.",
            &[
                ("max.connection.creation.rate", "2147483647"),
                ("max.connections.per.ip", "2147483647"),
                ("max.connections.per.ip.overrides", ""),
            ],
        ),
        ("The set of controllers cannot change.", &[("controller.quorum.auto.join.enable", "false")]),
        ("One data folder for now; use `log.dirs`.", &[("cordoned.log.dirs", ""), ("metadata.log.dir", "")]),
        (
            "It is fixed at Kafka's default.",
            &[("offset.metadata.max.bytes", "4096"), ("producer.id.expiration.ms", "86400000")],
        ),
        ("There is no ZooKeeper; set `controller.quorum.voters`.", &[("zookeeper.connect", "")]),
    ],
};

/// Keys of a topic.
pub(super) static TOPIC_UNUSED: Unused = Unused {
    plugins: &[],
    ignored: &[
        (
            "Logs keep the producer's bytes.",
            &["compression.gzip.level", "compression.lz4.level", "compression.zstd.level"],
        ),
        (
            "Nothing is compacted yet.",
            &["delete.retention.ms", "max.compaction.lag.ms", "min.cleanable.dirty.ratio", "min.compaction.lag.ms"],
        ),
        ("A segment in use is kept by its readers.", &["file.delete.delay.ms"]),
        (
            "Segments grow in place, their indexes with them, and roll without jitter.",
            &["preallocate", "segment.index.bytes", "segment.jitter.ms"],
        ),
        ("Inner workings of Apache Kafka.", &["internal.segment.bytes"]),
    ],
    refused: &[(
        "There are no quotas yet.",
        &[("follower.replication.throttled.replicas", ""), ("leader.replication.throttled.replicas", "")],
    )],
};

#[cfg(test)]
mod tests {
    use super::super::table::{BROKER, TOPIC, find};
    use super::*;

    #[test]
    fn every_key_of_kafka_has_one_status() {
        let broker = include_str!("../testdata/kafka-4.3.1-broker.txt");
        let topic = include_str!("../testdata/kafka-4.3.1-topic.txt");
        for (names, table, unused) in [(broker, BROKER, &BROKER_UNUSED), (topic, TOPIC, &TOPIC_UNUSED)] {
            assert!(names.lines().count() > 30, "the list is whole");
            for name in names.lines() {
                let is_used = find(table, name).is_some();
                assert!(is_used != unused.judge(name, "").is_some(), "{name} has no status, or two");
            }
        }
    }

    #[test]
    fn a_refused_key_may_say_what_holds_anyway() {
        let judge = |value| BROKER_UNUSED.judge("delete.topic.enable", value);
        assert_eq!(judge("true"), Some(Verdict::Holds));
        assert!(matches!(judge("false"), Some(Verdict::Refused(_))));
        assert_eq!(BROKER_UNUSED.judge("delete.topic.enabled", "true"), None);
    }
}
