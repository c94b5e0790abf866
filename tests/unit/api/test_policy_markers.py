"""No route of the three APIs lets a restricted credential read or change data outside its grants."""

import json
import time
from urllib.parse import urlencode

import pytest
from argon2 import PasswordHasher

from raftos.api.app import OPEN_ROUTES
from raftos.api.routes.bytes import NEEDS
from raftos.api.routes.domains import path_of
from raftos.gateways.etcd.gateway import STREAMS
from raftos.gateways.s3.gateway import BUCKET, OBJECT, SERVICE
from raftos.member.policy import roles
from raftos.member.policy.events import EVENT_RULES
from raftos.rpc.registry import SERVICES
from raftos.state.domains import access, agents, tasks
from raftos.state.domains.table import EVENTS, OFFERED, QUERIES
from tests.unit.api import policy_cases as cases
from tests.unit.api.policy_cases import CASES, ETCD_CASES, FILE, MARKER, OWN_FILE
from tests.unit.api.restricted import Etcd, client_of, restricted_token, run, s3_request
from tests.unit.api.watcher import Watcher

ROUTES = {
    **{name: ("POST", path_of(name)) for name in OFFERED},
    **{name: ("GET", path_of(name)) for name in QUERIES},
    **{verb.name: (verb.method, verb.route) for verbs in SERVICES.values() for verb in verbs},
    "metrics": ("GET", "/metrics"),
    "batch": ("POST", "/v1/batch"),
    "events": ("GET", "/v1/events"),
}
LOGIN_VERBS = [
    "login.certificate",
    "login.code",
    "login.draft_token",
    "login.permissions",
    "login.jwt",
    "login.s3",
    "login.tokens",
    "login.dependents",
    "login.password",
    "access.create_personal_token",
]


def test_every_event_has_a_rule_and_every_request_a_case():
    assert set(EVENT_RULES) == set(EVENTS)
    tested = {case.name for case in CASES} | {*LOGIN_VERBS, "logout", "metrics", "batch", "events"}
    assert roles.MAY["user"] - tested == set()


def bearer(token):
    return {"authorization": f"Bearer {token}"}


async def call(api, headers, name, fields):
    method, path = ROUTES[name]
    if method == "GET":
        texts = {
            key: json.dumps(each) if isinstance(each, dict | list) else each for key, each in fields.items()
        }
        return await api.get(f"{path}?{urlencode(texts)}", **headers)
    return await api.post(path, fields, **headers)


def check(response, status, label):
    text = f"{response.headers} {response.body.decode()}"
    assert response.status == status, (label, text)
    # An error may repeat a name from the request.
    for word in [MARKER, "hidden", str(cases.LEASE)] if status == 200 else [MARKER]:
        assert word not in text, label
        assert cases.base64(word) not in text, label


async def seed(api, admin):
    """Store the markers, and return the values of the placeholders."""
    await api.member.register()
    headers = bearer((await admin.access.create_token("admin", name=MARKER)).token)
    for path, content in cases.FILES.items():
        await admin.files.put(path, content.encode())
    results = {}
    for name, fields in cases.SEED:
        response = await call(api, headers, name, fields)
        assert response.status == 200, (name, response.body)
        results[name] = response.json
    for name in ("kv.list", "files.walk", "files.uploads", "tasks.list"):
        assert MARKER.encode() in (await call(api, headers, name, {})).body
    return {cases.TASK: results["tasks.submit"]["id"], cases.CONTENT: results["files.begin"]["content"]}


async def credentials(api, admin, hidden_task):
    """One token of each type, all with the policy `team`."""
    deadline = time.monotonic() + 60
    tokens = {"token": (await restricted_token(admin, write=cases.GRANTS)).token}
    password = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash("secret")
    await api.member.submit_own(access.PutUser("ann", "user", password), deadline)
    await admin.access.attach_policy("team", "user:ann")
    tokens["login"] = (await admin.access.login("ann", "secret")).token
    async with Etcd(api) as etcd:
        response = await etcd.request("", "auth/authenticate", {"name": "ann", "password": "secret"})
        tokens["etcd login"] = response.json["token"]
    async with client_of(api, tokens["token"]) as bot:
        tokens["jwt"] = (await bot.access.jwt()).jwt
        tokens["derived"] = (await api.post("/v1/login/enter", {"code": await bot.access.code()})).json[
            "token"
        ]
        task = tasks.task_of((await bot.tasks.submit(["true"], access="user")).id)
    await api.member.submit_own(agents.Register(1, "w", "worker"), deadline)
    both = tasks.Assignment("worker", (tasks.task_of(hidden_task), task), start=True)
    await api.member.submit_own(tasks.Assign(1, (both,)), deadline)
    running = api.member.credentials.find_task(task, False)
    tokens["task"] = api.member.credentials.task_token(task, running.fencing_token, running.rights.principal)
    return tokens


