"""The request and response schemas of every API that the broker may advertise, in the notation of codec.py.

`test_every_advertised_version_gets_a_response` fails if the broker advertises an API that is missing here.
"""

from support.protocol.codec import parse_schema

API_VERSIONS_KEY = 18


class Api:
    """The key, first flexible version and schemas of one API."""

    def __init__(self, key, name, flexible_from, request, response):
        self.key, self.name, self.flexible_from = key, name, flexible_from
        self.request, self.response = parse_schema(request), parse_schema(response)

    def is_flexible(self, version):
        return version >= self.flexible_from


NEVER_FLEXIBLE = 1000
TOPIC = "name:str@-12 id:uuid@13-"
ACL_FILTER = "type:i8=1 name:str? pattern:i8=1 principal:str? host:str? operation:i8=1 permission:i8=1"
ACL_ENTRY = "principal:str host:str operation:i8 permission:i8"
QUOTA_ENTITY = "entity:[type:str name:str?]"
SHARE_TOPICS = "topics:[id:uuid partitions:[index:i32 acknowledgements:[first:i64 last:i64 types:[i8]]]]"
# The current leader is a struct, which ends with the number of its tags.
SHARE_LEADER = "leader:i32 leader_epoch:i32 leader_tags:i8"
ENDPOINTS = "endpoints:[id:i32 host:str port:i32 rack:str?]"
STATE_BATCHES = "batches:[first:i64 last:i64 state:i8 count:i16]"
TASKS = "[subtopology:str partitions:[i32]]?"


def _state_api(key, name, request, response=""):
    """Defines an API of the share coordinator, given the fields of a partition that are its own."""
    return (
        key,
        name,
        0,
        f"group:str topics:[id:uuid partitions:[index:i32 {request}]]",
        f"topics:[id:uuid partitions:[index:i32 error:i16 message:str? {response}]]",
    )


