"""Task ownership on every route to the log."""

import time

import pytest
from msgspec import UNSET

from raftos.errors import Denied
from raftos.rpc.base import Identity
from raftos.security import keys
from raftos.state.domains.access import CreateToken, PutUser
from raftos.state.domains.tasks import Retry
from tests.unit.api.harness import Api

ARRAY = {"spec": {"argv": ["true"]}, "count": 2, "more": True}
ALL = {"submit", "extend", "cancel", "retry"}


async def login(api, name, role):
    token = keys.mint(keys.PLAIN)
    for command in (
        PutUser(name, role, policies=UNSET if role == "admin" else ("unrestricted",)),
        CreateToken(token.id, keys.hashed(token), name, user=name),
    ):
        await api.member.submit_own(command, time.monotonic() + 5)
    return f"Bearer {token}"


async def send_single(api, header, action, body):
    answer = await api.post(f"/v1/tasks/{action}", body, authorization=header)
    return "ok" if answer.status == 200 else answer.code


async def send_batch(api, header, action, body):
    items = [{"command": {"type": f"tasks.{action}", **body}}]
    [result] = (await api.post("/v1/batch", {"items": items}, authorization=header)).json["results"]
    return result["error"]["code"] if "error" in result else "ok"


@pytest.mark.parametrize("send", [send_single, send_batch])
async def test_permissions_by_owner_and_role(tmp_path, send):
    cases = [
        (("ann", "user"), ("ann", "user"), ALL),
        (("ann", "user"), ("bob", "user"), set()),
        (("ann", "user"), ("bob", "operator"), {"cancel"}),
        (("ann", "user"), ("bob", "admin"), ALL),
        (("ann", "admin"), ("bob", "user"), set()),
        (("ann", "admin"), ("ann", "user"), {"submit", "cancel"}),
    ]
    async with Api(tmp_path) as api:
        for number, (owner, caller, allowed) in enumerate(cases):
            submit = {**ARRAY, "key": f"key-{number}"}
            made = await api.post("/v1/tasks/submit", submit, authorization=await login(api, *owner))
            array, header = made.json["id"], await login(api, *caller)
            again = await api.post("/v1/tasks/submit", submit, authorization=header)
            assert (again.json["id"] == array) == ("submit" in allowed), (owner, caller)
            steps = [("extend", {"id": array, "count": 1})]
            steps += [
                (action, {"id": name}) for name in (f"{array}.1", array) for action in ("cancel", "retry")
            ]
            for action, body in steps:
                index = api.machine.applied_index
                outcome = await send(api, header, action, body)
                expected = ("ok", True) if action in allowed else ("denied", False)
                assert (outcome, api.machine.applied_index > index) == expected, (owner, caller, action)


async def test_fast_path_checks_each_request(tmp_path):
    async with Api(tmp_path) as api:
        user = await login(api, "ann", "user")
        own = (await api.post("/v1/tasks/submit", ARRAY, authorization=user)).json["id"]
        foreign = (await api.post("/v1/tasks/submit", ARRAY)).json["id"]
        assert len(own) == len(foreign)  # Identical request heads take the fast path.
        outcomes = [await send_single(api, user, "cancel", {"id": name}) for name in (own, foreign)]
        assert outcomes == ["ok", "denied"]


async def test_future_id_does_not_reach_the_log(tmp_path):
    async with Api(tmp_path) as api:
        user = await login(api, "ann", "user")
        index = api.machine.applied_index
        assert await send_single(api, user, "cancel", {"id": "999"}) == "not_found"
        assert api.machine.applied_index == index


async def test_admin_jwt_cannot_retry_a_task_that_is_not_isolated(tmp_path):
    async with Api(tmp_path) as api:
        array = (await api.post("/v1/tasks/submit", ARRAY)).json["id"]
        who = Identity("admin", "admin", by_jwt=True)
        [outcome] = await api.member.submit(who, [(None, Retry(array))], time.monotonic() + 5)
        assert isinstance(outcome, Denied)


async def test_oversized_task_id_is_not_a_fault(tmp_path):
    async with Api(tmp_path) as api:
        for action in ("cancel", "retry"):
            assert (await api.post(f"/v1/tasks/{action}", {"id": "9999999999999.1"})).code == "not_found"
        assert (await api.get("/v1/tasks/show?id=9999999999999.1")).status in {400, 404}
        assert api.machine.faults == 0
