"""A small gRPC client on h2, which lets a test control frames and windows."""

import asyncio
import socket
from collections import defaultdict
from contextlib import asynccontextmanager
from functools import partial
from urllib.parse import unquote

from h2 import events
from h2.connection import H2Connection

from raftos.api.server import Server
from raftos.gateways.etcd.grpc.gateway import GrpcGateway
from raftos.gateways.etcd.grpc.listener import DualConnection
from raftos.gateways.etcd.grpc.messages import MESSAGES
from tests.unit.api.harness import TOKEN
from tests.unit.gateways.etcd_harness import gateway_of

WATCH = "Watch/Watch"


def framed(kind, **fields):
    data = MESSAGES[kind](**fields).SerializeToString()
    return len(data).to_bytes(5) + data


class Client:
    def __init__(self, reader, writer):
        self.reader, self.writer, self.h2 = reader, writer, H2Connection()
        self.data, self.status, self.paused = defaultdict(bytearray), {}, set()
        self.goaway, self.is_closed, self._changed = None, False, asyncio.Event()
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(2**30)
        self.flush()
        self.task = asyncio.create_task(self._read())

    def flush(self):
        self.writer.write(self.h2.data_to_send())

    async def _read(self):
        try:
            while data := await self.reader.read(2**16):
                for event in self.h2.receive_data(data):
                    self._handle(event)
                self.flush()
                self._changed.set()
        except ConnectionError:
            pass
        finally:
            self.is_closed = True
            self._changed.set()

    def _handle(self, event):
        if isinstance(event, events.DataReceived):
            self.data[event.stream_id] += event.data
            if event.stream_id not in self.paused:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            if b"grpc-status" in (headers := dict(event.headers)):
                self.status[event.stream_id] = (
                    int(headers[b"grpc-status"]),
                    unquote(headers.get(b"grpc-message", "")),
                )
        elif isinstance(event, events.StreamReset):
            self.status.setdefault(event.stream_id, ("reset", event.error_code))
        elif isinstance(event, events.ConnectionTerminated):
            self.goaway = event.error_code

    async def until(self, condition):
        async with asyncio.timeout(20):
            while not condition():
                assert not self.is_closed
                self._changed.clear()
                await self._changed.wait()

    def start(self, method, token=TOKEN, **more):
        stream = self.h2.get_next_available_stream_id()
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": "x",
            ":path": method if method.startswith("/") else f"/etcdserverpb.{method}",
        }
        self.h2.send_headers(
            stream, [*(headers | {"content-type": "application/grpc", "token": token} | more).items()]
        )
        self.flush()
        return stream

    async def send(self, stream, data, *, end=False):
        while data:
            await self.until(lambda: stream in self.status or self.h2.local_flow_control_window(stream))
            if stream in self.status:
                return
            size = min(self.h2.local_flow_control_window(stream), 16_384)
            self.h2.send_data(stream, data[:size], end_stream=end and len(data) <= size)
            data = data[size:]
            self.flush()

    async def receive(self, stream, kind):
        data = self.data[stream]
        await self.until(lambda: len(data) >= 5 + int.from_bytes(data[:5]) or stream in self.status)
        assert data, self.status[stream]
        end = 5 + int.from_bytes(data[:5])
        message = MESSAGES[kind].FromString(bytes(data[5:end]))
        del data[:end]
        return message

    async def ended(self, stream):
        await self.until(lambda: stream in self.status)
        return self.status[stream]

    async def call(self, method, **fields):
        stream = self.start(f"KV/{method}")
        await self.send(stream, framed(f"{method}Request", **fields), end=True)
        return await self.receive(stream, f"{method}Response")

    async def watch(self, token=TOKEN, **fields):
        stream = self.start(WATCH, token)
        await self.send(stream, framed("WatchRequest", create_request=fields))
        assert (await self.receive(stream, "WatchResponse")).created
        return stream

    async def events(self, stream, count):
        found = []
        while len(found) < count:
            found += map(MESSAGES["Event"].FromString, (await self.receive(stream, "WatchResponse")).events)
        return found

    def resume(self, stream):
        self.paused.discard(stream)
        self.h2.increment_flow_control_window(2**16, stream)
        self.flush()


class Listener:
    def __init__(self, api, name):
        self.gateway, sock = gateway_of(api, name), socket.create_server(("127.0.0.1", 0))
        sock.setblocking(False)
        self.port, self.clients = sock.getsockname()[1], []
        protocol = partial(
            DualConnection, self.gateway.answer, GrpcGateway(self.gateway.service, self.gateway.locks)
        )
        self.server = Server(self.gateway, sock, None, protocol)
        self.server.start()

    @property
    def connections(self):
        return [each._http2 for each in self.server._connections if each._http2]

    async def connect(self):
        self.clients.append(Client(*await asyncio.open_connection("127.0.0.1", self.port)))
        return self.clients[-1]


@asynccontextmanager
async def listening(api, name="n1"):
    listener = Listener(api, name)
    try:
        yield listener
    finally:
        await listener.server.close()
        await listener.gateway.locks.close()
        for client in listener.clients:
            client.task.cancel()
            client.writer.close()
