//! Bounds of the broker outside the log, each with its reason and what happens at it.

use std::time::Duration;

use sakia_remote::limits::CONNECTION_IDLE_MAX;

/// Requests of one connection that are started and not answered. At the bound reading pauses (back-pressure by TCP).
pub const REQUESTS_IN_FLIGHT_MAX: usize = 32;

/// Bytes of these requests; a larger one is started alone. At it: the next one waits, and nothing behind it is read.
pub const REQUESTS_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

/// How long answers under way may take once a peer has sent something we refuse. Then the connection is closed without
/// them: a waiting fetch must not keep it.
pub const LAST_ANSWERS_WAIT: Duration = Duration::from_millis(500);

/// First read of an idle connection: idle connections must cost little.
pub const RECEIVE_BYTES_MIN: usize = 4 << 10;

/// Largest single read of a busy connection.
pub const RECEIVE_BYTES_MAX: usize = 256 << 10;

/// Messages in a shard's mailbox. At the bound senders wait; answers never go through it.
pub const SHARD_MAILBOX: usize = 4096;

/// Messages in the combiner's mailbox. At the bound shards keep their ranges and offer them again.
pub const COMBINER_MAILBOX: usize = 4096;

/// Requests for a checkpoint that wait. At the bound shards wait: one write answers all of them.
pub const CHECKPOINTS_ASKED: usize = 256;

/// Messages in the control shard's mailbox. At the bound senders wait.
pub const CONTROL_MAILBOX: usize = 1024;

/// Messages taken from a mailbox before other tasks of the shard run.
pub const MESSAGES_PER_TURN: usize = 256;

/// Readers that changes of one partition wake. At the bound a further one waits for its time (`fetch.max.wait.ms`), then reads.
pub const WAITERS_PER_PARTITION_MAX: usize = 4096;

/// Lines per second that bad connections may write to the log; the rest is counted and told in one line.
pub const BAD_CONNECTION_LINES_PER_SECOND: u32 = 5;

/// Bytes of the sentence in a refusal. A longer one is cut: sentences repeat names that clients gave, and with the longest
/// of those the answer could not be written any more.
pub const REFUSAL_SENTENCE_BYTES_MAX: usize = 1024;

/// Partitions in one answer that describes topics (Kafka's default). The rest comes with the next ones.
pub const PARTITIONS_PER_PAGE_MAX: usize = 2000;

/// Bytes lent to the combiner as one range. A larger appended run is lent in several.
pub const LEND_BYTES_MAX: usize = 1 << 20;

/// How long a shard waits before it offers its messages again to a mailbox that was full.
pub const LEND_RETRY: Duration = Duration::from_millis(50);

/// How long a producer's later batches are refused after one that was: clients send that one again within a second
/// (`retry.backoff.max.ms`). Whoever gave it up is out of order from then on, as it is in Kafka.
pub const IN_TURN_MAX: Duration = Duration::from_secs(5);

/// Producers of a shard with a refused batch that are remembered. At the bound further ones are not: they may be told out of order.
pub const IN_TURN_PRODUCERS_MAX: usize = 10_000;

/// Record bytes in the answer to a consumer, whatever it asks for, and one batch (Kafka's default of `fetch.max.bytes`).
pub const FETCH_BYTES_MAX: usize = 55 << 20;

/// Record bytes, over all shards, of answers to consumers that are being read or not yet taken by their clients. Kafka has no
/// such bound: it sends from the page cache and holds nothing. The less is left, the less a fetch gets; with nothing left it
/// waits, no longer than the client wants to, and then gets one batch: a healthy client behind slow ones still gets on.
/// So what is held stays below this and one batch per connection.
pub const CONSUMER_ANSWER_BYTES: usize = 256 << 20;

/// A fetch that gets less than it asked for gets at least this much, or waits.
pub const FETCH_SHARE_MIN: usize = 256 << 10;

