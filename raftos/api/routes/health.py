"""`/livez` and `/readyz`: liveness and readiness probes, which need no credential.

A member is live if it responds. It is ready if it can serve a request now: a leader is known, the applied
index is close to the commit index, and the disk is writable and does not hang. A starting member also waits
for its links and file replicas (`member/health/startup.py`).
"""

from __future__ import annotations

from raftos.api.http.connection import Request
from raftos.api.http.responses import QUORUM_LOST, Response, json_response, time_headers
from raftos.errors import NotReady
from raftos.files.manager import Files
from raftos.member.member import Member

_CROSS_ORIGIN = "Access-Control-Allow-Origin: *\r\nAccess-Control-Expose-Headers: Raftos-Quorum\r\n"
"""The dashboard of a member that is cut off asks the others whether they have a quorum."""


async def livez(request: Request) -> Response:
    response = json_response({"alive": True})
    if b"origin" in request.headers:
        response.headers += _CROSS_ORIGIN
    return response


def member_headers(member: Member) -> str:
    """Return the headers of every response: the cluster time, and whether this member is cut off."""
    if not member.knows_cluster_time():
        return QUORUM_LOST
    headers = time_headers(member.consensus.cluster_time_ms(), member.machine.ahead_ms)
    return headers + QUORUM_LOST if member.cut_off_reason() else headers


class Readyz:
    def __init__(self, member: Member, files: Files | None) -> None:
        self._member = member
        self._files = files

    async def __call__(self, _request: Request) -> Response:
        reason = self._member.cut_off_reason() or (self._files and self._files.startup.waits_for)
        if reason:
            raise NotReady(reason)
        return json_response({"ready": True})
