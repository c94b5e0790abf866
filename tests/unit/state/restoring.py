"""Runs the SDK's restore as of a time on one state machine."""

import asyncio

import msgspec

from raftos.client.files.restore import restore_at
from raftos.state.domains import files


class Transport:
    """Carries the SDK's requests to a state machine. `meanwhile` runs before each command."""

    def __init__(self, cluster, limit, meanwhile):
        self.cluster = cluster
        self.limit = limit
        self.meanwhile = meanwhile

    async def query(self, query, _kind):
        return self.cluster.ask(msgspec.structs.replace(query, limit=self.limit))

    async def command(self, command, kind):
        self.meanwhile()
        return msgspec.convert(self.cluster.ok(command), kind)


def restore(cluster, path, at_ms, to=None, *, limit=1000, meanwhile=lambda: None, dry_run=False, **options):
    tick(cluster)
    return asyncio.run(
        restore_at(Transport(cluster, limit, meanwhile), path, at_ms, to, dry_run=dry_run, **options)
    )


def tick(cluster):
    cluster.now_ms += 1
    return cluster.now_ms + cluster.ahead_ms


def deleted(cluster, path="/", limit=1000):
    page = cluster.ask(files.ListDeleted(path, limit=limit))
    found = page.items
    while page.next is not None:
        page = cluster.ask(files.ListDeleted(path, page.next, limit))
        found += page.items
    return found