/// Of a shard's part of `CONSUMER_ANSWER_BYTES`, the least: brokers with many shards hold somewhat more.
pub const CONSUMER_ANSWER_BYTES_PER_SHARD_MIN: usize = 32 << 20;

/// Consumers' reads of cold segments that one shard has in flight. Further ones wait in line: many consumers far behind must
/// not keep the disk from appends and from replicas, whose reads are not counted here.
pub const COLD_READS_MAX: usize = 8;

/// Bytes of an answer to a consumer that are handed to its socket at once.
pub const SEND_STEP_BYTES: usize = 256 << 10;

/// The same for old records. The shard does nothing else while the kernel copies them, so new records wait this long at each of their hops.
pub const COLD_SEND_STEP_BYTES: usize = 64 << 10;

/// A client that does not take one such step for this long is closed when others wait for the room it holds. Without
/// others it has `connections.max.idle.ms`, as in Kafka: a consumer may be busy with what it has.
pub const SEND_STALL_MAX: Duration = Duration::from_secs(30);

/// Time that the checks of one produce request take at a stretch; other tasks of the shard run after it.
pub const CHECK_TIME_MAX: Duration = Duration::from_millis(2);

/// A stretch this long comes from a batch that is far from usual (a megabyte of many small records takes about 5 ms). Its
/// request then rests as long as it ran, one such request of a shard after another: together they get half of the shard.
pub const CHECK_TIME_LONG: Duration = Duration::from_millis(20);

/// Longest wait of a consumer's fetch, whatever it asks for.
pub const FETCH_WAIT_MAX: Duration = Duration::from_secs(600);

/// Partitions of one topic in a ListOffsets request that are asked at once. At the bound the next one waits for the first: a request may name
/// millions, and each is a task.
pub const OFFSETS_ASKED_MAX: usize = 1000;

/// Bytes of a request that is forwarded. A larger one closes its connection: its answer, which names and explains what was
/// asked for, might break the connection to the controller that all of a broker's requests share (`ADMIN_ANSWER_BYTES_MAX`).
/// So does one for more rows than a cluster has partitions: a byte may ask for a row, and each has a sentence.
/// MirrorMaker sends every setting of all its topics at once: some 11 MB for 10,000 topics.
pub const FORWARDED_BYTES_MAX: usize = 16 << 20;

/// How long a forwarded request may take, unanswered attempts to reach the controller included.
pub const FORWARD_MAX: Duration = Duration::from_secs(30);

/// How long it may take if the client allows less: a change of the active controller passes meanwhile.
pub const FORWARD_MIN: Duration = Duration::from_secs(1);

/// How long a client may wait until every live replica has moved its log's start, whatever it asks for.
pub const DELETE_RECORDS_MAX: Duration = Duration::from_mins(5);

/// Bytes of objects that one fetcher reads at a time. At the bound its next fetch waits.
pub const READING_BYTES_MAX: u64 = 64 << 20;

/// How long a fetch waits for reads to end: it also reports what was stored, and a read may be tried again for a while.
pub const READING_WAIT: Duration = Duration::from_millis(100);

/// A follower takes longer to write a slice of so many bytes than to fetch once more: other partitions do not wait for it.
pub const LONG_SLICE_BYTES: u64 = 64 << 10;

/// A new high watermark alone answers a follower's fetch after this wait (R9).
pub const HIGH_WATERMARK_WAKE: Duration = Duration::from_millis(5);

const _: () = assert!(RECEIVE_BYTES_MIN <= RECEIVE_BYTES_MAX);
const _: () = assert!(FETCH_SHARE_MIN <= CONSUMER_ANSWER_BYTES_PER_SHARD_MIN / 4);
const _: () = assert!(CHECK_TIME_MAX.as_millis() < CHECK_TIME_LONG.as_millis());
const _: () = assert!(MESSAGES_PER_TURN <= SHARD_MAILBOX);

/// What one produced batch may decompress to. Above it the batch is refused: a small bomb must not fill memory.
pub const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;

