"""Reused names, passwords, personal tokens, the policy `personal`, and scoped secrets."""

from pathlib import Path

import pytest
from prometheus_client.core import GaugeMetricFamily

from raftos.agent.accounts import Accounts
from raftos.errors import Conflict, Denied, InvalidInput, LimitReached, NotFound, Unauthorized
from raftos.rpc.users import PASSWORD, ChangePassword
from raftos.state.domains import agents, etcd
from raftos.state.domains.access import MAX_PERSONAL_TOKENS, Origin
from tests.unit.api.credentials import login_token, user
from tests.unit.api.restricted import client_of, run

CALLER = """
def init(ctx):
    return {"state": {}}

def visit(ctx):
    return {"state": {"caller": ctx["caller"]}}
"""


async def fill(client, name):
    await client.kv.put(f"{name}/key", "value")
    await client.secrets.set(f"{name}/secret", "value")
    await client.files.put(f"/home/{name}/file", b"value")
    await client.triggers.add(f"{name}--daily", ["true"], cron="0 0 1 1 *")
    await client.services.run(f"{name}--db", ["true"], volumes=[f"{name}-data"])
    await client.ledger.open(f"{name}/cash")


def reads(client, name):
    return [
        lambda: client.kv.get(f"{name}/key"),
        lambda: client.secrets.get(f"{name}/secret"),
        lambda: client.files.cat(f"/home/{name}/file"),
        lambda: client.triggers.show(f"{name}--daily"),
        lambda: client.services.show(f"{name}--db"),
    ]


async def assert_denied(requests):
    for request in requests:
        with pytest.raises(Denied):
            await request()