# fmt: off
_DEFINITIONS = [
    (0, "Produce", 9,
     f"transactional_id:str? acks:i16=-1 timeout:i32=5000 topics:[{TOPIC} partitions:[index:i32 records:bytes?]]",
     f"topics:[{TOPIC} partitions:[index:i32 error:i16 base:i64 append_time:i64@2- log_start:i64@5-"
     " record_errors:[index:i32 message:str?]@8- message:str?@8-]] throttle:i32@1-"),
    (1, "Fetch", 12,
     "replica:i32=-1@-14 max_wait:i32 min_bytes:i32 max_bytes:i32 isolation:i8 session:i32@7-"
     f" session_epoch:i32=-1@7- topics:[{TOPIC} partitions:[index:i32 leader_epoch:i32=-1@9- offset:i64"
     f" last_epoch:i32=-1@12- log_start:i64=-1@5- max_bytes:i32]] forgotten:[{TOPIC} partitions:[i32]]@7-"
     " rack:str@11-",
     f"throttle:i32@1- error:i16@7- session:i32@7- topics:[{TOPIC} partitions:[index:i32 error:i16"
     " high_watermark:i64 last_stable:i64@4- log_start:i64@5- aborted:[producer:i64 offset:i64]?@4-"
     " preferred:i32@11- records:bytes?]]"),
    (2, "ListOffsets", 6,
     "replica:i32=-1 isolation:i8@2- topics:[name:str partitions:[index:i32 leader_epoch:i32=-1@4- timestamp:i64]]"
     " timeout:i32=5000@10-",
     "throttle:i32@2- topics:[name:str partitions:[index:i32 error:i16 timestamp:i64@1- offset:i64@1-"
     " leader_epoch:i32@4-]]"),
    (3, "Metadata", 9,
     "topics:[id:uuid@10- name:str?]? auto_create:bool@4- cluster_operations:bool@8-10 topic_operations:bool@8-",
     "throttle:i32@3- brokers:[id:i32 host:str port:i32 rack:str?@1-] cluster:str?@2- controller:i32@1-"
     " topics:[error:i16 name:str? id:uuid@10- internal:bool@1- partitions:[error:i16 index:i32 leader:i32"
     " leader_epoch:i32@7- replicas:[i32] isr:[i32] offline:[i32]@5-] operations:i32@8-] operations:i32@8-10"
     " error:i16@13-"),
    (8, "OffsetCommit", 8,
     "group:str generation:i32=-1@1- member:str@1- instance:str?@7- retention:i64=-1@2-4 topics:[name:str@-9"
     " id:uuid@10- partitions:[index:i32 offset:i64 leader_epoch:i32=-1@6- metadata:str?]]",
     "throttle:i32@3- topics:[name:str@-9 id:uuid@10- partitions:[index:i32 error:i16]]"),
    (9, "OffsetFetch", 6,
     "group:str@-7 topics:[name:str partitions:[i32]]?@-7 groups:[group:str member:str?@9- member_epoch:i32=-1@9-"
     " topics:[name:str@-9 id:uuid@10- partitions:[i32]]?]@8- stable:bool@7-",
     "throttle:i32@3- topics:[name:str partitions:[index:i32 offset:i64 leader_epoch:i32@5- metadata:str?"
     " error:i16]]@-7 error:i16@2-7 groups:[group:str topics:[name:str@-9 id:uuid@10- partitions:[index:i32"
     " offset:i64 leader_epoch:i32 metadata:str? error:i16]] error:i16]@8-"),
    (10, "FindCoordinator", 3,
     "key:str@-3 key_type:i8@1- keys:[str]@4-",
     "throttle:i32@1- error:i16@-3 message:str?@1-3 node:i32@-3 host:str@-3 port:i32@-3 coordinators:[key:str"
     " node:i32 host:str port:i32 error:i16 message:str?]@4-"),
    (11, "JoinGroup", 6,
     "group:str session:i32=10000 rebalance:i32=1000@1- member:str instance:str?@5- protocol_type:str"
     " protocols:[name:str metadata:bytes] reason:str?@8-",
     "throttle:i32@2- error:i16 generation:i32 protocol_type:str?@7- protocol:str? leader:str skip:bool@9-"
     " member:str members:[id:str instance:str?@5- metadata:bytes]"),
    (12, "Heartbeat", 4,
     "group:str generation:i32 member:str instance:str?@3-",
     "throttle:i32@1- error:i16"),
    (13, "LeaveGroup", 4,
     "group:str member:str@-2 members:[id:str instance:str?@3- reason:str?@5-]@3-",
     "throttle:i32@1- error:i16 members:[id:str instance:str? error:i16]@3-"),
    (14, "SyncGroup", 4,
     "group:str generation:i32 member:str instance:str?@3- protocol_type:str?@5- protocol:str?@5-"
     " assignments:[id:str assignment:bytes]",
     "throttle:i32@1- error:i16 protocol_type:str?@5- protocol:str?@5- assignment:bytes"),
    (15, "DescribeGroups", 5,
     "groups:[str] operations:bool@3-",
     "throttle:i32@1- groups:[error:i16 message:str?@6- group:str state:str protocol_type:str protocol:str"
     " members:[id:str instance:str?@4- client:str host:str metadata:bytes assignment:bytes] operations:i32@3-]"),
    (16, "ListGroups", 3,
     "states:[str]@4- types:[str]@5-",
     "throttle:i32@1- error:i16 groups:[group:str protocol_type:str state:str@4- type:str@5-]"),
    (17, "SaslHandshake", NEVER_FLEXIBLE,
     "mechanism:str",
     "error:i16 mechanisms:[str]"),
    (18, "ApiVersions", 3,
     "software:str@3- software_version:str@3- cluster:str?@5- node:i32=-1@5-",
     "error:i16 apis:[key:i16 min:i16 max:i16] throttle:i32@1-"),
    (19, "CreateTopics", 5,
     "topics:[name:str partitions:i32 replicas:i16 assignments:[index:i32 brokers:[i32]] configs:[name:str"
     " value:str?]] timeout:i32=5000 validate_only:bool@1-",
     "throttle:i32@2- topics:[name:str id:uuid@7- error:i16 message:str?@1- partitions:i32@5- replicas:i16@5-"
     " configs:[name:str value:str? read_only:bool source:i8 sensitive:bool]?@5-]"),
    (20, "DeleteTopics", 4,
     "topics:[name:str? id:uuid]@6- names:[str]@-5 timeout:i32=5000",
     "throttle:i32@1- topics:[name:str? id:uuid@6- error:i16 message:str?@5-]"),
    (21, "DeleteRecords", 2,
     "topics:[name:str partitions:[index:i32 offset:i64]] timeout:i32=5000",
     "throttle:i32 topics:[name:str partitions:[index:i32 low_watermark:i64 error:i16]]"),
    (22, "InitProducerId", 2,
     "transactional_id:str? timeout:i32=60000 producer:i64=-1@3- epoch:i16=-1@3-",
     "throttle:i32 error:i16 producer:i64 epoch:i16"),
    (23, "OffsetForLeaderEpoch", 4,
     "replica:i32=-1@3- topics:[name:str partitions:[index:i32 leader_epoch:i32=-1@2- requested_epoch:i32]]",
     "throttle:i32@2- topics:[name:str partitions:[error:i16 index:i32 leader_epoch:i32@1- end:i64]]"),
    (24, "AddPartitionsToTxn", 3,
     "transactions:[transactional_id:str producer:i64 epoch:i16 verify_only:bool topics:[name:str partitions:[i32]]]@4-"
     " transactional_id:str@-3 producer:i64@-3 epoch:i16@-3 topics:[name:str partitions:[i32]]@-3",
     "throttle:i32 error:i16@4- transactions:[transactional_id:str topics:[name:str partitions:[index:i32"
     " error:i16]]]@4- topics:[name:str partitions:[index:i32 error:i16]]@-3"),
    (25, "AddOffsetsToTxn", 3,
     "transactional_id:str producer:i64 epoch:i16 group:str",
     "throttle:i32 error:i16"),
    (26, "EndTxn", 3,
     "transactional_id:str producer:i64 epoch:i16 committed:bool",
     "throttle:i32 error:i16 producer:i64@5- epoch:i16@5-"),
    (27, "WriteTxnMarkers", 1,
     "markers:[producer:i64 epoch:i16 committed:bool topics:[name:str partitions:[i32]] coordinator_epoch:i32"
     " transaction_version:i8@2-]",
     "markers:[producer:i64 topics:[name:str partitions:[index:i32 error:i16]]]"),
    (28, "TxnOffsetCommit", 3,
     "transactional_id:str group:str producer:i64 epoch:i16 generation:i32=-1@3- member:str@3- instance:str?@3-"
     " topics:[name:str@-5 id:uuid@6- partitions:[index:i32 offset:i64 leader_epoch:i32=-1@2- metadata:str?]]",
     "throttle:i32 topics:[name:str@-5 id:uuid@6- partitions:[index:i32 error:i16]]"),
    (29, "DescribeAcls", 2,
     ACL_FILTER,
     f"throttle:i32 error:i16 message:str? resources:[type:i8 name:str pattern:i8 acls:[{ACL_ENTRY}]]"),
    (30, "CreateAcls", 2,
     f"creations:[type:i8 name:str pattern:i8 {ACL_ENTRY}]",
     "throttle:i32 results:[error:i16 message:str?]"),
    (31, "DeleteAcls", 2,
     f"filters:[{ACL_FILTER}]",
     "throttle:i32 results:[error:i16 message:str? acls:[error:i16 message:str? type:i8 name:str pattern:i8"
     f" {ACL_ENTRY}]]"),
    (32, "DescribeConfigs", 4,
     "resources:[type:i8 name:str keys:[str]?] synonyms:bool@1- documentation:bool@3-",
     "throttle:i32 results:[error:i16 message:str? type:i8 name:str configs:[name:str value:str? read_only:bool"
     " source:i8@1- sensitive:bool synonyms:[name:str value:str? source:i8]@1- type:i8@3- documentation:str?@3-]]"),
    (33, "AlterConfigs", 2,
     "resources:[type:i8 name:str configs:[name:str value:str?]] validate_only:bool",
     "throttle:i32 results:[error:i16 message:str? type:i8 name:str]"),
    (34, "AlterReplicaLogDirs", 2,
     "dirs:[path:str topics:[name:str partitions:[i32]]]",
     "throttle:i32 topics:[name:str partitions:[index:i32 error:i16]]"),
    (35, "DescribeLogDirs", 2,
     "topics:[name:str partitions:[i32]]?",
     "throttle:i32 error:i16@3- results:[error:i16 directory:str topics:[name:str partitions:[index:i32 size:i64"
     " lag:i64 future:bool]] total:i64@4- usable:i64@4- cordoned:bool@5-]"),
    (36, "SaslAuthenticate", 2,
     "token:bytes",
     "error:i16 message:str? token:bytes session_lifetime:i64@1-"),
    (37, "CreatePartitions", 2,
     "topics:[name:str count:i32 assignments:[brokers:[i32]]?] timeout:i32=5000 validate_only:bool",
     "throttle:i32 results:[name:str error:i16 message:str?]"),
    (42, "DeleteGroups", 2,
     "groups:[str]",
     "throttle:i32 results:[group:str error:i16 message:str?@3-]"),
    (43, "ElectLeaders", 2,
     "election:i8@1- topics:[name:str partitions:[i32]]? timeout:i32=5000",
     "throttle:i32 error:i16@1- results:[topic:str partitions:[index:i32 error:i16 message:str?]]"),
    (44, "IncrementalAlterConfigs", 1,
     "resources:[type:i8 name:str configs:[name:str operation:i8 value:str?]] validate_only:bool",
     "throttle:i32 results:[error:i16 message:str? type:i8 name:str]"),
    (45, "AlterPartitionReassignments", 0,
     "timeout:i32=5000 allow_factor_change:bool@1- topics:[name:str partitions:[index:i32 replicas:[i32]?]]",
     "throttle:i32 allow_factor_change:bool@1- error:i16 message:str? topics:[name:str partitions:[index:i32"
     " error:i16 message:str?]]"),
    (46, "ListPartitionReassignments", 0,
     "timeout:i32=5000 topics:[name:str partitions:[i32]]?",
     "throttle:i32 error:i16 message:str? topics:[name:str partitions:[index:i32 replicas:[i32] adding:[i32]"
     " removing:[i32]]]"),
    (47, "OffsetDelete", NEVER_FLEXIBLE,
     "group:str topics:[name:str partitions:[index:i32]]",
     "error:i16 throttle:i32 topics:[name:str partitions:[index:i32 error:i16]]"),
    (48, "DescribeClientQuotas", 1,
     "components:[type:str match_type:i8 match:str?] strict:bool",
     f"throttle:i32 error:i16 message:str? entries:[{QUOTA_ENTITY} values:[key:str value:f64]]?"),
    (49, "AlterClientQuotas", 1,
     f"entries:[{QUOTA_ENTITY} operations:[key:str value:f64 remove:bool]] validate_only:bool",
     f"throttle:i32 entries:[error:i16 message:str? {QUOTA_ENTITY}]"),
    (50, "DescribeUserScramCredentials", 0,
     "users:[name:str]?",
     "throttle:i32 error:i16 message:str? results:[user:str error:i16 message:str? credentials:[mechanism:i8"
     " iterations:i32]]"),
    (51, "AlterUserScramCredentials", 0,
     "deletions:[name:str mechanism:i8] upsertions:[name:str mechanism:i8 iterations:i32 salt:bytes"
     " salted_password:bytes]",
     "throttle:i32 results:[user:str error:i16 message:str?]"),
    (55, "DescribeQuorum", 0,
     "topics:[name:str partitions:[index:i32]]",
     "error:i16 message:str?@2- topics:[name:str partitions:[index:i32 error:i16 message:str?@2- leader:i32"
     " epoch:i32 end:i64 voters:[id:i32 directory:uuid@2- end:i64 fetched:i64@1- caught_up:i64@1-]"
     " observers:[id:i32 directory:uuid@2- end:i64 fetched:i64@1- caught_up:i64@1-]]] nodes:[id:i32"
     " listeners:[name:str host:str port:u16]]@2-"),
    (57, "UpdateFeatures", 0,
     "timeout:i32=5000 updates:[feature:str level:i16 downgrade:bool@-0 type:i8=1@1-] validate_only:bool@1-",
     "throttle:i32 error:i16 message:str? results:[feature:str error:i16 message:str?]@-1"),
    (60, "DescribeCluster", 0,
     "operations:bool endpoint_type:i8=1@1- fenced:bool@2-",
     "throttle:i32 error:i16 message:str? endpoint_type:i8@1- cluster:str controller:i32 brokers:[id:i32 host:str"
     " port:i32 rack:str? fenced:bool@2-] operations:i32"),
    (61, "DescribeProducers", 0,
     "topics:[name:str partitions:[i32]]",
     "throttle:i32 topics:[name:str partitions:[index:i32 error:i16 message:str? producers:[producer:i64 epoch:i32"
     " sequence:i32 timestamp:i64 coordinator_epoch:i32 transaction_start:i64]]]"),
    (64, "UnregisterBroker", 0,
     "broker:i32=4242",
     "throttle:i32 error:i16 message:str?"),
    (65, "DescribeTransactions", 0,
     "transactional_ids:[str]",
     "throttle:i32 transactions:[error:i16 transactional_id:str state:str timeout:i32 start:i64 producer:i64"
     " epoch:i16 topics:[name:str partitions:[i32]]]"),
    (66, "ListTransactions", 0,
     "states:[str] producers:[i64] duration:i64=-1@1- pattern:str?@2-",
     "throttle:i32 error:i16 unknown_states:[str] transactions:[transactional_id:str producer:i64 state:str]"),
    # The nullable assignment is a marker byte and, unless that is -1, a struct. The tests' heartbeats get none.
    (68, "ConsumerGroupHeartbeat", 0,
     "group:str member:str epoch:i32 instance:str? rack:str? rebalance:i32=-1 topics:[str]? regex:str?@1-"
     " assignor:str? owned:[id:uuid partitions:[i32]]?",
     "throttle:i32 error:i16 message:str? member:str? epoch:i32 interval:i32 assignment:i8"),
    # The tests describe no group that has members.
    (69, "ConsumerGroupDescribe", 0,
     "groups:[str] operations:bool",
     "throttle:i32 groups:[error:i16 message:str? group:str state:str epoch:i32 assignment_epoch:i32 assignor:str"
     " members:[id:str] operations:i32]"),
    (74, "ListConfigResources", 0,
     "types:[i8]@1-",
     "throttle:i32 error:i16 resources:[name:str type:i8@1-]"),
    # A null cursor is encoded as one byte. The tests send no cursor, and their responses are too small to have one.
    (75, "DescribeTopicPartitions", 0,
     "topics:[name:str] limit:i32=2000 cursor:i8=-1",
     "throttle:i32 topics:[error:i16 name:str? id:uuid internal:bool partitions:[error:i16 index:i32 leader:i32"
     " leader_epoch:i32 replicas:[i32] isr:[i32] eligible:[i32]? last_known:[i32]? offline:[i32]] operations:i32]"
     " cursor:i8"),
    # The tests' heartbeats get no assignment, and they describe no share group or streams group that exists.
    (76, "ShareGroupHeartbeat", 0,
     "group:str member:str epoch:i32 rack:str? topics:[str]?",
     "throttle:i32 error:i16 message:str? member:str? epoch:i32 interval:i32 assignment:i8"),
    (77, "ShareGroupDescribe", 0,
     "groups:[str] operations:bool",
     "throttle:i32 groups:[error:i16 message:str? group:str state:str epoch:i32 assignment_epoch:i32 assignor:str"
     " members:[id:str] operations:i32]"),
    (78, "ShareFetch", 0,
     "group:str? member:str? epoch:i32 max_wait:i32 min_bytes:i32 max_bytes:i32 max_records:i32 batch_size:i32"
     f" mode:i8@2- renew:bool@2- {SHARE_TOPICS} forgotten:[id:uuid partitions:[i32]]",
     "throttle:i32 error:i16 message:str? lock:i32 topics:[id:uuid partitions:[index:i32 error:i16 message:str?"
     f" acknowledge_error:i16 acknowledge_message:str? {SHARE_LEADER} records:bytes"
     f" acquired:[first:i64 last:i64 count:i16]]] {ENDPOINTS}"),
    (79, "ShareAcknowledge", 0,
     f"group:str? member:str? epoch:i32 renew:bool@2- {SHARE_TOPICS}",
     "throttle:i32 error:i16 message:str? lock:i32@2- topics:[id:uuid partitions:[index:i32 error:i16 message:str?"
     f" {SHARE_LEADER}]] {ENDPOINTS}"),
    (80, "AddRaftVoter", 0,
     "cluster:str? timeout:i32=5000 id:i32 directory:uuid listeners:[name:str host:str port:u16] committed:bool@1-",
     "throttle:i32 error:i16 message:str?"),
    (81, "RemoveRaftVoter", 0,
     "cluster:str? id:i32 directory:uuid",
     "throttle:i32 error:i16 message:str?"),
    _state_api(83, "InitializeShareGroupState", "state_epoch:i32 start:i64"),
    _state_api(84, "ReadShareGroupState", "leader_epoch:i32", f"state_epoch:i32 start:i64 {STATE_BATCHES}"),
    _state_api(85, "WriteShareGroupState",
               f"state_epoch:i32 leader_epoch:i32 start:i64 complete:i32@1- {STATE_BATCHES}"),
    _state_api(86, "DeleteShareGroupState", ""),
    _state_api(87, "ReadShareGroupStateSummary", "leader_epoch:i32",
               "state_epoch:i32 leader_epoch:i32 start:i64 complete:i32@1-"),
    # The tests send neither a topology nor an endpoint, which are nullable structs.
    (88, "StreamsGroupHeartbeat", 0,
     "group:str member:str epoch:i32 endpoint_epoch:i32 instance:str? rack:str? rebalance:i32=-1 topology:i8=-1"
     f" active:{TASKS} standby:{TASKS} warmup:{TASKS} process:str? endpoint:i8=-1 client_tags:[key:str value:str]?"
     " offsets:[subtopology:str index:i32 offset:i64]? end_offsets:[subtopology:str index:i32 offset:i64]?"
     " shutdown:bool",
     "throttle:i32 error:i16 message:str? member:str epoch:i32 interval:i32 old_lag:i32@0 offset_interval:i32"
     f" lag:i64@1- status:[code:i8 detail:str]? active:{TASKS} standby:{TASKS} warmup:{TASKS} describe:bool@1-"
     " endpoint_epoch:i32 endpoints:[host:str]?"),
    (89, "StreamsGroupDescribe", 0,
     "groups:[str] operations:bool description:bool@1-",
     "throttle:i32 groups:[error:i16 message:str? group:str state:str epoch:i32 assignment_epoch:i32 topology:i8"
     " members:[id:str] operations:i32 description:i8@1- description_status:i8@1- assignor:str?@1-]"),
    (90, "DescribeShareGroupOffsets", 0,
     "groups:[group:str topics:[name:str partitions:[i32]]?]",
     "throttle:i32 groups:[group:str topics:[name:str id:uuid partitions:[index:i32 start:i64 leader_epoch:i32"
     " lag:i64@1- error:i16 message:str?]] error:i16 message:str?]"),
    (91, "AlterShareGroupOffsets", 0,
     "group:str topics:[name:str partitions:[index:i32 start:i64]]",
     "throttle:i32 error:i16 message:str? topics:[name:str id:uuid partitions:[index:i32 error:i16 message:str?]]"),
    (92, "DeleteShareGroupOffsets", 0,
     "group:str topics:[name:str]",
     "throttle:i32 error:i16 message:str? topics:[name:str id:uuid error:i16 message:str?]"),
]
# fmt: on

APIS_BY_KEY = {entry[0]: Api(*entry) for entry in _DEFINITIONS}
APIS_BY_NAME = {api.name: api for api in APIS_BY_KEY.values()}
