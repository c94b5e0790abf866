"""Lets a cluster in a test lose writes, as a recovery, a restore or a member's rolled-back disk does."""

import msgspec

from raftos.client.core import Core
from raftos.rpc.cluster import MEMBERS


class Past:
    """Changes the history and the id that the members report. The test undoes the writes itself."""

    def __init__(self, monkeypatch):
        self.recoveries = 0
        self.restores = 0
        ask = Core.ask

        async def with_past(core, verb, *arguments, **options):
            answer = await ask(core, verb, *arguments, **options)
            if verb is not MEMBERS:
                return answer
            cluster_id = answer.cluster_id + "r" * self.restores
            return msgspec.structs.replace(
                answer, history=answer.history + self.recoveries, cluster_id=cluster_id
            )

        monkeypatch.setattr(Core, "ask", with_past)
