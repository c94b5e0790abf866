"""Every kind of object that a grant can name is listed, withheld, transferred and purged with its user."""

import math
from collections.abc import Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest

from raftos import WorkQueue
from raftos.client.chat import AsyncChat
from raftos.client.secrets import AsyncSecrets
from raftos.errors import Denied
from raftos.state.domains import etcd
from raftos.state.domains.table import DOMAINS
from tests.unit.api.credentials import user
from tests.unit.api.restricted import run


class Case(NamedTuple):
    grant: str
    create: Callable
    read: Callable


ETCD_PUT = etcd.Txn((etcd.Branch(success=(etcd.Put(b"/ann/a", b"x"),)),))
BY_DOMAIN = {
    "kv": Case("kv:ann/", lambda c: c.kv.put("ann/a", "x"), lambda c: c.kv.get("ann/a")),
    "replicated": Case(
        "kv:ann/", lambda c: c.replicated.open("ann/a", WorkQueue), lambda c: c.replicated.show("ann/a")
    ),
    "chat": Case("chat:ann", lambda c: c.chat.create("ann"), lambda c: c.chat.page("ann")),
    "files": Case(
        "files:/home/ann", lambda c: c.files.put("/home/ann/a", b"x"), lambda c: c.files.cat("/home/ann/a")
    ),
    "etcd": Case(
        "etcd:/ann/",
        lambda c: c._core.command(ETCD_PUT, object),
        lambda c: c._core.query(etcd.Range(b"/ann/a"), object),
    ),
    "secrets": Case("secret:ann/", lambda c: c.secrets.set("ann/a", "x"), lambda c: c.secrets.get("ann/a")),
    "ledger": Case("ledger:ann/", lambda c: c.ledger.open("ann/a"), lambda c: c.ledger.balance("ann/a")),
    "services": Case(
        "service:ann--", lambda c: c.services.run("ann--a", ["true"]), lambda c: c.services.show("ann--a")
    ),
    "triggers": Case(
        "trigger:ann--",
        lambda c: c.triggers.add("ann--a", ["true"], cron="@daily"),
        lambda c: c.triggers.show("ann--a"),
    ),
}
EXEMPT = {
    "inodes": "they are files",
    **dict.fromkeys(
        ("tasks", "sessions", "volumes", "transfers", "usage"), "owned by a principal, not by name"
    ),
    **dict.fromkeys(
        ("members", "quota", "cluster", "agents", "access", "audit", "authority"), "no user data"
    ),
}
POLICIES = ["personal", "rooms"]


@asynccontextmanager
async def after_removal(api, admin, case):
    """Yield the next user of the name, whose predecessor has left only this object."""
    await admin.access.set_policy("rooms", write=["chat:{user}"])
    async with user(api, admin, "ann", policies=POLICIES) as first:
        await case.create(first)
    await admin.access.remove_user("ann")
    assert case.grant in await listed(admin)
    async with user(api, admin, "ann", policies=POLICIES) as second:
        yield second


async def listed(admin):
    return [str(each) for each in (await admin.access.belongings("ann")).items]


def test_every_domain_has_a_case_or_no_object_that_a_grant_names():
    assert {domain.name for domain in DOMAINS} == BY_DOMAIN.keys() | EXEMPT.keys()


@pytest.mark.parametrize("domain", BY_DOMAIN)
def test_object_is_withheld_and_can_be_transferred(tmp_path, domain):
    async def scenario(api, admin):
        case = BY_DOMAIN[domain]
        async with after_removal(api, admin, case) as namesake, user(api, admin, "bob") as heir:
            with pytest.raises(Denied):
                await case.read(namesake)
            await admin.access.transfer_removed("ann", "bob")
            await case.read(heir)

    run(tmp_path, scenario)


@pytest.mark.parametrize("domain", sorted(BY_DOMAIN.keys() - {"ledger"}))  # Accounts are permanent.
def test_object_is_purged(tmp_path, domain):
    async def scenario(api, admin):
        await admin.replicated.open("anna/a", WorkQueue)
        async with after_removal(api, admin, BY_DOMAIN[domain]):
            await admin.access.purge_removed("ann")
        if domain == "etcd":  # Its history stays until a compaction.
            assert (await api.member.writes.query_own(etcd.Range(b"/ann/a"), math.inf)).count == 0
        else:
            assert await listed(admin) == []
        assert [each.name for each in await admin.replicated.list()] == ["anna/a"]

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("namespace", "create", "delete", "names"),
    [
        (AsyncSecrets, lambda c, name: c.secrets.set(name, "x"), "remove", ["ann/a", "ann/b"]),
        (AsyncChat, lambda c, name: c.chat.create(name), "delete", ["ann-a", "ann-b"]),
    ],
    ids=["secrets", "chat"],
)
def test_purge_continues_after_an_object_that_vanished(
    tmp_path, monkeypatch, namespace, create, delete, names
):
    original = getattr(namespace, delete)

    async def lose_the_race(self, name):
        await original(self, name)
        await original(self, name)

    async def scenario(api, admin):
        await admin.access.set_policy("rooms", write=["chat:{user}-*"])
        async with user(api, admin, "ann", policies=POLICIES) as ann:
            for name in names:
                await create(ann, name)
        await admin.access.remove_user("ann")
        monkeypatch.setattr(namespace, delete, lose_the_race)
        assert not (await admin.access.purge_removed("ann")).items

    run(tmp_path, scenario)
