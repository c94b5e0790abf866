"""One in-memory member with its S3 and etcd gateways, and the ways in which an actor reaches it."""

from __future__ import annotations

import asyncio
import json
import math
import threading
from base64 import b64decode, b64encode
from contextlib import AsyncExitStack, contextmanager, suppress

from click.testing import CliRunner
from msgspec import UNSET

from raftos.errors import Denied
from raftos.levels import LEVEL, VERSION
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains import agents, members, tasks
from raftos.state.domains.etcd import domain as etcd
from raftos_cli.main import root
from tests.unit.api.harness import Api
from tests.unit.api.restricted import Etcd, client_of, s3_request

NODE = "a"
WAIT_S = 30
"""Only a deadline for a request that hangs."""


def _base64(text):
    return b64encode(text.encode()).decode()


@contextmanager
def running_world(folder):
    """Yield a `World`. The member has a thread of its own, because the CLI needs the main one."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    world = World(loop)
    stack = AsyncExitStack()
    try:
        world.wait(world.start(folder, stack))
        yield world
    finally:
        try:
            world.wait(stack.aclose())
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()


class World:
    def __init__(self, loop):
        self._loop = loop

    async def start(self, folder, stack):
        api = Api(folder, keeps_files=True, young=True)
        # The first registration enables the level as in a new cluster, and so sets the product's defaults.
        registration = members.Register("id-n1", "n1", "http://127.0.0.1/n1", "127.0.0.1:1", VERSION, LEVEL)
        api.cluster.commit([encode_request(new_request_id(1), registration)], 1)
        self._api = await stack.enter_async_context(api)
        self._etcd = await stack.enter_async_context(Etcd(self._api))
        await self._api.hold_files()
        await self._submit(agents.Register(1, NODE, NODE, labels={agents.ISOLATED: "yes"}))

    def wait(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(WAIT_S)

    async def _submit(self, command):
        await self._api.member.submit_own(command, math.inf)

    def cli(self, token, *arguments, stdin=""):
        env = {"RAFTOS_ENDPOINTS": f"http://127.0.0.1:{self._api.port}", "RAFTOS_TOKEN": token}
        return CliRunner().invoke(root, list(arguments), input=stdin, env=env, catch_exceptions=False)

    def log_in(self, name, password):
        async def log_in():
            async with client_of(self._api) as client:
                return (await client.access.login(name, password)).token

        return self.wait(log_in())

    def s3(self, token, method, target, body=b"", headers=None):
        return self.wait(s3_request(self._api, token, method, target, body, headers))

    def etcd(self, token, name, **fields):
        """Send a request with text fields; return whether it was allowed, and the values that it read."""
        encoded = {key: _base64(value) if isinstance(value, str) else value for key, value in fields.items()}
        response = self.wait(self._etcd.request(token, name, encoded))
        assert response.status in {200, 403}, response.body
        values = [b64decode(each["value"]).decode() for each in json.loads(response.body).get("kvs", ())]
        return response.status == 200, values

    def compact_etcd(self, token):
        written = self.wait(self._etcd.request(token, "kv/put", {"key": _base64("compacted")}))
        assert self.etcd(token, "kv/compaction", revision=int(written.json["header"]["revision"]))[0]
        self.wait(self._finish_compaction())

    async def _finish_compaction(self):
        """Delete the compacted revisions, as the leader would in the background."""
        while commands := self._api.member.read_now(lambda db: list(etcd.DOMAIN.due(db, 0))):
            for command in commands:
                await self._submit(command)

    def submit_task(self, token, team):
        """Submit a task that has access to the cluster, and return its id; None if that is denied."""

        async def submit():
            command = tasks.Submit(tasks.Spec(("true",), access="user"), team=team or UNSET)
            async with client_of(self._api, token) as client:
                with suppress(Denied):
                    return (await client._core.command(command, tasks.Submitted)).id
            return None

        return self.wait(submit())

    def start_task(self, task_id):
        """Assign a pending task as the scheduler would, and return the credential that it runs with."""

        async def start():
            task = tasks.task_of(task_id)
            await self._submit(tasks.Assign(1, (tasks.Assignment(NODE, (task,), start=True),)))
            credentials = self._api.member.credentials
            found = credentials.find_task(task, False)
            return task, credentials.task_token(task, found.fencing_token, found.rights.principal)

        return self.wait(start())

    def finish_task(self, task):
        self.wait(self._submit(tasks.Finish((tasks.Ending(NODE, task, 1, 0),))))