async def sweep_http(api, headers, ids, *, delegated=False):
    beyond_role = [cases.denied(name) for name in sorted(set(roles.NEEDED) - roles.MAY["user"])]
    items = []
    for name, template, usual in [*CASES, *beyond_role, cases.filtered("metrics")]:
        status = 403 if delegated and name in roles.LASTING else usual
        text = json.dumps(template)
        for placeholder, value in ids.items():
            text = text.replace(json.dumps(placeholder), json.dumps(value))
        fields = json.loads(text)
        check(await call(api, headers, name, fields), status, (name, fields))
        if name in OFFERED or name in QUERIES:
            items.append(({"command" if name in OFFERED else "query": {"type": name, **fields}}, status))
    batch = await call(api, headers, "batch", {"items": [item for item, _ in items]})
    assert MARKER.encode() not in batch.body
    assert ["ok" in result for result in batch.json["results"]] == [status == 200 for _, status in items]
    for method, route in NEEDS:
        path = route.format(path=FILE[1:], hash="00" * 32)
        check(await api.request(method, path, b"x" if method == "PUT" else b"", headers), 403, (method, path))
    for name in LOGIN_VERBS:
        assert MARKER.encode() not in (await call(api, headers, name, {})).body


async def sweep_events(api, headers, hidden_task):
    token = headers["authorization"].removeprefix("Bearer ")
    cookie = f"Cookie: {headers['cookie']}\r\n" if "cookie" in headers else ""
    async with Watcher(api, "since=0&values=true", cookie, token) as watcher:
        events = [message.data for message in await watcher.until("bookmark")]
    assert "own/key" in str(events)
    for word in (MARKER, "hidden", repr(hidden_task), "files.stored"):
        assert word not in str(events)


async def sweep_etcd(etcd, token):
    assert {case.name for case in ETCD_CASES} | {"auth/authenticate"} == {*etcd.gateway._routes, *STREAMS}
    for name, fields, status in ETCD_CASES:
        check(await etcd.request(token, name, fields), status, name)


async def sweep_s3(api, token):
    async def send(method, path, part, source=OWN_FILE):
        query = part.removesuffix("copy").strip()
        query = f"uploadId={cases.UPLOAD.encode().hex()}&partNumber=1" if query == "uploadId" else query
        body = f"<Delete><Object><Key>{FILE.removeprefix('/shared/')}</Key></Object></Delete>"
        body = {"delete": body, "uploadId": parts}.get(part, "") if method == "POST" else ""
        if (method, part) == ("PUT", "tagging"):
            body = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
        headers = {"x-amz-copy-source": source} if part.endswith("copy") else {}
        return await s3_request(api, token, method, f"{path}?{query}".rstrip("?"), body.encode(), headers)

    parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>"
    for method, part in SERVICE:
        check(await send(method, "/", part), 200, (method, part))
    for method, part in BUCKET:
        check(await send(method, "/hidden", part), 403, (method, part))
        response = await send(method, "/shared", part)
        if part == "delete":
            assert b"<Code>AccessDenied</Code>" in response.body
        elif method == "GET" and part in {"cors", "lifecycle", "tagging"}:
            check(response, 404, (method, part))  # The bucket has no rules.
        else:
            check(response, 200 if method in {"GET", "HEAD"} else 403, (method, part))
    for method, part in OBJECT:
        check(await send(method, FILE, part), 403, (method, part))
        if part.startswith(("uploadId", "copy")):
            check(await send(method, OWN_FILE, part, source=FILE), 403, (method, part))


@pytest.mark.slow
def test_no_credential_reaches_a_marker_on_any_route(tmp_path):
    async def scenario(api, admin):
        served = {
            (method, path)
            for path, each in api.app.routes.items()
            if path not in OPEN_ROUTES
            for method in each
        }
        assert served == {*NEEDS, *(ROUTES[name] for name in roles.NEEDED)}
        ids = await seed(api, admin)
        tokens = await credentials(api, admin, ids[cases.TASK])
        browser = await api.post("/v1/login", {"user": "ann", "password": "secret", "cookie": True})
        session = {**bearer(browser.json["token"]), "cookie": browser.headers["set-cookie"].partition(";")[0]}
        revision = api.machine.revision
        delegates = [bearer(tokens[kind]) for kind in ("jwt", "task")]
        for headers in [*map(bearer, tokens.values()), session]:
            await sweep_http(api, headers, ids, delegated=headers in delegates)
            await sweep_events(api, headers, ids[cases.TASK])
        for kind in ("token", "login", "derived"):  # JWTs and task credentials have no S3 keys.
            await sweep_s3(api, tokens[kind])
        async with Etcd(api) as etcd:
            for token in tokens.values():
                await sweep_etcd(etcd, token)
        assert api.machine.revision == revision
        await admin.access.set_default_policy("team")
        async with Etcd(api, is_open=True) as etcd:
            await sweep_etcd(etcd, "")
        assert api.machine.revision == revision + 1
        check(await call(api, session, "logout", {}), 200, "logout")

    run(tmp_path, scenario)