/// How long a stopping broker waits until its followers have everything: longer than `remote.wal.fallback.after.ms` usually
/// is. After it the broker stops all the same; what only it stored (acks=1) is then lost to the next leader.
pub const HAND_OVER_LIMIT: Duration = Duration::from_secs(2);

/// How long each thread of a process may take to stop cleanly. After it the process ends anyway, and the next start
/// recovers.
pub const STOP_LIMIT: Duration = Duration::from_secs(3);

/// How long a commit of offsets or of a group's state may take until its members are told that it failed.
pub const OFFSETS_COMMIT_LIMIT: Duration = Duration::from_secs(5);

/// Bytes of records that a group coordinator puts into one batch; more go into several. One record above it is refused
/// MESSAGE_TOO_LARGE: no follower could get it.
pub const GROUP_BATCH_BYTES_MAX: usize = 16 << 20;

/// Bytes of the offsets topic read at once when a coordinator loads.
pub const REPLAY_BYTES: usize = 1 << 20;

/// Longest answer that a broker takes from a peer.
pub const PEER_ANSWER_BYTES_MAX: usize = 128 << 20;

const _: () = assert!(GROUP_BATCH_BYTES_MAX < PEER_ANSWER_BYTES_MAX / 2);

/// PUTs that any broker may have under way (`remote.wal.log.manager.combiner.thread.pool.size`): a gapless stream holds fewer objects behind
/// the first one that does not stand. At the bound the next object waits.
pub const PUTS_IN_FLIGHT_MAX: i64 = 64;

/// Pause before an object of the gapless stream is put again after all attempts at it have failed. It doubles up to the longest.
pub const GAPLESS_RETRY: Duration = Duration::from_millis(100);

/// See `GAPLESS_RETRY`. Whoever waits for acks=all gets them no later than this once the bucket works.
pub const GAPLESS_RETRY_MAX: Duration = Duration::from_secs(2);

/// How often a gapless stream gets a checkpoint, and its oldest objects are looked at. Whoever opens a run reads all objects that came
/// after the last one.
pub const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);

/// Bytes of a checkpoint that say how logs stood, all together. At the bound logs are left out: whoever takes one of these over without it
/// reads all of it before it serves.
pub const CHECKPOINT_LOGS_BYTES: usize = 4 << 20;

/// The same for one log: that of some thousand producers. Above it the log is left out.
pub const LOG_STATE_BYTES: usize = 256 << 10;

const _: () = assert!(LOG_STATE_BYTES <= CHECKPOINT_LOGS_BYTES);

/// How often what earlier processes left of gapless streams is looked at: each listing is billed. As often as checkpoints are written while whole
/// pages of it are deleted.
pub const LEFT_STREAMS_EVERY: Duration = Duration::from_mins(10);

/// How long a seal stands after everything else of its stream was deleted: a writer that stood still for longer must find its
/// registration gone before it finds the place free.
pub const SEALS_KEPT: Duration = Duration::from_hours(24);

/// Pause before a leader tries again to open its run: the bucket, or the controller, did not answer. It doubles up to the longest.
pub const OPENING_RETRY: Duration = Duration::from_millis(200);

/// See `OPENING_RETRY`. Each attempt may list and read much.
pub const OPENING_RETRY_MAX: Duration = Duration::from_secs(10);

/// How long one request to the bucket is tried while a leader that opens its run reads what others left.
pub const HISTORY_PATIENCE: Duration = Duration::from_secs(30);

/// Slices that a shard reads at once, or has read and not appended yet, for leaders that continue their logs from the bucket. Each has at
/// most `LEND_BYTES_MAX` and one batch.
pub const SLICES_READ_MAX: usize = 64;

/// Of these, those of one partition.
pub const SLICES_READ_AHEAD: usize = 16;

/// Logs of a shard that get back at once what their leaders began without: each knows up to `SEARCH_SLICES_MAX` slices, some 20 MB. The next
/// one waits.
pub const OLDER_LOGS_MAX: usize = 2;

