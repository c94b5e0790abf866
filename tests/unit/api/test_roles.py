"""Authorization on every entry point: each role can do exactly what `member/policy/table.py` lists."""

from __future__ import annotations

import asyncio
import os
import pwd
import time
from collections import Counter
from pathlib import Path

import msgspec
import pytest
from argon2 import PasswordHasher

from raftos.api.app import NAMED, OPEN_ROUTES
from raftos.api.routes.bytes import NEEDS
from raftos.api.routes.domains import path_of
from raftos.member.auth.audit import Audit
from raftos.member.policy import roles, table
from raftos.rpc.base import MEMBER
from raftos.rpc.registry import SERVICES
from raftos.security import keys, passwords
from raftos.state.domains import agents
from raftos.state.domains.access import PutUser, RevokeToken, Role
from raftos.state.domains.table import OFFERED, QUERIES
from tests.unit.api.credentials import ROLES, agreed, status_of, token_of
from tests.unit.api.harness import SECRET, Api, Response, run
from tests.unit.api.watcher import Watcher

VERBS = {verb.name: verb for verbs in SERVICES.values() for verb in verbs if not verb.is_open}


def test_every_request_type_has_exactly_one_role() -> None:
    known = {*OFFERED, *QUERIES, *VERBS, *NAMED.values(), "events"}
    assert set(roles.NEEDED) == known
    assert sum(len(names.split()) for names in table._TABLE) == len(known)


@pytest.mark.parametrize(
    "role",
    [
        pytest.param(role, marks=[pytest.mark.nightly] if role in {"operator", "admin"} else [])
        for role in ROLES
    ],
)
def test_each_route_allows_exactly_the_permitted_roles(tmp_path: Path, role: Role) -> None:
    """The probe is a malformed request, which gets `invalid` instead of 403 only if it is authorized."""

    async def scenario(api: Api) -> None:
        header = await token_of(api, role)
        names = {(path_of(tag), "POST"): tag for tag in OFFERED}
        names |= {(path_of(tag), "GET"): tag for tag in QUERIES}
        names |= {(verb.route, verb.method): verb.name for verb in VERBS.values()}
        names |= {(path, method): name for path, name in NAMED.items() for method in api.app.routes[path]}
        names |= {(path, method): name for (method, path), name in NEEDS.items()}
        names["/v1/events", "GET"] = "events"
        for path, methods in api.app.routes.items():
            for method in methods:
                if path in OPEN_ROUTES:
                    continue
                name = names.pop((path, method))
                wrong = f"{path}?nonsense=1" if method == "GET" else path
                answer = await api.request(method, wrong, b'{"nonsense": 1}', {"authorization": header})
                denied = answer.status == 403
                assert denied is (name not in roles.MAY[role]), (name, answer.body)
        assert not names

    run(tmp_path, scenario)


@pytest.mark.parametrize("kind", ["application/json", "application/msgpack"])
def test_batch_items_are_authorized_individually(tmp_path: Path, kind: str) -> None:

    async def scenario(api: Api) -> None:
        header = await token_of(api, "viewer")
        items = [{"command": {"type": "kv.put", "key": "a", "value": "1"}}, {"query": {"type": "kv.list"}}]
        encode = msgspec.json.encode if kind.endswith("json") else msgspec.msgpack.encode
        decode = msgspec.json.decode if kind.endswith("json") else msgspec.msgpack.decode
        sent: dict[str, str | None] = {"authorization": header, "content-type": kind}
        answer = await api.request("POST", "/v1/batch", encode({"items": items}), sent)
        write, read = decode(answer.body)["results"]
        assert write["error"]["code"] == "denied"
        assert read["ok"]["items"] == []
        assert "admin for another one" in write["error"]["message"]

    run(tmp_path, scenario)


