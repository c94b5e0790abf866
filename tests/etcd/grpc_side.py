"""A `Side` that sends the same requests over gRPC, with grpcio."""

import base64
import os
import queue

# grpcio's fork handlers can abort the daemons that a test starts.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict

from raftos.gateways.etcd.grpc.messages import MESSAGES
from tests.etcd.sides import Side

METHODS = {
    "put": ("KV/Put", "PutRequest", "PutResponse"),
    "range": ("KV/Range", "RangeRequest", "RangeResponse"),
    "deleterange": ("KV/DeleteRange", "DeleteRangeRequest", "DeleteRangeResponse"),
    "txn": ("KV/Txn", "TxnRequest", "TxnResponse"),
    "compaction": ("KV/Compact", "CompactionRequest", "HeaderResponse"),
    "grant": ("Lease/LeaseGrant", "LeaseGrantRequest", "LeaseResponse"),
    "revoke": ("Lease/LeaseRevoke", "LeaseRequest", "HeaderResponse"),
    "timetolive": ("Lease/LeaseTimeToLive", "LeaseRequest", "LeaseResponse"),
    "keepalive": ("Lease/LeaseKeepAlive", "LeaseRequest", "LeaseResponse"),
    "alarm": ("Maintenance/Alarm", "AlarmRequest", "AlarmResponse"),
    "watch": ("Watch/Watch", "WatchRequest", "WatchResponse"),
    "lock": ("/v3lockpb.Lock/Lock", "LockRequest", "LockResponse"),
    "unlock": ("/v3lockpb.Lock/Unlock", "UnlockRequest", "HeaderResponse"),
    "campaign": ("/v3electionpb.Election/Campaign", "CampaignRequest", "CampaignResponse"),
    "proclaim": ("/v3electionpb.Election/Proclaim", "ProclaimRequest", "HeaderResponse"),
    "resign": ("/v3electionpb.Election/Resign", "ResignRequest", "HeaderResponse"),
    "leader": ("/v3electionpb.Election/Leader", "LeaderRequest", "LeaderResponse"),
    "observe": ("/v3electionpb.Election/Observe", "LeaderRequest", "LeaderResponse"),
}
TIMEOUT_S = 30
OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 200),
]


def _path(name):
    return name if name.startswith("/") else f"/etcdserverpb.{name}"


def _encode(kind, fields):
    return ParseDict(fields, MESSAGES[kind](), ignore_unknown_fields=True).SerializeToString()


def _decode(kind, data):
    fields = MessageToDict(MESSAGES[kind].FromString(data), preserving_proto_field_name=True)
    if "events" in fields:
        fields["events"] = [_decode("Event", base64.b64decode(each)) for each in fields["events"]]
    return fields


class GrpcSide(Side):
    def __init__(self, port, token=""):
        self._channel = grpc.insecure_channel(f"127.0.0.1:{port}", OPTIONS)
        self._metadata = [("token", token)] if token else []
        super().__init__(port, token)

    def _exchange(self, path, body):
        if path.endswith("keepalive"):
            return 0, next(self._responses(path, [body]))
        name, request, response = METHODS[path.rpartition("/")[2]]
        method = self._channel.unary_unary(_path(name))
        try:
            return 0, _decode(response, method(_encode(request, body), TIMEOUT_S, self._metadata))
        except grpc.RpcError as error:
            return error.code().value[0], error.details()

    def _responses(self, path, messages):
        name, request, response = METHODS[path.rpartition("/")[2]]
        requests = queue.SimpleQueue()
        for each in messages:
            requests.put(_encode(request, each))
        if path.endswith("observe"):
            requests.put(None)
        method = self._channel.stream_stream(_path(name))
        call = method(iter(requests.get, None), TIMEOUT_S, self._metadata)
        try:
            for data in call:
                yield {"result": _decode(response, data)}
        finally:
            requests.put(None)
            call.cancel()

    def close(self):
        self._channel.close()
        super().close()
