"""Converts between protobuf and the gateway's requests (wire.py) and responses (responses.py)."""

from __future__ import annotations

from typing import Any

from google.protobuf.message import DecodeError

from raftos.errors import InvalidInput
from raftos.gateways.etcd import wire
from raftos.gateways.etcd.errors import INTERNAL
from raftos.gateways.etcd.grpc.call import StatusError
from raftos.gateways.etcd.grpc.messages import MESSAGES
from raftos.gateways.etcd.responses import Message
from raftos.state.domains import etcd

_REQUESTS: dict[str, Any] = {name: getattr(wire, name, None) for name in MESSAGES} | {
    "LeaseGrantRequest": wire.LeaseRequest
}


def encode(name: str, message: Message) -> bytes:
    data: bytes = MESSAGES[name](**message).SerializeToString()
    return data


def decode(name: str, data: bytes) -> Any:
    """Decode a request as the struct of wire.py with its name. Raises StatusError, InvalidInput."""
    left = wire.MAX_OPERATIONS

    def convert(message: Any) -> Any:
        nonlocal left
        fields = {}
        for field, value in message.ListFields():
            if field.message_type is None:
                fields[field.name] = list(value) if field.is_repeated else value
            elif field.is_repeated:  # Only comparisons and operations are.
                left -= len(value)
                if left < 0:
                    raise InvalidInput(etcd.TOO_MANY_STEPS)
                fields[field.name] = list(map(convert, value))
            else:
                fields[field.name] = convert(value)
        return _REQUESTS[message.DESCRIPTOR.name](**fields)

    try:
        return convert(MESSAGES[name].FromString(data))
    except DecodeError:
        raise StatusError(INTERNAL, "grpc: error unmarshalling request") from None