def test_revoked_or_expired_token_is_rejected_on_both_paths(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        revoked, expiring = await token_of(api, "user"), await token_of(api, "user", ttl_ms=60_000)
        put = {"key": "a", "value": "1"}
        for header in (revoked, expiring, revoked, expiring):
            assert await status_of(api, header, "/v1/kv/put", put) == 200
        assert len(api.app.repeated) == 2
        await agreed(api, RevokeToken(revoked.split("_")[2]))
        assert await status_of(api, revoked, "/v1/kv/put", put) == 401
        assert await status_of(api, revoked) == 401
        assert await status_of(api, expiring, "/v1/kv/put", put) == 200
        api.consensus.behind_ms = -60_000
        assert await status_of(api, expiring, "/v1/kv/put", put) == 401
        assert await status_of(api, expiring) == 401

    run(tmp_path, scenario)


def test_event_stream_ends_when_its_login_is_revoked_or_expires(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        revoked, expiring = await token_of(api, "viewer"), await token_of(api, "viewer", ttl_ms=60_000)
        first = Watcher(api, token=revoked.removeprefix("Bearer "))
        second = Watcher(api, token=expiring.removeprefix("Bearer "))
        async with first, second, Watcher(api) as other:
            assert {(await each.next()).kind for each in (first, second, other)} == {"bookmark"}
            await agreed(api, RevokeToken(revoked.split("_")[2]))
            assert (await first.until("end"))[-1].data["error"]["code"] == "unauthorized"
            api.consensus.behind_ms = -60_000
            assert (await second.until("end"))[-1].data["error"]["code"] == "unauthorized"
            await api.post("/v1/kv/put", {"key": "a", "value": "1"})
            assert (await other.until("kv.written"))[-1].data["key"] == "a"

    run(tmp_path, scenario)


def test_user_cannot_post_as_another_sender_but_operator_can(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        post = {"room": "r", "sender": "the boss", "text": "hello"}
        await api.post("/v1/chat/create", {"room": "r"})
        for role in ("user", "operator"):
            assert await status_of(api, await token_of(api, role), "/v1/chat/post", post) == 200
        messages = (await api.get("/v1/chat/history?room=r")).json["items"]
        assert [message["sender"] for message in messages] == ["somebody", "the boss"]

    run(tmp_path, scenario)


def test_password_login_returns_a_token_with_the_users_role(tmp_path: Path) -> None:
    """A wrong name and a wrong password get the same error, and logout revokes the token."""

    async def scenario(api: Api) -> None:
        await agreed(api, PutUser("ann", "operator", passwords.hashed("correct")))
        await agreed(api, PutUser("bob", "admin"))
        wrong = [
            {"user": "ann", "password": "wrong"},
            {"user": "bob", "password": "x"},
            {"user": "x", "password": "x"},
        ]
        refused = [await api.post("/v1/login", each, authorization=None) for each in wrong]
        assert {(each.status, each.message) for each in refused} == {(401, refused[0].message)}
        answer = await api.post("/v1/login", {"user": "ann", "password": "correct"}, authorization=None)
        assert answer.json["name"] == "ann"
        assert answer.json["role"] == "operator"
        header = f"Bearer {answer.json['token']}"
        me = (await api.get("/v1/whoami", authorization=header)).json
        assert me == {
            "teams": [],
            "principal": "user:ann",
            "sign_in": "",
            "works_as": "",
            "name": "ann",
            "role": "operator",
            "cluster": "test",
            "cluster_id": "c",
            "expires_ms": answer.json["expires_ms"],
            "personal": True,
        }
        assert await status_of(api, header, "/v1/logout", {}) == 200
        assert await status_of(api, header, "/v1/whoami") == 401

    run(tmp_path, scenario)


def test_password_guessing_does_not_delay_other_addresses(tmp_path: Path) -> None:
    """Each address gets one slot in the queue, however many connections it opens."""

    async def scenario(api: Api) -> None:
        quick = PasswordHasher(time_cost=1, memory_cost=8 * 1024, parallelism=1).hash("correct")
        await agreed(api, PutUser("ann", "viewer", quick))
        body = b'{"user": "ann", "password": "wrong"}'
        head = f"POST /v1/login HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\nContent-Type: application/json\r\n"
        guess = f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body
        there = ("127.0.0.2", 0)
        guessing = [
            await asyncio.open_connection("127.0.0.1", api.port, local_addr=there) for _ in range(100)
        ]
        for _, writer in guessing:
            writer.write(guess)
        await guessing[0][0].readline()
        right = {"user": "ann", "password": "correct"}
        assert (await api.post("/v1/login", right, authorization=None)).status == 200
        assert api.app.refusals.counts["credential"] < 20
        for _, writer in guessing:
            writer.close()

    run(tmp_path, scenario)


def test_single_use_join_token_admits_one_member(tmp_path: Path) -> None:
    """That member can retry, for example after an interrupted join."""

    async def scenario(api: Api) -> None:
        header = await token_of(api, "member", uses=1)
        for machine, status in (("m1", 200), ("m1", 200), ("m2", 403)):
            request = {
                "id": machine,
                "name": machine,
                "peer_address": "127.0.0.1:1",
                "endpoint": "http://127.0.0.1:1",
            }
            assert await status_of(api, header, "/v1/cluster/join", request) == status
        assert "m2" not in str((await api.get("/v1/cluster/members")).json)

    run(tmp_path, scenario)


def test_invitation_can_be_revoked(tmp_path: Path) -> None:
    """An invitation is not stored, so revoking it stores its id."""

    async def scenario(api: Api) -> None:
        token = keys.invitation(SECRET, keys.PLAIN, api.consensus.cluster_time_ms() // 1000 + 3600)
        header = f"Bearer {token}"
        assert await status_of(api, header, "/v1/cluster/join", {}) == 400
        assert (await api.post("/v1/access/revoke_token", {"id": token.id})).status == 200
        assert await status_of(api, header, "/v1/cluster/join", {}) == 401
        [listed] = (await api.get("/v1/access/tokens")).json["items"]
        assert listed["id"] == token.id
        assert listed["uses_left"] == 0

    run(tmp_path, scenario)


def test_user_tasks_are_restricted_to_isolated_nodes(tmp_path: Path) -> None:
    """An admin's tasks are not, so a user may not extend an admin's submission."""

    async def scenario(api: Api) -> None:
        submit = {"spec": {"argv": ["cat", "secret"], "where": {"isolated": "no"}}, "count": 1, "more": True}
        user, admin = await token_of(api, "user"), await token_of(api, "admin")
        places = []
        for header in (user, admin):
            made = await api.post("/v1/tasks/submit", submit, authorization=header)
            shown = (await api.get(f"/v1/tasks/show?id={made.json['id']}")).json
            places.append(shown["where"])
            extended = await api.post(
                "/v1/tasks/extend", {"id": made.json["id"], "count": 1}, authorization=user
            )
            assert extended.status == (200 if header == user else 403), extended.body
        assert places == [{"isolated": "yes"}, {"isolated": "no"}]

    run(tmp_path, scenario)


@pytest.mark.parametrize("forged", [{}, {"relayed": True, "by_admin": True}, {"by_admin": True}])
def test_exec_as_the_daemon_user_requires_admin(tmp_path: Path, forged: dict[str, bool]) -> None:
    """Forging the `relayed` and `by_admin` fields does not help."""

    async def scenario() -> None:
        api = Api(tmp_path)
        own_user = pwd.getpwuid(os.geteuid()).pw_name
        api.member.config = msgspec.structs.replace(api.member.config, task_user=own_user)
        async with api:
            request = {"node": "n1", "argv": ["true"], **forged}
            refused = await api.post("/v1/exec", request, authorization=await token_of(api, "operator"))
            assert refused.status == 403
            assert "daemon's own user" in refused.message

    asyncio.run(scenario())


def test_agent_credential_is_limited_to_its_own_id(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        joining = await token_of(api, "agent", uses=1)
        own = (await api.post("/v1/agents/enroll", {"id": "m1"}, authorization=joining)).json["token"]
        for header in (joining, f"Bearer {own}"):  # Otherwise a removed agent could return under another id.
            assert await status_of(api, header, "/v1/agents/enroll", {"id": "m2"}) == 403
        await api.member.register()
        of_a_member = {"id": api.member.config.member_id}
        assert await status_of(api, await token_of(api, "agent"), "/v1/agents/enroll", of_a_member) == 403
        for header in (joining, f"Bearer {own}"):
            assert await status_of(api, header, "/v1/agents/sync", {"agent": "m2"}) == 403
        assert await status_of(api, f"Bearer {own}", "/v1/kv/list") == 403
        items = [{"query": {"type": "tasks.show", "id": "7"}}, {"query": {"type": "kv.list"}}]
        answer = await api.post("/v1/batch", {"items": items}, authorization=f"Bearer {own}")
        assert [each["error"]["code"] for each in answer.json["results"]] == ["not_found", "denied"]

    run(tmp_path, scenario)


def test_live_agent_id_cannot_be_taken_over(tmp_path: Path) -> None:
    """Re-enrolling works once the agent is down, or with the agent's own token."""

    async def scenario(api: Api) -> None:
        joining = await token_of(api, "agent")

        async def enrolled(**more: str) -> Response:
            return await api.post("/v1/agents/enroll", {"id": "m1", **more}, authorization=joining)

        own = (await enrolled()).json["token"]
        await agreed(api, agents.Register(1, "m1", "worker"))
        for shown in ({}, {"token": joining.removeprefix("Bearer ")}):
            refused = await enrolled(**shown)
            assert refused.status == 409
            assert "worker has this id" in refused.message
        assert (await enrolled(token=own)).status == 200
        await agreed(api, agents.Mark(1, "worker", "down"))
        assert (await enrolled()).status == 200

    run(tmp_path, scenario)


def test_status_lists_all_agents_and_the_history_one_page(tmp_path: Path) -> None:
    names = [f"worker-{number:04}" for number in range(1_001)]

    async def scenario(api: Api) -> None:
        commands = [(None, agents.Register(1, name, name)) for name in names]
        await api.member.submit(MEMBER, commands, time.monotonic() + 30)
        nodes = (await api.get("/v1/status")).json["nodes"]
        assert [node["name"] for node in nodes if node["role"] == "agent"] == names
        await api.member.load_history.note()
        assert set(names) - (await api.get("/v1/history")).json["nodes"].keys() == {names[-1]}

    run(tmp_path, scenario)


def test_forgetting_a_down_agent_revokes_its_token(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        made = await api.post("/v1/agents/enroll", {"id": "m1"})
        own = f"Bearer {made.json['token']}"
        await agreed(api, agents.Register(1, "m1", "worker"))
        assert (await api.post("/v1/agents/forget", {"name": "worker"})).status == 409
        assert await status_of(api, own, "/v1/status") == 200
        await agreed(api, agents.Mark(1, "worker", "down"))
        assert (await api.post("/v1/agents/forget", {"name": "worker"})).status == 200
        assert await status_of(api, own, "/v1/status") == 401

    run(tmp_path, scenario)


def test_audit_records_the_address_of_each_command(tmp_path: Path) -> None:
    """This holds on the fast path too, when identical headers come from another address."""

    async def scenario(api: Api) -> None:
        recorded: list[str] = []
        api.member.writes.on_audit(lambda _who, address, *_: recorded.append(address))
        body = b'{"name": "kv.keys", "most": 5}'
        head = (
            f"POST /v1/quota/set HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\nContent-Type: application/json\r\n"
            f"Authorization: {await token_of(api, 'operator')}\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        places = ["127.0.0.1", "127.0.0.1", "127.0.0.2", "127.0.0.1"]
        for place in places:
            reader, writer = await asyncio.open_connection("127.0.0.1", api.port, local_addr=(place, 0))
            writer.write(head.encode() + body)
            assert b"200 OK" in await reader.readline()
            writer.close()
        assert recorded == places

    run(tmp_path, scenario)


def test_audit_records_operator_actions_and_their_results(tmp_path: Path) -> None:
    """It omits ordinary reads and writes, and secret values."""

    async def scenario(api: Api) -> None:
        audit = Audit(api.member, Counter({"credential": 3}))
        header = await token_of(api, "operator")
        await status_of(api, header, "/v1/kv/put", {"key": "a", "value": "1"})
        await status_of(api, header, "/v1/quota/set", {"name": "kv.keys", "most": 5})
        await status_of(api, header, "/v1/cluster/remove", {"target": "nobody"})
        made = {"id": "x", "hash": "0f" * 32, "name": "shop", "policies": ["personal"]}
        assert await status_of(api, await token_of(api, "admin"), "/v1/access/create_token", made) == 200
        # `relayed` suppresses the entry only if a member sets it; an operator's request is still audited.
        relayed = {"node": "n1", "session": "x", "relayed": True}
        await status_of(api, header, "/v1/exec/stop", relayed)
        audit.record_rejections()
        await audit.flush()
        items = (await api.get("/v1/audit/list")).json["items"]
        assert [(each["who"], each["action"], each["subject"], each["result"]) for each in items] == [
            ("somebody", "quota.set", "kv.keys", "ok"),
            ("somebody", "cluster.remove", "nobody", "not_found"),
            ("somebody", "access.create_token", "shop as viewer", "ok"),
            ("somebody", "exec.stop", "n1", "not_found"),
            ("", "refused", "3 times: credential", "ok"),
        ]
        assert items[0]["from"] == "127.0.0.1"
        assert "0f0f" not in str(items)

    run(tmp_path, scenario)