/// Bytes of a segment that comes back (or one slice), held twice while it is written. At the bound the next segment begins.
pub const OLDER_SEGMENT_BYTES: usize = 16 << 20;

/// Bytes that are read at once for consumers of what has not come back (or one slice).
pub const OLDER_READ_BYTES: usize = 4 << 20;

/// Bytes of these that are held for one log. At the bound those read first go, and are read again if somebody asks.
pub const OLDER_HELD_BYTES: usize = 16 << 20;

/// Pause after which records that could not be read are looked for again. It doubles up to the longest: each search may read much.
pub const OLDER_RETRY: Duration = Duration::from_secs(2);

/// See `OLDER_RETRY`.
pub const OLDER_RETRY_MAX: Duration = Duration::from_mins(5);

const _: () = assert!(OLDER_READ_BYTES <= OLDER_HELD_BYTES);

/// How often a leader that opens its run looks whether it still leads.
pub const OPENING_LOOK: Duration = Duration::from_millis(10);

/// How long an uncleanly elected leader waits for an answer of the bucket, and looks at the newest objects of one broker, for what continues
/// its log. After it the leader serves what it has, unless something was found.
pub const SEARCH_LIMIT: Duration = Duration::from_secs(30);

/// How long it may take to list these objects, to look at older ones for logs that were found, and to read what continues them, while the
/// bucket answers: a busy broker leaves some hundred pages of names in an hour. At the bound as above.
pub const SEARCH_MAX: Duration = Duration::from_mins(5);

const _: () = assert!(SEARCH_LIMIT.as_secs() < SEARCH_MAX.as_secs());

/// How long a search waits for others to go with it.
pub const SEARCH_GATHER: Duration = Duration::from_millis(50);

/// Heads of objects that a search reads at once.
pub const SEARCH_HEADS_AT_ONCE: usize = 16;

/// Pause before a search repeats what failed. It doubles up to the longest.
pub const SEARCH_RETRY: Duration = Duration::from_millis(100);

/// See `SEARCH_RETRY`. Leaders that begin while a bucket is overloaded must not keep it so.
pub const SEARCH_RETRY_MAX: Duration = Duration::from_secs(5);

const _: () = assert!(SEARCH_RETRY_MAX.as_secs() < SEARCH_LIMIT.as_secs());

/// How often brokers renew the labels of incarnations that they may need, and look for others. At `remote.wal.retention.ms` if that is
/// less.
pub const INCARNATIONS_EVERY: Duration = Duration::from_hours(1);

/// How long objects that replicas confirm stay after the newest one of an incarnation that nobody here needs.
pub const LEFT_OBJECTS_KEPT: Duration = Duration::from_hours(24);

/// How long objects that alone may hold something stay after the label beside them was renewed for the last time: as folders that the
/// cluster does not know, so that a person may see what was lost.
pub const FORGOTTEN_KEPT: Duration = Duration::from_hours(7 * 24);

/// How long a broker waits for a bucket to say which number it has.
pub const CHOOSE_ATTEMPT: Duration = Duration::from_secs(2);

/// Pause before buckets are asked again, after none could be written; doubled each time.
pub const CHOOSE_PAUSE_MIN: Duration = Duration::from_millis(100);

/// Longest of these pauses. Brokers that start while a bucket is overloaded must not keep it so; the way back takes no longer than this.
pub const CHOOSE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// How long a broker that registers tries to write to the bucket of its own zone. After it the first one that can be written is
/// taken, until the next registration.
pub const OWN_BUCKET_WAIT: Duration = Duration::from_secs(5);

/// How long a bucket may be left alone until it is asked for something, so that there is a connection for the next object.
pub const LEFT_ALONE_MAX: Duration = Duration::from_secs(10);

const _: () = assert!(LEFT_ALONE_MAX.as_secs() < CONNECTION_IDLE_MAX.as_secs());

/// How long a search waits for one answer of the bucket.
pub const SEARCH_ATTEMPT: Duration = Duration::from_secs(5);
