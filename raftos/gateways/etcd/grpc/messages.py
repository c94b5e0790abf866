"""etcd's protobuf messages, built at import from their field numbers, so that no generated code is needed.

The numbers and types are those of etcd 3.5's proto files. A field is `NUMBER NAME TYPE`, and
`[]` after the type repeats it. Fields that the gateway does not use are left out, and so are ignored.
"""

from __future__ import annotations

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

ENUMS = {
    "SortOrder": "NONE ASCEND DESCEND",
    "SortTarget": "KEY VERSION CREATE MOD VALUE",
    "CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "EventType": "PUT DELETE",
    "FilterType": "NOPUT NODELETE",
    "AlarmAction": "GET ACTIVATE DEACTIVATE",
    "AlarmType": "NONE NOSPACE CORRUPT",
    "ServingStatus": "UNKNOWN SERVING NOT_SERVING SERVICE_UNKNOWN",
}
_HEADER = "1 header ResponseHeader"
FIELDS = {
    "Nothing": "",
    "ResponseHeader": "1 cluster_id uint64, 2 member_id uint64, 3 revision int64, 4 raft_term uint64",
    "HeaderResponse": _HEADER,
    # Keys
    "KeyValue": """1 key bytes, 2 create_revision int64, 3 mod_revision int64, 4 version int64, 5 value bytes,
        6 lease int64""",
    "RangeRequest": """1 key bytes, 2 range_end bytes, 3 limit int64, 4 revision int64,
        5 sort_order SortOrder, 6 sort_target SortTarget, 7 serializable bool, 8 keys_only bool,
        9 count_only bool, 10 min_mod_revision int64, 11 max_mod_revision int64,
        12 min_create_revision int64, 13 max_create_revision int64""",
    "RangeResponse": f"{_HEADER}, 2 kvs KeyValue[], 3 more bool, 4 count int64",
    "EncodedRangeResponse": f"{_HEADER}, 2 kvs bytes[], 3 more bool, 4 count int64",
    "PutRequest": """1 key bytes, 2 value bytes, 3 lease int64, 4 prev_kv bool, 5 ignore_value bool,
        6 ignore_lease bool""",
    "PutResponse": f"{_HEADER}, 2 prev_kv KeyValue",
    "DeleteRangeRequest": "1 key bytes, 2 range_end bytes, 3 prev_kv bool",
    "DeleteRangeResponse": f"{_HEADER}, 2 deleted int64, 3 prev_kvs KeyValue[]",
    "CompareRequest": """1 result CompareResult, 2 target CompareTarget, 3 key bytes, 4 version int64,
        5 create_revision int64, 6 mod_revision int64, 7 value bytes, 8 lease int64, 64 range_end bytes""",
    "Operation": """1 request_range RangeRequest, 2 request_put PutRequest,
        3 request_delete_range DeleteRangeRequest, 4 request_txn TxnRequest""",
    "OperationResponse": """1 response_range RangeResponse, 2 response_put PutResponse,
        3 response_delete_range DeleteRangeResponse, 4 response_txn TxnResponse""",
    "TxnRequest": "1 compare CompareRequest[], 2 success Operation[], 3 failure Operation[]",
    "TxnResponse": f"{_HEADER}, 2 succeeded bool, 3 responses OperationResponse[]",
    "CompactionRequest": "1 revision int64",
    # Watches. A response takes its events as bytes, so that one encoding of an event serves every watch.
    "Event": "1 type EventType, 2 kv KeyValue, 3 prev_kv KeyValue",
    "WatchCreate": """1 key bytes, 2 range_end bytes, 3 start_revision int64, 4 progress_notify bool,
        5 filters FilterType[], 6 prev_kv bool, 7 watch_id int64, 8 fragment bool""",
    "WatchCancel": "1 watch_id int64",
    "WatchRequest": "1 create_request WatchCreate, 2 cancel_request WatchCancel, 3 progress_request Nothing",
    "WatchResponse": f"""{_HEADER}, 2 watch_id int64, 3 created bool, 4 canceled bool,
        5 compact_revision int64, 6 cancel_reason string, 7 fragment bool, 11 events bytes[]""",
    # Leases
    "LeaseGrantRequest": "1 TTL int64, 2 ID int64",
    "LeaseRequest": "1 ID int64, 2 keys bool",
    "LeaseResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 grantedTTL int64, 5 keys bytes[]",
    "LeasesResponse": f"{_HEADER}, 2 leases LeaseRequest[]",
    # Maintenance, membership and logins
    "Member": "1 ID uint64, 2 name string, 3 peerURLs string[], 4 clientURLs string[]",
    "MemberListResponse": f"{_HEADER}, 2 members Member[]",
    "StatusResponse": f"""{_HEADER}, 2 version string, 3 dbSize int64, 4 leader uint64, 5 raftIndex uint64,
        6 raftTerm uint64, 7 raftAppliedIndex uint64, 8 errors string[], 9 dbSizeInUse int64""",
    "AlarmRequest": "1 action AlarmAction, 3 alarm AlarmType",
    "AlarmMember": "1 memberID uint64, 2 alarm AlarmType",
    "AlarmResponse": f"{_HEADER}, 2 alarms AlarmMember[]",
    "MoveLeaderRequest": "1 targetID uint64",
    "Authenticate": "1 name string, 2 password string",
    "AuthenticateResponse": f"{_HEADER}, 2 token string",
    "AuthStatusResponse": f"{_HEADER}, 2 enabled bool, 3 authRevision uint64",
    # gRPC's health service
    "HealthCheckRequest": "1 service string",
    "HealthCheckResponse": "1 status ServingStatus",
    # Locks and elections
    "LockRequest": "1 name bytes, 2 lease int64",
    "LockResponse": f"{_HEADER}, 2 key bytes",
    "UnlockRequest": "1 key bytes",
    "LeaderKey": "1 name bytes, 2 key bytes, 3 rev int64, 4 lease int64",
    "CampaignRequest": "1 name bytes, 2 lease int64, 3 value bytes",
    "CampaignResponse": f"{_HEADER}, 2 leader LeaderKey",
    "ProclaimRequest": "1 leader LeaderKey, 2 value bytes",
    "ResignRequest": "1 leader LeaderKey",
    "LeaderRequest": "1 name bytes",
    "LeaderResponse": f"{_HEADER}, 2 kv KeyValue",
}


def _build() -> dict[str, Any]:
    field_kind = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="etcd", syntax="proto3")
    for name, values in ENUMS.items():  # Each in its own scope, because their values share names.
        enum = file.message_type.add(name=name).enum_type.add(name="Values")
        for number, value in enumerate(values.split()):
            enum.value.add(name=value, number=number)
    for name, fields in FIELDS.items():
        message = file.message_type.add(name=name)
        for text, field_name, kind in (each.split() for each in fields.split(",") if each):
            label = field_kind.LABEL_REPEATED if kind.endswith("[]") else field_kind.LABEL_OPTIONAL
            field = message.field.add(name=field_name, number=int(text), label=label)
            if (base := kind.removesuffix("[]")) in ENUMS:
                field.type = field_kind.TYPE_ENUM
                field.type_name = f".{base}.Values"
            elif base in FIELDS:
                field.type = field_kind.TYPE_MESSAGE
                field.type_name = f".{base}"
            else:
                field.type = getattr(field_kind, f"TYPE_{base.upper()}")
    pool = descriptor_pool.DescriptorPool()  # Private, so that no etcd client in this process can clash.
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in FIELDS}


MESSAGES = _build()
"""The message classes, by name."""
