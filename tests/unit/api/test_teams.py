"""A team owns one name everywhere, and its work. Its members get that, and nobody else does."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from raftos.errors import Conflict, Denied, InvalidInput, NotFound, Unauthorized
from raftos.state.domains.access import PolicyLimits, limits, policies
from raftos.state.domains.services import PutService
from raftos.state.domains.tasks import Spec, Submit, Submitted
from raftos.state.domains.tasks.queries import submission_of
from raftos.state.domains.triggers import ChownTrigger, PutTrigger, TriggerSource
from tests.unit.api.credentials import user
from tests.unit.api.restricted import client_of, run
from tests.unit.api.test_belongings import ETCD_PUT


@pytest.fixture
def lab(tmp_path):
    """Runs a scenario with the team lab: the owner ann, member bob and reader rex, and the outsider eve."""

    def play(scenario):
        async def whole(api, admin):
            async with AsyncExitStack() as stack:
                people = {
                    name: await stack.enter_async_context(user(api, admin, name, policies=None))
                    for name in ("ann", "bob", "rex", "eve")
                }
                await admin.teams.create("lab", owners=["ann"])
                await people["ann"].teams.add("lab", "bob")
                await people["ann"].teams.add("lab", "rex", rank="reader")
                await scenario(SimpleNamespace(api=api, admin=admin, **people))

        run(tmp_path, whole)

    return play


async def submit(client, team="lab", **spec):
    return (await client._core.command(Submit(Spec(("true",), **spec), team=team), Submitted)).id


def stored(it, task):
    return it.api.member.read_now(lambda db: submission_of(db, task))


def test_new_users_are_private_and_have_rooms(lab):
    async def scenario(it):
        await it.ann.files.put("/home/ann/a", b"x")
        await it.ann.chat.create("ann--notes")
        await it.ann._core.command(ETCD_PUT, object)
        for attempt in (it.bob.files.cat("/home/ann/a"), it.bob.chat.page("ann--notes")):
            with pytest.raises(Denied):
                await attempt

    lab(scenario)


def test_rank_decides_access_to_each_name_of_the_team(lab):
    names = "files:/lab/a kv:lab/a kv:lock/lab/a etcd:/lab/a chat:lab chat:lab--a service:lab trigger:lab--a"
    beside = "files:/labx kv:labx/a etcd:/labx chat:labx service:labx service:lab-a trigger:labx secret:lab"

    async def scenario(it):
        async def modes(name, resource):
            check = it.admin.access.check
            return [mode for mode in ("read", "write") if await check(f"user:{name}", mode, resource)]

        for resource in names.split():
            assert await modes("bob", resource) == ["read", "write"]
            assert await modes("rex", resource) == ["read"]
            assert await modes("eve", resource) == []
        assert await modes("bob", "secret:lab/a") == ["read", "write"]
        assert await modes("rex", "secret:lab/a") == []
        assert await modes("bob", "kv:bob/a") == ["read", "write"]
        assert [each for each in beside.split() if await modes("ann", each)] == []

    lab(scenario)


def test_denial_names_the_alternatives_and_the_owners(lab):
    async def scenario(it):
        with pytest.raises(Denied, match=r"you may write eve/\.\.\.; ann or an admin .*team add lab eve"):
            await it.eve.kv.put("lab/a", "x")
        with pytest.raises(Denied, match="you may read /home/bob, /lab; ask an admin for a team"):
            await it.bob.files.cat("/docs/a")
        with pytest.raises(Denied, match="ask an admin for a team, or"):  # No team can have this name.
            await it.bob.files.cat("/home/ann/a")
        await it.admin.access.set_policy("archive", write=["kv:archive/"])
        await it.admin.access.attach_policy("archive", "team:lab")
        with pytest.raises(Denied, match="team add lab rex"):
            await it.rex.kv.put("archive/a", "x")

    lab(scenario)


def test_only_owners_manage_a_team_and_only_admins_create_one(lab):
    async def scenario(it):
        await it.bob.files.put("/lab/a", b"x")
        await it.bob.files.rm("/lab/a")
        for attempt in (
            it.ann.teams.create("payroll"),
            it.ann.teams.delete("lab"),
            it.bob.teams.add("lab", "eve"),
            it.bob.teams.remove("lab", "rex"),
            it.bob.access.create_token("user", team="lab"),
            it.bob.files.purge("/lab"),
        ):
            with pytest.raises(Denied):
                await attempt
        with pytest.raises(Conflict, match="only owner"):
            await it.ann.teams.remove("lab", "ann")
        await it.ann.files.purge("/lab")
        assert await it.eve.teams.list() == []
        assert [(each.team, each.rank) for each in (await it.rex.access.whoami()).teams] == [
            ("lab", "reader")
        ]

    lab(scenario)


def test_name_of_a_team_is_nobody_elses(lab):
    async def scenario(it):
        admin = it.admin
        await admin.kv.put("docs/a", "x")
        await admin.access.create_token("admin", name="deploy")
        for attempt in (
            *(admin.teams.create(name) for name in ("lab", "ann", "deploy", "docs")),
            admin.access.put_user("lab", "user"),
            admin.access.create_token("user", name="lab", policies=["personal"]),
        ):
            with pytest.raises(Conflict):
                await attempt
        for name in ("home", "lock", "a--b", "Lab", "ab", "lab-", "a.b"):
            with pytest.raises(InvalidInput):
                await admin.teams.create(name)
        await admin.teams.create("docs", owners=["eve"], adopt=True)
        assert await it.eve.kv.get("docs/a")

    lab(scenario)


def test_team_work_runs_as_the_team_and_outlives_its_author(lab):
    async def scenario(it):
        task = await submit(it.bob)
        await it.admin.access.remove_user("bob")
        kept = stored(it, task)
        assert (kept.owner, kept.origin.principal, kept.origin.role_limit) == ("lab", "team:lab", None)
        assert (await it.rex.tasks.show(task)).state == "pending"
        with pytest.raises(NotFound):
            await it.eve.tasks.show(task)
        with pytest.raises(Denied):
            await it.rex.tasks.cancel(task)
        await it.ann.tasks.cancel(task)
        await it.ann.tasks.retry(task)
        assert stored(it, await submit(it.admin)).spec.where == {"isolated": "yes"}
        for outsider in (it.rex, it.eve):
            with pytest.raises(Denied, match="ann or an admin"):
                await submit(outsider)

    lab(scenario)


def test_jwt_gets_the_delegated_uid_of_the_team(lab):
    async def scenario(it):
        own = await submit(it.bob)
        async with client_of(it.api, (await it.bob.access.jwt()).jwt) as jwt:
            assert stored(it, await submit(jwt)).origin.role_limit == "user"
            with pytest.raises(Denied):
                await jwt.tasks.cancel(own)

    lab(scenario)


def test_team_work_cannot_use_what_only_its_author_can(lab):
    async def scenario(it):
        await it.bob.secrets.set("bob/key", "x")
        with pytest.raises(Denied, match="runs as the team lab"):
            await submit(it.bob, secrets={"KEY": "bob/key"})
        with pytest.raises(Denied, match="runs as the team lab"):
            await it.bob.services.run("lab--web", ["true"], secrets=["bob/key=KEY"])

    lab(scenario)


def test_service_or_trigger_with_the_name_of_a_team_is_the_teams(lab):
    async def scenario(it):
        await it.bob.services.run("lab", ["true"], volumes=["data"])
        await it.admin.triggers.add("lab--nightly", ["true"], cron="@daily")
        assert (await it.ann.services.show("lab")).owner == "lab"
        await it.ann.services.scale("lab", 0)
        await it.bob.triggers.fire("lab--nightly")
        assert [each.owner for each in await it.rex.volumes.list()] == ["lab"]
        assert await it.eve.volumes.list() == []
        with pytest.raises(Denied):
            await it.rex.triggers.fire("lab--nightly")
        await it.ann.services.remove("lab")
        with pytest.raises(Denied):
            await it.rex.volumes.remove("data")

    lab(scenario)


def test_existing_work_keeps_its_owner_until_it_is_transferred(lab):
    async def scenario(it):
        await it.eve.secrets.set("eve/key", "x")
        await it.admin.services.run("ops--db", ["true"], volumes=["data"])
        await it.admin.triggers.add("ops--nightly", ["true"], cron="@daily", secrets=["eve/key=KEY"])
        await it.eve.triggers.add("eve--nightly", ["true"], cron="@daily")
        await it.admin.teams.create("ops", owners=["ann"], adopt=True)
        spec = Spec(("true",))
        for command in (
            PutService("ops--db", spec, volumes={"data": ""}, team="ops"),
            PutTrigger("ops--nightly", spec, TriggerSource(cron="@daily"), team="ops"),
        ):
            with pytest.raises(Conflict, match="chown"):
                await it.admin._core.command(command, object)
        for name, cause in (("ops--nightly", "secret:eve/key"), ("eve--nightly", "could not manage")):
            with pytest.raises(Conflict, match=cause):
                await it.admin._core.command(ChownTrigger(name, "ops"), object)
        await it.admin.services.chown("ops--db", "ops")
        assert [each.owner for each in await it.ann.volumes.list()] == ["ops"]

    lab(scenario)


def test_removed_user_can_be_transferred_to_a_team(lab):
    async def scenario(it):
        await it.eve.files.put("/home/eve/a", b"x")
        await it.eve.triggers.add("eve--nightly", ["true"], cron="@daily")
        await it.admin.access.remove_user("eve")
        await it.admin.access.transfer_removed("eve", "lab")
        await it.bob.triggers.fire("eve--nightly")
        assert await it.rex.files.cat("/home/eve/a") == b"x"
        with pytest.raises(Conflict, match="eve--nightly"):
            await it.admin.teams.delete("lab")

    lab(scenario)


def test_team_token_has_only_the_team_and_is_named_after_a_removal(lab):
    async def scenario(it):
        made = await it.ann.access.create_token("user", name="ci", team="lab")
        async with client_of(it.api, made.token) as ci:
            await ci.kv.put("lab/a", "x")
            assert stored(it, (await ci.tasks.submit(["true"])).id).owner == "lab"
            with pytest.raises(Denied):
                await ci.kv.put("lab--ci/a", "x")
            [token] = (await it.ann.teams.remove("lab", "bob")).tokens
            assert (token.name, token.exposed_to) == ("lab--ci", ["bob"])
            with pytest.raises(Denied):
                await it.bob.kv.get("lab/a")
            with pytest.raises(Denied):
                await it.rex.access.rotate_token(made.id, overlap_s=0)
            await it.ann.access.rotate_token(made.id, overlap_s=0)
            assert (await it.ann.teams.show("lab")).tokens[0].exposed_to == []
            with pytest.raises(Unauthorized):
                await ci.kv.get("lab/a")
        await it.ann.access.revoke_token(made.id)
        assert (await it.ann.teams.show("lab")).tokens == []

    lab(scenario)


def test_program_token_names_its_access_unless_the_default_is_unrestricted(lab):
    async def scenario(it):
        for role in ("viewer", "user"):
            with pytest.raises(Conflict, match="--policy"):
                await it.admin.access.create_token(role)
        await it.admin.access.set_default_policy("unrestricted")
        assert (await it.admin.access.create_token("viewer")).role == "viewer"

    lab(scenario)


def test_reused_names_inherit_nothing(lab):
    async def scenario(it):
        await it.admin.access.remove_user("bob")
        async with user(it.api, it.admin, "bob", policies=None) as second:
            assert (await second.access.whoami()).teams == []
        await it.ann.files.put("/lab/a", b"x")
        task = await submit(it.ann)
        with pytest.raises(Conflict, match="files:/lab, unfinished tasks"):
            await it.admin.teams.delete("lab")
        await it.ann.tasks.cancel(task)
        await it.ann.files.rm("/lab/a")
        await it.admin.teams.delete("lab")
        with pytest.raises(Conflict, match="--adopt"):
            await it.admin.teams.create("lab")
        await it.admin.teams.create("lab", owners=["eve"], adopt=True)
        assert (await it.ann.access.whoami()).teams == []
        with pytest.raises(NotFound):
            await it.eve.tasks.show(task)

    lab(scenario)


def test_team_has_its_own_limits_or_else_the_defaults(lab):
    async def scenario(it):
        def cpu_of(principal):
            return it.api.member.read_now(lambda db: limits.limits_of(db, principal, 14))["cpu"].amount

        await it.admin.access.set_limits("unrestricted", PolicyLimits(cpu=1_000))
        assert (cpu_of("user:bob"), cpu_of("team:lab")) == (1_000, 1_000)
        await it.admin.access.set_policy("large")
        await it.admin.access.set_limits("large", PolicyLimits(cpu=8_000))
        await it.admin.access.attach_policy("large", "team:lab")
        assert (cpu_of("user:bob"), cpu_of("team:lab")) == (1_000, 8_000)

    lab(scenario)


@pytest.mark.parametrize(("policy", "inherited"), [("personal", {"cpu": 1_000}), ("own", {})])
@pytest.mark.parametrize("is_default", [False, True])
def test_only_personal_keeps_the_limits_of_unrestricted(lab, policy, inherited, is_default):
    async def scenario(it):
        def amounts(level):
            found = it.api.member.read_now(lambda db: limits.limits_of(db, "user:bob", level))
            return {name: limit.amount for name, limit in found.items()}

        await it.admin.access.set_limits("unrestricted", PolicyLimits(cpu=1_000, queued=5))
        await it.admin.access.set_policy("own")
        await it.admin.access.set_limits(policy, PolicyLimits(queued=9))
        if is_default:
            await it.admin.access.set_default_policy(policy)
        else:
            await it.admin.access.attach_policy(policy, "user:bob")
        assert amounts(14) == {"queued": 9} | inherited
        assert amounts(13) == {"queued": 9}

    lab(scenario)


def test_team_token_does_not_escape_the_limits_of_its_owner(lab):
    async def scenario(it):
        def rate_of(principal):
            return it.api.member.read_now(lambda db: policies.grants_of(db, principal)).rate

        made = await it.ann.access.create_token("user", team="lab")
        of_team = (f"token:{made.id}", "team:lab")
        await it.admin.access.update_policy("personal", rate=500)
        assert [*map(rate_of, of_team)] == [500, 500]
        await it.admin.access.set_policy("busy", rate=900)
        await it.admin.access.attach_policy("busy", "team:lab")
        assert [*map(rate_of, of_team)] == [900, 900]
        assert rate_of("user:ann") == 500
        async with client_of(it.api, made.token) as ci:
            with pytest.raises(Denied, match="always personal"):
                await ci.sessions.open()

    lab(scenario)


def test_key_of_a_removed_team_returns_no_task_to_the_next(lab):
    async def scenario(it):
        await it.eve.tasks.submit(["true"], key="daily")
        earlier = await it.ann.tasks.submit(["true"], key="daily", team="lab")
        assert (await it.bob.tasks.submit(["true"], key="daily", team="lab")).id == earlier.id
        await it.ann.tasks.cancel(earlier.id)
        await it.admin.teams.delete("lab")
        await it.admin.teams.create("lab", owners=["bob"])
        with pytest.raises(Denied, match="choose another key"):
            await it.bob.tasks.submit(["true"], key="daily", team="lab")

    lab(scenario)


def test_trigger_on_events_that_its_owner_cannot_read_is_rejected(lab):
    async def scenario(it):
        def on(prefix):
            return {"event": "files.written", "prefix": prefix}

        await it.bob.triggers.add("lab--load", ["true"], **on("/lab/in/"))
        await it.bob.triggers.add("bob--load", ["true"], **on("/home/"))
        for attempt in (
            it.bob.triggers.add("lab--own", ["true"], **on("/home/bob/")),
            it.bob.triggers.add("bob--inbox", ["true"], **on("/inbox/")),
            it.admin.triggers.apply("lab--load", ["true"], dry_run=True, **on("/inbox/")),
            it.admin.triggers.apply("bob--load", ["true"], **on("/inbox/")),
        ):
            with pytest.raises(Denied, match="would never fire"):
                await attempt

    lab(scenario)


def test_every_kind_of_denial_says_who_can_add_the_caller(lab):
    async def first(items):
        return await anext(aiter(items))

    async def scenario(it):
        task = await submit(it.bob)
        await it.bob.services.run("lab", ["true"], volumes=["data"])
        await it.bob.triggers.add("lab", ["true"], cron="@daily")
        await it.admin.access.attach_policy("unrestricted", "user:rex")
        for attempt in (
            lambda: first(it.eve.files.ls("/lab")),
            lambda: first(it.eve.kv.list("lab/")),
            lambda: it.eve.kv.get("lab/a", stale=True),
            lambda: it.eve.files.purge("/lab"),
            lambda: it.rex.tasks.cancel(task),
            lambda: it.rex.services.stop("lab"),
            lambda: it.rex.triggers.fire("lab"),
            lambda: it.rex.volumes.remove("data"),
        ):
            with pytest.raises(Denied, match="ann or an admin can"):
                await attempt()

    lab(scenario)
