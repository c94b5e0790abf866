"""Claims about logins at etcd's API. What it answers otherwise is compared with etcd in `tests/etcd`."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from raftos.api.http.connection import Request
from raftos.api.http.responses import Outlet, StreamAnswer
from raftos.gateways.etcd import watch as watching
from raftos.gateways.etcd.gateway import Gateway
from raftos.member.auth.access import AccessService
from raftos.member.handlers.beacons import MAX_BEACONS
from raftos.node import etcd
from raftos.rpc.cluster import Alarm
from raftos.security import keys
from raftos.security.throttle import AuthThrottle
from raftos.state.dedup import REFUSED_AFTER_MS
from raftos.state.domains.access import RevokeToken
from tests.unit.api.harness import TOKEN, Api, run
from tests.unit.api.test_roles import agreed, token_of


def gateway_of(api: Api, name: str = "n1", *, is_open: bool = False) -> Gateway:
    member = api.members[name]
    access = AccessService(member, keys.PLAIN)
    return Gateway(member, access, AuthThrottle(), "http://127.0.0.1:1", is_open=is_open)


def asked(path: str, body: Any, bearer: str = "") -> Request:
    headers = {b"authorization": bearer.encode()} if bearer else {}
    return Request("POST", path, headers=headers, body=msgspec.json.encode(body), remote="10.0.0.9")


def test_a_wrong_password_is_counted(tmp_path: Path) -> None:
    """As at the other doors: whoever guesses shows in the log, the metrics and the audit."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        wrong = {"name": "ann", "password": "wrong"}
        assert (await gateway.answer(asked("/v3/auth/authenticate", wrong))).status == 400
        assert gateway.refusals.counts["credential"] == 1

    run(tmp_path, scenario)


def test_a_token_that_has_ended_keeps_nobody_from_logging_in(tmp_path: Path) -> None:
    """Patroni, once it lost all members, first asks for them with its old token, and logs in only after."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        ended = str(keys.mint(keys.PLAIN))
        assert (await gateway.answer(asked("/v3/kv/range", {"key": "YQ=="}, ended))).status == 401
        listed = await gateway.answer(asked("/v3/cluster/member/list", {}, ended))
        assert b"clientURLs" in listed.body
        refused = await gateway.answer(asked("/v3/auth/authenticate", {"name": "ann"}, ended))
        assert b"authentication failed" in refused.body

    run(tmp_path, scenario)


def test_a_login_where_none_is_needed_is_refused_as_by_etcd(tmp_path: Path) -> None:
    """By the code that says so, clients go on without one."""

    async def scenario(api: Api) -> None:
        request = asked("/v3/auth/authenticate", {"name": "ann", "password": "x"})
        request.headers[b"host"] = b"127.0.0.1:2379"
        refused = await gateway_of(api, is_open=True).answer(request)
        assert (refused.status, msgspec.json.decode(refused.body)["code"]) == (412, 9)

    run(tmp_path, scenario)


def text(value: bytes) -> str:
    return base64.b64encode(value).decode()


async def told(gateway: Gateway, path: str, body: Any) -> Any:
    """The answer to a request of an administrator, which has to succeed."""
    answer = await gateway.answer(asked(path, body, f"Bearer {TOKEN}"))
    assert answer.status == 200, answer.body
    return msgspec.json.decode(answer.body)


def test_fields_have_two_names(tmp_path: Path) -> None:
    """One that was ignored would make a range one key, and a comparison one with 0; null is no value."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        for key in (b"a", b"b"):
            await told(gateway, "/v3/kv/put", {"key": text(key), "lease": None})
        compare = {"key": text(b"a"), "target": "CREATE", "result": "LESS", "createRevision": "3"}
        step = {"requestDeleteRange": {"key": text(b"a"), "rangeEnd": text(b"c"), "prevKv": True}}
        done = await told(gateway, "/v3/kv/txn", {"compare": [compare], "success": [step], "failure": None})
        assert done["responses"][0]["response_delete_range"]["deleted"] == "2"

    run(tmp_path, scenario)


def test_the_first_write_after_a_quiet_night_is_taken(tmp_path: Path) -> None:
    """A member that starts knows the time of the last entry; an id made by that is too old for the others."""

    async def scenario(api: Api) -> None:
        api.consensus.behind_ms = REFUSED_AFTER_MS + 60_000
        await told(gateway_of(api), "/v3/kv/put", {"key": text(b"a")})

    run(tmp_path, scenario)


def test_a_member_that_was_away_answers_nothing_old(tmp_path: Path) -> None:
    """Also not to reads that may be old: Patroni would take the primary of yesterday for that of today."""

    async def scenario(api: Api) -> None:
        api.cluster.cut("id-n2")
        await told(gateway_of(api), "/v3/kv/put", {"key": text(b"leader")})
        late, read = gateway_of(api, "n2"), {"key": text(b"leader"), "serializable": True}
        assert (await late.answer(asked("/v3/kv/range", read, f"Bearer {TOKEN}"))).status == 503
        api.cluster.heal("id-n2")
        assert (await told(late, "/v3/kv/range", read))["count"] == "1"
        api.cluster.cut("id-n2")
        assert (await told(late, "/v3/kv/range", read))["count"] == "1"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_history_is_compacted_though_the_member_cannot_announce_itself(tmp_path: Path) -> None:
    """Ten thousand people may be present in chat rooms, and then there is no room for one more beacon."""

    async def scenario(api: Api) -> None:
        for number in range(MAX_BEACONS):
            api.member.beacons.announce(f"room {number % 100}", str(number), "", 60_000)
        gateway = gateway_of(api)
        chores = asyncio.create_task(etcd._do_chores(api.member, gateway))
        await asyncio.sleep(0.05)
        assert not chores.done()
        assert (await told(gateway, "/v3/cluster/member/list", {}))["members"][0]["name"] == "n1"
        chores.cancel()

    run(tmp_path, scenario)


