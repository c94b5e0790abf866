"""A member that is cut off sends its gRPC clients away, without dropping a response."""

import asyncio

from hyperframe.frame import Frame, GoAwayFrame, HeadersFrame

from raftos.member.health.cut_off import LASTING_S
from tests.unit.api.harness import Api
from tests.unit.gateways.grpc_client import framed, listening

HEADER_BYTES = 9


def frames_in(data):
    while data:
        frame, size_bytes = Frame.parse_frame_header(memoryview(data[:HEADER_BYTES]))
        end = HEADER_BYTES + size_bytes
        frame.parse_body(memoryview(data[HEADER_BYTES:end]))
        yield frame
        data = data[end:]


async def test_unavailable_call_ends_its_connection_gracefully(tmp_path):
    async with Api(tmp_path, names=["n1", "n2", "n3"]) as api, listening(api) as listener:
        client = await listener.connect()
        await client.call("Range", key=b"a")
        api.cluster.cut("id-n1")
        await asyncio.sleep(LASTING_S + 0.2)
        await client.call("Range", key=b"a", serializable=True)
        assert client.goaway is None

        client.task.cancel()  # h2 accepts no frame after a GOAWAY.
        stream = client.start("KV/Put")
        await client.send(stream, framed("PutRequest", key=b"a"), end=True)
        await asyncio.wait([client.task])
        frames = list(frames_in(await asyncio.wait_for(client.reader.read(), 20)))

    goaway, status, *_ = [each for each in frames if isinstance(each, GoAwayFrame | HeadersFrame)]
    assert goaway.error_code == 0
    assert goaway.last_stream_id == stream
    assert status.stream_id == stream
    assert "END_STREAM" in status.flags
