"""The kinds of stored object in docs/limits.md, and how to add varied ones and list them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from bench import growth
from bench.envelope.stage import OWNERS, Stage
from raftos.state.domains import etcd, kv
from tests.varied_work import GIB, draw_jobs, draw_node

DAY_S = 86_400
NOWHERE = {"rack": "none"}
ACCOUNTS = 100


class Kind(NamedTuple):
    limit: int
    add: Callable[[Stage, int], Awaitable[object]]
    listing: Callable[[Stage], Awaitable[object]]
    """The first page, if the SDK has pages."""
    quota: str = ""
    step: int = 1
    """About how much one `add` counts towards the limit."""
    in_flight: int = 200
    prepare: Callable[[Stage], Awaitable[object]] | None = None
    is_enforced: bool = True
    settle_s: float = 3
    """Until the leader is idle: it marks silent nodes down, and explains why tasks wait."""


def name(number: int) -> str:
    """Names are unique, differ in length, and do not arrive in order."""
    return f"{'abcdefg'[number % 7] * (1 + number % 11)}{number * 7_919 % 1_009}-{number}"


def lifetime_s(stage: Stage) -> int:
    return stage.random.randint(DAY_S, 20 * DAY_S)


def maybe_lifetime_s(stage: Stage) -> int | None:
    return stage.random.choice((None, None, lifetime_s(stage)))


async def add_policy(stage: Stage, number: int) -> None:
    grants = [f"kv:{name(number)}/{each}/" for each in range(1 << number % 8)]
    await stage.admin.access.set_policy(name(number), read=grants, write=[f"kv:{number}/"])


async def add_task(stage: Stage, _number: int, **options: Any) -> str:
    job = next(draw_jobs(stage.random, OWNERS))
    job = job._replace(where=job.where | NOWHERE, tasks=None, together=None)
    return (await stage.team[job.owner].tasks.submit(["true"], **job.options() | options)).id


async def add_chain(stage: Stage, number: int) -> None:
    after: list[str] = []
    for _ in range(10):
        task = await stage.admin.tasks.submit(["true"], memory=GIB + number, where=NOWHERE, after=after[-2:])
        after.append(task.id)


async def add_service(stage: Stage, number: int) -> None:
    await stage.user.services.run(
        name(number), ["true"], replicas=number % 4, memory=GIB + number, where=NOWHERE
    )


async def add_volume(stage: Stage, number: int) -> None:
    user = stage.user
    service = f"with-{number}"
    await user.services.run(service, ["true"], volumes=[name(number)], where=NOWHERE)
    if number % 4:
        await user.services.remove(service)


async def add_session_nodes(stage: Stage) -> None:
    """They have room for about half of the sessions."""
    labels = {"tmux": "yes", "isolated": "yes", "rack": "sessions"}
    for number in range(2):
        stage.keep_alive(await stage.register(f"big-{number}", {"cpu": 256_000, "memory": 1 << 42}, labels))


async def add_session(stage: Stage, number: int) -> None:
    await stage.user.sessions.open(
        cpu=1, memory=GIB + number, where={"rack": "sessions"}, duration_s=lifetime_s(stage), unenforced=True
    )


async def add_trigger(stage: Stage, number: int) -> None:
    sources: list[dict[str, Any]] = [
        {"cron": f"{number % 60} {number % 24} {1 + number % 28} {1 + number % 11} *"},
        {"event": "files.written", "prefix": f"/inbox/{number}/"},
        {"event": "kv.written", "prefix": f"inbox/{number}/"},
    ]
    await stage.user.triggers.add(name(number), ["true"], **sources[number % 3])


async def add_room(stage: Stage, number: int) -> None:
    await stage.admin.chat.create(name(number), keep_s=maybe_lifetime_s(stage))
    await stage.admin.chat.send(name(number), stage.payload(500).hex(" ", 3), sender="bot")


async def open_accounts(stage: Stage) -> None:
    for number in range(ACCOUNTS):
        await stage.admin.ledger.open(f"trader-{number}", floor=-(10**12))


async def add_transfer(stage: Stage, number: int) -> None:
    debit, credit = (f"trader-{each}" for each in stage.random.sample(range(ACCOUNTS), 2))
    await stage.admin.ledger.transfer(debit, credit, 1 + number % 999, memo=stage.payload(100).hex())


async def set_prices(stage: Stage) -> None:
    await stage.admin.ledger.open("revenue")
    await stage.admin.usage.set_prices("revenue", cpu=100)


async def add_budget(stage: Stage, number: int) -> None:
    token = await stage.admin.access.create_token("user", name=f"payer-{number}", policies=["unrestricted"])
    await stage.admin.ledger.open(f"payer-{number}", floor=-(number % 5) * 1_000)
    await stage.admin.usage.set_budget(f"token:{token.id}", f"payer-{number}")


async def list_tasks(stage: Stage) -> None:
    await anext(stage.admin.tasks.pages())


KINDS = {
    "nodes": Kind(
        10_000,
        lambda s, n: s.register(name(n), *draw_node(s.random)),
        lambda s: s.admin.machines.list(),
        "agents.known",
        in_flight=100,
        settle_s=8,
    ),
    "agents": Kind(
        100, lambda s, _: s.start_agent(), lambda s: s.admin.status(), in_flight=5, is_enforced=False
    ),
    "bytes": Kind(
        8 * GIB,
        lambda s, n: s.user.kv.put(f"large/{name(n)}", s.payload(1 << 20)),
        lambda s: s.admin.kv.page("large/"),
        "state.bytes",
        step=75_000,
        in_flight=16,
    ),
    "users": Kind(
        1_000,
        lambda s, n: s.admin.access.put_user(name(n), "user" if n % 3 else "viewer"),
        lambda s: s.admin.access.users(),
        "access.users",
    ),
    "tokens": Kind(
        10_000,
        lambda s, n: s.admin.access.create_token(
            "user", name=name(n), policies=["personal"], ttl_s=maybe_lifetime_s(s)
        ),
        lambda s: s.admin.access.tokens(),
        "access.tokens",
    ),
    "policies": Kind(1_000, add_policy, lambda s: s.admin.access.policies(), "access.policies"),
    "secrets": Kind(
        10_000,
        lambda s, n: s.admin.secrets.set(name(n), s.payload(4_096 if n % 20 else 65_536)),
        lambda s: s.admin.secrets.list(),
        "secrets.count",
    ),
    "keys": Kind(
        10_000_000,
        lambda s, n: s.admin.kv.put(name(n), s.payload(1_024), ttl_s=maybe_lifetime_s(s)),
        lambda s: s.admin.kv.page(),
        "kv.keys",
        in_flight=growth.IN_FLIGHT,
    ),
    "locks": Kind(
        10_000,
        lambda s, n: s.core.command(kv.Lock(name(n), s.payload(64), 1000 * lifetime_s(s)), kv.Locked),
        lambda s: s.admin.kv.page("lock/"),
        "kv.locks",
    ),
    "tasks": Kind(1_000_000, add_task, list_tasks, "tasks.kept", settle_s=8),
    "array-tasks": Kind(
        1_000_000,
        lambda s, n: add_task(s, n, count=500),
        list_tasks,
        "tasks.kept",
        settle_s=8,
        step=500,
        in_flight=4,
    ),
    "dependent-tasks": Kind(1_000_000, add_chain, list_tasks, "tasks.kept", settle_s=8, step=10),
    "services": Kind(1_000, add_service, lambda s: s.admin.services.list(), "services.count", settle_s=8),
    "volumes": Kind(1_000, add_volume, lambda s: s.admin.volumes.list(), "volumes.count"),
    "sessions": Kind(
        1_000, add_session, lambda s: s.admin.sessions.list(), prepare=add_session_nodes, settle_s=8
    ),
    "triggers": Kind(2_000, add_trigger, lambda s: s.admin.triggers.list(), "triggers.count"),
    "files": Kind(
        growth.KINDS["files"].size,
        lambda s, n: s.admin.files.put(growth.path(n), s.payload(4_096)),
        lambda s: anext(s.admin.files.pages()),
        is_enforced=False,
    ),
    "leases": Kind(
        100_000,
        lambda s, _: s.core.command(etcd.Grant(s.random.getrandbits(62), lifetime_s(s)), etcd.Lease),
        lambda s: s.core.query(etcd.ListLeases(), etcd.Leases),
        "etcd.leases",
    ),
    "rooms": Kind(10_000, add_room, lambda s: s.admin.chat.rooms(), "chat.rooms"),
    "accounts": Kind(
        100_000,
        lambda s, n: s.admin.ledger.open(name(n), unit=f"unit{n % 5}", floor=-n),
        lambda s: s.admin.ledger.accounts(),
        "ledger.accounts",
    ),
    "entries": Kind(
        5_000_000,
        add_transfer,
        lambda s: anext(s.admin.ledger.history_pages("trader-0")),
        "ledger.entries",
        prepare=open_accounts,
    ),
    "budgets": Kind(1_000, add_budget, lambda s: s.admin.usage.budgets(), prepare=set_prices),
}