def test_a_lease_runs_out_while_nobody_writes(tmp_path: Path) -> None:
    """The time that it has left is that of now, not of the last write."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        await told(gateway, "/v3/lease/grant", {"ID": 7, "TTL": 60})
        api.consensus.behind_ms = -50_000
        assert int((await told(gateway, "/v3/lease/timetolive", {"ID": 7}))["TTL"]) <= 10

    run(tmp_path, scenario)


class Heard(Outlet):
    """A reader that takes everything."""

    backlog_bytes = 0

    def __init__(self) -> None:
        self.data = b""

    def write(self, block: Any) -> None:
        self.data += block

    async def drained(self) -> None:
        """Go on at once."""


def test_a_watch_ends_with_its_login(tmp_path: Path) -> None:
    """It is told of nothing that was written after."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        bearer = await token_of(api, "viewer")
        key = base64.b64encode(b"a").decode()
        watch = await gateway.answer(asked("/v3/watch", {"create_request": {"key": key}}, bearer))
        assert isinstance(watch, StreamAnswer)
        await agreed(api, RevokeToken(bearer.split("_")[2]))
        put = asked("/v3/kv/put", {"key": key, "value": key}, f"Bearer {TOKEN}")
        assert (await gateway.answer(put)).status == 200
        heard = Heard()
        await watch.run(heard)
        assert b'"created":true' in heard.data
        assert b"events" not in heard.data

    run(tmp_path, scenario)


async def watched(gateway: Gateway, wanted: Any, meanwhile: Callable[[], Awaitable[object]]) -> list[Any]:
    """What a watch of an administrator is told until something else is done."""
    answer = await gateway.answer(asked("/v3/watch", {"create_request": wanted}, f"Bearer {TOKEN}"))
    assert isinstance(answer, StreamAnswer), answer.body
    heard = Heard()
    watch = asyncio.create_task(cast("Coroutine[Any, Any, None]", answer.run(heard)))
    await meanwhile()
    watch.cancel()
    await asyncio.wait([watch])
    return [msgspec.json.decode(line)["result"] for line in heard.data.split(b"\r\n")[1::2]]


def test_a_watch_hears_how_far_it_is_while_other_keys_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would have to begin at a revision that is compacted, when it resumes."""
    monkeypatch.setattr(watching, "PROGRESS_S", 0.05)

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)

        async def write() -> None:
            for _ in range(20):
                await told(gateway, "/v3/kv/put", {"key": text(b"other")})
                await asyncio.sleep(0.01)

        _, *progress = await watched(gateway, {"key": text(b"mine"), "progress_notify": True}, write)
        assert progress
        assert all("events" not in each and int(each["header"]["revision"]) > 1 for each in progress)

    run(tmp_path, scenario)


def test_a_watch_takes_any_range(tmp_path: Path) -> None:
    """An empty key is the first one there may be; a range that can have no keys ends the watch at once."""

    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)

        async def write() -> None:
            await told(gateway, "/v3/kv/put", {"key": text(b"a")})
            await asyncio.sleep(0.05)

        _, change = await watched(gateway, {"range_end": text(b"\0")}, write)
        assert change["events"][0]["kv"]["key"] == text(b"a")
        [refused] = await watched(gateway, {"key": text(b"b"), "range_end": text(b"a")}, write)
        assert refused["canceled"]
        assert refused["cancel_reason"] == "mvcc: watcher range is empty"

    run(tmp_path, scenario)


def test_a_stream_is_served_or_rejected_as_a_whole(tmp_path: Path) -> None:
    async def scenario(api: Api) -> None:
        gateway = gateway_of(api)
        for route, body, status, results in (
            ("lease/keepalive", b' {"ID": 1}\n' * 128, 200, 128),
            ("lease/keepalive", b"{}" * 129, 400, 0),
            ("lease/keepalive", b"{}{", 400, 0),
            ("lease/keepalive", b"{}\xff", 400, 0),
            ("lease/keepalive", b"[" * 100_000, 400, 0),
            ("watch", b'{"create_request": {}}{"progress_request": {}}', 400, 0),
        ):
            request = asked(f"/v3/{route}", {}, TOKEN)
            request.body = body
            answer = await gateway.answer(request)
            assert (answer.status, answer.body.count(b'"result"')) == (status, results)

    run(tmp_path, scenario)


def test_only_alarms_that_etcd_knows_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(api: Api) -> None:
        gateway, path = gateway_of(api), "/v3/maintenance/alarm"
        monkeypatch.setattr(api.member, "alarms", lambda: [Alarm("NOSPACE", ""), Alarm("LAGGING", "", "n1")])
        [member] = (await told(gateway, "/v3/cluster/member/list", {}))["members"]
        assert await told(gateway, path, {}) == {"alarms": [{"memberID": member["ID"], "alarm": "NOSPACE"}]}
        assert await told(gateway, path, {"alarm": "CORRUPT"}) == {}
        assert (await gateway.answer(asked(path, {"action": "DEACTIVATE"}, TOKEN))).status == 400

    run(tmp_path, scenario)
