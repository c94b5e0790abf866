"""The JSON Lines format of `kv export` and `kv import`, which can hold every key and value.

{"key": "app.yaml", "value": "text"}
{"key": "logo", "value_base64": "/w==", "ttl_ms": 30000}
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import IO, TYPE_CHECKING, Any

import msgspec

from raftos.common.textinput import name_of, read_lines
from raftos.errors import InvalidInput
from raftos_cli.common.documents import MAX_DOCUMENT_BYTES, decode_document
from raftos_cli.kv.txn import DocumentPut
from raftos_cli.kv.values import text_or_base64

if TYPE_CHECKING:
    from raftos.client.kv import Item
    from raftos.state.domains import kv
    from raftos.state.domains.kv import TxnPut


def encode(items: Iterable[Item | kv.Item], prefix: str, at_ms: int | None = None) -> Iterator[bytes]:
    """Yield one line for each key, without the prefix, and with the time to live left now, or at `at_ms`."""
    for item in items:
        record: dict[str, Any] = {"key": item.key.removeprefix(prefix), **text_or_base64(item.value or b"")}
        if item.expires_ms is not None:
            record["ttl_ms"] = max(1, item.expires_ms - (at_ms or int(time.time() * 1000)))
        yield msgspec.json.encode(record) + b"\n"


def decode(stream: IO[bytes], prefix: str) -> Iterator[tuple[str, TxnPut]]:
    """Yield the location and the write of each line. Raises InvalidInput."""
    for number, line in enumerate(read_lines(stream, MAX_DOCUMENT_BYTES), 1):
        if not line.strip():
            continue
        where = f"{name_of(stream)}, line {number}"
        if line.lstrip().startswith("["):
            raise InvalidInput(
                f"{where}: expected one object per line, but found a JSON array; convert a Consul export "
                "with `jq -c '.[] | {key, value_base64: .value}'`"
            )
        record = decode_document(line, DocumentPut, where)
        try:
            yield where, msgspec.structs.replace(record, key=prefix + record.key).write()
        except InvalidInput as error:
            raise InvalidInput(f"{where}: {error.message}") from error