def test_new_holder_of_a_name_gets_nothing_until_it_inherits(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as first:
            await fill(first, "ann")
        await admin.access.remove_user("ann")
        token = await admin.access.create_token("user", name="ann", policies=["personal"])
        async with client_of(api, token.token) as namesake:
            await assert_denied(reads(namesake, "ann"))
        await admin.access.revoke_token(token.id)
        async with user(api, admin, "ann") as second:
            await assert_denied(reads(second, "ann"))
            await second.kv.put(".flows/ann/own", "a grant without data applies")
            assert "secret:ann/" in (await second.access.grants()).withheld
            await admin.access.set_policy("wider", read=["secret:{user}"])
            await admin.access.attach_policy("wider", "user:ann")
            await assert_denied(reads(second, "ann"))
            await admin.access.transfer_removed("ann", "ann")
            for read in reads(second, "ann"):
                await read()
            await second.triggers.pause("ann--daily")
            assert not any(each.is_left for each in (await admin.access.belongings("ann")).items)

    run(tmp_path, scenario)


def test_deleted_file_that_can_be_restored_is_withheld(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as first:
            await first.files.put("/home/ann/file", b"value")
        await admin.files.rm("/home", recursive=True)
        await admin.access.remove_user("ann")
        async with user(api, admin, "ann") as second:
            await assert_denied([lambda: second.files.restore("/home/ann/file")])

    run(tmp_path, scenario)


def test_purge_deletes_only_what_the_removed_user_left(tmp_path):
    async def scenario(api, admin):
        await admin.access.set_policy("loose", write=["kv:notes/{user}", "chat:{user}"])
        async with user(api, admin, "anna", policies=["personal", "loose"]) as other:
            await fill(other, "anna")
            await other.kv.put("notes/anna", "under the grant of ann too")
            async with user(api, admin, "ann", policies=["personal", "loose"]) as first:
                await fill(first, "ann")
                await first.chat.create("ann")
            await admin.access.remove_user("ann")
            await admin.services.remove("ann--db")
            remaining = await admin.access.purge_removed("ann")
            assert [str(each) for each in remaining.items] == [
                "ledger ann/cash",
                "kv:notes/ann",
                "ledger:ann/",
            ]
            for read in (*reads(other, "anna"), lambda: other.kv.get("notes/anna")):
                await read()
        with pytest.raises(NotFound):
            await admin.files.restore("/home/ann/file")
        async with user(api, admin, "ann") as second:
            await second.secrets.set("ann/secret", "new")
            await admin.access.purge_removed("ann")
            assert await second.secrets.get("ann/secret") == b"new"

    run(tmp_path, scenario)


def test_purged_etcd_keys_stay_withheld_until_their_history_is_compacted(tmp_path):
    async def scenario(api, admin):
        async def submit(command):
            await api.member.submit_own(command, float("inf"))

        await admin.access.put_user("ann", "user", policies=["personal"])
        for start in range(0, 500, 100):
            puts = tuple(etcd.Put(b"/ann/%d" % number, b"value") for number in range(start, start + 100))
            await submit(etcd.Txn((etcd.Branch(success=puts),)))
        await admin.access.remove_user("ann")
        async with user(api, admin, "ann") as second:
            await admin.access.purge_removed("ann")
            assert api.member.reads.query_now(etcd.Range(b"/ann/", b"/ann0")).count == 0
            assert (await second.access.grants()).withheld == ["etcd:/ann/"]

    run(tmp_path, scenario)


def test_transfer_gives_everything_to_another_user_who_keeps_the_default_policy(tmp_path):
    async def scenario(api, admin):
        await admin.access.set_default_policy("personal")
        async with user(api, admin, "ann", policies=None) as first:
            await fill(first, "ann")
        await admin.access.remove_user("ann")
        async with user(api, admin, "bob", policies=None) as heir:
            for _ in range(2):
                await admin.access.transfer_removed("ann", "bob")
            for read in reads(heir, "ann"):
                await read()
            await heir.kv.put("bob/key", "value")
            await heir.triggers.pause("ann--daily")
            await heir.services.stop("ann--db")
            assert [each.name for each in await heir.volumes.list()] == ["ann-data"]
            assert (await heir.ledger.balance("ann/cash")).principal == "user:bob"

    run(tmp_path, scenario)


def test_transferred_grants_stay_with_the_heir_when_the_name_is_reused(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as first:
            await first.kv.put("ann/key", "value")
            await first.secrets.set("ann/secret", "value")
        await admin.access.remove_user("ann")
        async with user(api, admin, "bob") as heir:
            await admin.access.transfer_removed("ann", "bob")
            await heir.secrets.remove("ann/secret")
            await admin.access.purge_removed("ann")
            async with user(api, admin, "ann") as second:
                writes = [lambda: second.secrets.set("ann/new", "x"), lambda: second.kv.put("ann/new", "x")]
                await assert_denied(writes)
                await admin.access.purge_removed("ann")
                await admin.access.transfer_removed("ann", "ann")
                await assert_denied(writes)
                await heir.kv.get("ann/key")
                await admin.access.detach_policy("from-ann", "user:bob")
                await admin.access.purge_removed("ann")
                for write in writes:
                    await write()

    run(tmp_path, scenario)


@pytest.mark.parametrize("name", ["ann--x", "ann-"])
def test_personal_grants_no_services_that_another_name_covers(tmp_path, name):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as ann, user(api, admin, name) as other:
            await ann.triggers.add(f"{name}--daily", ["true"], cron="0 0 1 1 *")
            await assert_denied(
                [
                    lambda: other.triggers.show(f"{name}--daily"),
                    lambda: other.services.run(f"{name}--db", ["true"]),
                ]
            )
            await other.kv.put(f"{name}/key", "value")

    run(tmp_path, scenario)


def test_stored_policy_named_personal_applies_to_every_name(tmp_path):
    async def scenario(api, admin):
        await admin.access.set_policy("personal", write=["kv:users/{user}/"])
        async with user(api, admin, "lock") as client:
            await client.kv.put("users/lock/key", "value")

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("cost", ["m=4194304,t=3,p=1", "m=65536,t=100000,p=1", "m=65536,t=3,p=999", "m=x"])
def test_own_password_hash_must_be_cheap_to_verify(tmp_path, cost):
    async def scenario(api, admin):
        await admin.access.put_user("ann", "viewer", password="old")
        new_hash = f"$argon2id$v=19${cost}${'A' * 22}${'A' * 43}"
        async with client_of(api, await login_token(api, "ann")) as client:
            with pytest.raises(InvalidInput):
                await client.access._core.ask(PASSWORD, ChangePassword("old", new_hash))

    run(tmp_path, scenario)


def test_contracts_tell_the_holders_of_a_name_apart(tmp_path):
    async def scenario(api, admin):
        async def caller(name):
            async with user(api, admin, name, policies=["unrestricted"]) as client:
                await client.ledger.call("visits", "visit", id="same")
            return (await admin.ledger.contract("visits")).state

        await admin.ledger.deploy("visits", CALLER)
        await admin.access.put_user("ann#2", "user")
        assert '"user:ann"' in await caller("ann")
        await admin.access.remove_user("ann")
        assert '"user:ann#3"' in await caller("ann")
        with pytest.raises(Conflict):
            await admin.access.put_user("ann#3", "user")

    run(tmp_path, scenario)


@pytest.mark.slow
def test_changed_password_ends_the_other_logins(tmp_path):
    async def scenario(api, admin):
        await admin.access.put_user("ann", "viewer", password="old")
        own, other = [client_of(api, await login_token(api, "ann")) for _ in range(2)]
        async with own, other:
            personal = await own.access.create_personal_token("viewer")
            await assert_denied([lambda: own.access.change_password("wrong", "new")])
            assert await own.access.change_password("old", "new") == 1
            with pytest.raises(Unauthorized):
                await other.access.whoami()
            await admin.access.login("ann", "new")
            assert personal.id in [each.id for each in await own.access.personal_tokens()]
            await admin.access.put_user("ann", "viewer", logout=True)
            assert (await admin.access.belongings("ann")).logins == 0

    run(tmp_path, scenario)


@pytest.mark.slow
def test_password_check_may_outlast_the_clients_attempt_timeout(tmp_path):
    async def scenario(api, admin):
        await admin.access.put_user("ann", "viewer", password="old")
        async with client_of(api, await login_token(api, "ann")) as client:
            client.access._core.attempt_timeout_s = 0.02  # As on a member that has little CPU.
            await client.access.change_password("old", "new")
            await client.access.login("ann", "new")

    run(tmp_path, scenario)


def test_personal_token_never_exceeds_its_role(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "root", "admin", None) as root:
            await root.triggers.add("daily", ["true"], cron="0 0 1 1 *")
            await root.secrets.set("key", "value")
            token = await root.access.create_personal_token("user", name="laptop")
            async with client_of(api, token.token) as weak:
                entered = await api.post("/v1/login/enter", {"code": await weak.access.code()})
                for derived in (token.token, entered.json["token"], (await weak.access.jwt()).jwt):
                    async with client_of(api, derived) as client:
                        assert (await client.access.whoami()).role == "user"
                        await assert_denied(
                            [
                                lambda client=client: client.secrets.get("key"),
                                lambda client=client: client.access.create_personal_token("viewer"),
                                lambda client=client: client.triggers.apply(
                                    "daily", ["id"], cron="0 0 1 1 *"
                                ),
                                lambda client=client: client.tasks.submit(["id"], image="debian"),
                            ]
                        )
                await root.access.revoke_personal_token(token.id)
                with pytest.raises(Unauthorized):
                    await weak.access.whoami()

    run(tmp_path, scenario)


def test_personal_tokens_are_limited_and_private(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as ann, user(api, admin, "bob") as bob:
            await assert_denied([lambda: ann.access.create_personal_token("operator")])
            tokens = [await ann.access.create_personal_token("user") for _ in range(MAX_PERSONAL_TOKENS)]
            with pytest.raises(LimitReached):
                await ann.access.create_personal_token("user")
            with pytest.raises(NotFound):
                await bob.access.revoke_personal_token(tokens[0].id)
        for _ in range(101):
            await login_token(api, "ann")
        await admin.access.put_user("ann", "viewer")
        async with client_of(api, tokens[0].token) as oldest:
            assert (await oldest.access.whoami()).role == "viewer"

    run(tmp_path, scenario)


def test_jwt_reads_only_named_secrets_once_they_are_scoped(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as ann:
            for name in ("ann/a", "ann/ab"):
                await ann.secrets.set(name, "value")
            for owner in (ann, admin):
                await admin.access.set_secret_scope("all")
                with pytest.raises(Conflict):  # The credential of its task would read every secret.
                    await owner.access.jwt(secrets=["ann/a"])
                plain = client_of(api, (await owner.access.jwt()).jwt)
                async with plain:
                    await plain.secrets.get("ann/ab")
                await admin.access.set_secret_scope("named")
                plain, named = [
                    client_of(api, (await owner.access.jwt(secrets=each)).jwt) for each in ([], ["ann/a"])
                ]
                async with plain, named:
                    await named.secrets.get("ann/a")
                    await assert_denied(
                        [
                            lambda plain=plain: plain.secrets.get("ann/a"),
                            lambda plain=plain: plain.tasks.submit(["env"], secrets=["ann/a=A"]),
                            lambda named=named: named.secrets.get("ann/ab"),
                            lambda named=named: named.secrets.set("ann/a", "other"),
                        ]
                    )

    run(tmp_path, scenario)


def test_stored_policy_replaces_the_built_in_one(tmp_path):
    async def scenario(api, admin):
        with pytest.raises(Conflict):
            await admin.access.remove_policy("personal")
        async with user(api, admin, "lock") as client:
            await assert_denied([lambda: client.kv.put("lock/ann/job", "taken")])
        await admin.access.set_policy("personal", read=["kv:shared/"])
        async with user(api, admin, "ann") as client:
            own = await client.access.grants()
        assert own.policies == ["personal"]
        assert own.read == ["kv:shared/"]
        assert own.write == []

    run(tmp_path, scenario)


@pytest.mark.skipif(Path("/proc/self").stat().st_uid != 0, reason="needs root")
def test_delegated_work_has_its_own_account():
    accounts = Accounts(60_000, "/homes", {"ann": "ann"})
    chosen = [
        accounts.choose(Origin(principal, *delegation, number=number), "nobody")
        for number, principal in enumerate(("cluster", "user:ann", "user:bob"))
        for delegation in ((), ("user", "jwt"))
    ]
    assert len({(each.user, each.uid, each.home) for each in chosen}) == len(chosen)


def test_metrics_name_only_readable_services_and_triggers(tmp_path):
    def metrics():
        for label in ("service_name", "trigger"):
            family = GaugeMetricFamily(f"raftos_{label}", "", labels=[label])
            family.add_metric(["ann--web"], 1)
            family.add_metric(["bob--web"], 1)
            yield family

    async def scenario(api, admin):
        api.member.agent_relay.set_metrics_source(metrics)
        await admin.access.put_user("ann", "user", policies=["personal"])
        text = (await api.get("/metrics", authorization=f"Bearer {await login_token(api, 'ann')}")).body
        assert text.count(b"ann--web") == 2
        assert text.count(b"bob--web") == 0
        assert (await api.get("/metrics")).body.count(b"--web") == 4

    run(tmp_path, scenario)


@pytest.mark.slow
def test_purge_spares_similar_rooms_and_the_admins_volume_of_the_same_name(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.client.belongings.VOLUME_WAIT_S", 0)

    async def scenario(api, admin):
        await admin.access.set_policy("rooms", write=["chat:{user}", "chat:{user}--*"])
        async with user(api, admin, "ann", policies=["personal", "rooms"]) as ann:
            await ann.services.run("ann--db", ["true"], volumes=["data"])
        await admin.services.run("db", ["true"], volumes=["data"])
        for room in ("ann", "ann--notes", "ann-marie", "announcements"):
            await admin.chat.create(room)
        for service in ("ann--db", "db"):
            await admin.services.remove(service)
        _, own = await admin.volumes.list()
        await admin.access.remove_user("ann")
        await admin.access.purge_removed("ann")
        assert [each.room for each in await admin.chat.rooms()] == ["ann-marie", "announcements"]
        assert await admin.volumes.list() == [own]

    run(tmp_path, scenario)


def test_transfer_of_an_admins_work_needs_an_isolated_node(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "eve", "admin", policies=None) as eve:
            await eve.services.run("wiki", ["true"])
        await admin.access.put_user("bob", "user", policies=["personal"])
        await api.member.submit_own(agents.Register(1, "a", "a"), float("inf"))
        await admin.access.remove_user("eve")
        with pytest.raises(Conflict):
            await admin.access.check_transfer("eve", "bob")
        await api.member.submit_own(
            agents.Register(1, "b", "b", labels={agents.ISOLATED: "yes"}), float("inf")
        )
        await admin.access.transfer_removed("eve", "bob")
        assert (await admin.services.show("wiki")).state != "suspended"

    run(tmp_path, scenario)


@pytest.mark.parametrize("policy", ["team", "unrestricted"])
def test_new_holder_of_a_name_cannot_change_earlier_messages_until_it_inherits(tmp_path, policy):
    async def scenario(api, admin):
        await admin.chat.create("room")
        await admin.access.set_policy("team", write=["chat:room"])
        async with user(api, admin, "ann") as first:
            await admin.access.attach_policy(policy, "user:ann")
            await first.chat.send_many("room", ["approved", "a leaked password"])
        await admin.access.remove_user("ann")
        async with user(api, admin, "ann") as second:
            await admin.access.attach_policy(policy, "user:ann")
            own = await second.chat.send("room", "helo")
            await second.chat.edit("room", own.sequence, "hello")
            await assert_denied(
                [lambda: second.chat.edit("room", 1, "rejected"), lambda: second.chat.redact("room", 1)]
            )
            await admin.chat.redact("room", 2, sender="ann")
            assert [each.text async for each in admin.chat.history("room")] == ["approved", "", "hello"]
            await admin.access.transfer_removed("ann", "ann")
            await second.chat.edit("room", 1, "approved twice")

    run(tmp_path, scenario)
