# A driver file for the OpenMessaging Benchmark; see docs/BENCHMARKING.md.
#
# Followers fetch the records from the leader, as in Apache Kafka.
name: Sakia-direct
driverClass: io.openmessaging.benchmark.driver.kafka.KafkaBenchmarkDriver
replicationFactor: 3

topicConfig: |
  min.insync.replicas=2
  remote.wal.storage.enable=false

commonConfig: |
  bootstrap.servers=127.0.0.1:9092

# Both driver files have the batches that the remote WAL needs, so that their results can be compared.
producerConfig: |
  acks=all
  enable.idempotence=true
  batch.size=262144
  max.request.size=4194304
  linger.ms=1

consumerConfig: |
  auto.offset.reset=earliest
  enable.auto.commit=false
