"""`/livez` and `/readyz`: the two questions an orchestrator asks. They need no secret.

Alive means that this answers. Ready means that a request sent here now would be served: a leader is
known, this member has applied close to what is committed, and its disk takes writes. One whose disk is new
has its copies of files, too.
"""

from __future__ import annotations

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response, json_answer
from raftos.errors import NotReady
from raftos.files.manager import Files
from raftos.member.member import Member


async def livez(_request: Request) -> Response:
    return json_answer({"alive": True})


class Readyz:
    def __init__(self, member: Member, files: Files | None) -> None:
        self._member = member
        self._files = files

    async def __call__(self, _request: Request) -> Response:
        reason = self._member.not_ready() or (self._files and self._files.not_ready)
        if reason:
            raise NotReady(reason)
        return json_answer({"ready": True})
