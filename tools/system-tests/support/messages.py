"""Fragments of Sakia's log, error and CLI output that tests look for. Update them when those texts change."""

# `sakia dev`
DEV_READY_LINE = "ready"
DEV_PID_PATTERN = r"(?m)^(?:broker|controller) (\d) .* pid (\d+)"
DEV_RESTART_PID_PATTERN = r"pid (\d+)\D"
DEV_BROKER_ALREADY_RUNNING = "broker 1 is still running"

# Startup errors
LOG_DIR_IN_USE = "in use"
LOG_DIR_OWNED_BY_NODE_1 = "node 1"
FOREIGN_CLUSTER_PATTERN = r"refused|another cluster"

# Broker log: startup
# Users of Testcontainers wait for this text, so it must not change.
BROKER_UNFENCED = "the broker has been unfenced"
EPOLL_FALLBACK = "falling back to the slower epoll driver"
SHARDS_PINNED = "shards are pinned to"
SHARDS_NOT_PINNED = "shards are not pinned to CPUs, because"

# Broker log: connections
SLOW_LOOKUP = "a DNS lookup was slow or has failed"
BAD_CONNECTION_CLOSED = "closed a connection"

# Broker log: object store
OBJECT_STORE_LINE = "bucket"
WAL_UNAVAILABLE = "WAL bucket is unavailable"
TIER_UNAVAILABLE = "tiered storage is unavailable"
STORE_NOT_OWNED = "does not belong to this cluster"
CLAIM_COMMAND_PATTERN = r"`sakia store claim '(\S+)' (\S+)`"
ADVICE_NO_SUCH_BUCKET = "create the bucket"
ADVICE_ACCESS_DENIED = "grant these credentials permission"
ADVICE_CONDITIONAL_WRITES = "conditional writes"
ADVICE_CLOCK_SKEW = "Synchronize the local clock"
STORE_IGNORES_IF_NONE_MATCH = "overwrites existing objects"
STORE_REJECTS_DELETES = "does not delete"

# Broker log: tiered storage
FUTURE_TIMESTAMP_RETAINED = "timestamp in the future"
INVALID_METADATA_EVENTS = "records that are malformed"
INVALID_METADATA_EVENTS_COUNT_PATTERN = r"records=(\d+)"

# Admin API errors
OBJECT_ACK_UNSUPPORTED_BY_BROKER_1 = "broker 1 does not"
DISABLE_TIERING_NEEDS_DELETE = "remote.log.delete.on.disable=true"

# `sakia cluster shards`
SHARDS_OF_FENCED_BROKER = "it is fenced"
SHARDS_OF_OTHER_PROCESS = "not a running Sakia broker"

# A controller's messages about a node that has started without its volume.
ONLY_COPY_MISSING = "missing the only complete copy"
CLUSTER_EXISTS = "this node founds no cluster"
NOT_FOUNDING = "instead of founding a second cluster"

# `sakia tier verify` and `sakia tier repair`
VERIFY_CORRUPT = "is corrupt"
VERIFY_ORPHAN_OF_DELETED_TOPIC = "remains from a deleted topic"
REPAIR_WRONG_URL = "check that the URL equals remote.log.storage.url"
REPAIR_UPLOADED_AGAIN = "uploaded again"
REPAIR_ONE_SEGMENT_UNREADABLE = "1 segments cannot be read"

# `sakia bench report`
REPORT_OTHER_FORMAT = "has format version"

# `sakia bench`
BENCH_PROGRESS_PATTERN = r"\d+ s  produce "
BENCH_MEASURED_PATTERN = r"measured +([\d,]+) records"
BENCH_NO_STEADY_RATE = "No rate met the p99 limit"
BENCH_SOURCES_MATCH = "records from the bucket and the brokers match"
BENCH_BUCKET_RECORDS_PATTERN = r"^bucket +(\d+) records"
BENCH_RECORDS_FROM_BROKERS_PATTERN = r"(\d+) records were in no object"
BENCH_WRONG_URL = "check that the URL matches"

# The line for a failed authentication, and patterns for its causes.
AUTHENTICATION_FAILED = "authentication failed on listener"
WRONG_PASSWORD = "wrong password for user .?{user}"
UNKNOWN_USER = "user .?{user}.? does not exist"
EXPIRED_TOKEN = "the token expired"
EXPIRED_CERTIFICATE = "the peer's certificate expired on"
UNKNOWN_CA = "the peer's certificate is signed by an unknown CA"
NO_CERTIFICATE = "the peer sent no certificate"
OWN_CERTIFICATE_REJECTED = "the peer rejected our certificate"
