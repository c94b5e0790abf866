"""What the tasks of an expired token may still do, and who gets the data under a former token's name."""

import pytest
from msgspec.structs import replace

from raftos.errors import Denied
from raftos.member.policy.roles import LAUNCHER
from raftos.state.domains import agents, tasks
from raftos.state.domains.access import Origin
from raftos.state.domains.tasks import owners
from tests.unit.api.credentials import agreed, expire, user, works
from tests.unit.api.harness import advancing
from tests.unit.api.restricted import client_of, run

JOB = tasks.Spec(("launch", f"/.jobs/ci/staged/{'a' * 64}"), access="user")


@pytest.mark.parametrize("options", [{"role": "admin"}, {"role": "user", "policies": ["personal"]}])
@pytest.mark.parametrize("has_own_token", [True, False])
def test_launcher_outlasts_an_expiry_but_not_a_revocation(tmp_path, monkeypatch, options, has_own_token):
    advance = advancing(monkeypatch)

    async def scenario(api, admin):
        made = await admin.access.create_token(name="ci", ttl_s="1h", **options)
        principal = f"token:{made.id}"
        await agreed(api, agents.Register(1, "a", "a", labels={agents.ISOLATED: "yes"}))
        await agreed(
            api,
            tasks.Submit(replace(JOB, launcher_token=has_own_token), owner="ci", origin=Origin(principal)),
        )
        [name] = (await admin.access.dependents(token=made.id)).tasks
        task = tasks.task_of(name)
        await agreed(api, tasks.Assign(1, (tasks.Assignment("a", (task,), start=True),)))
        credentials = api.member.credentials
        attempt = (task, credentials.find_task(task, False).fencing_token, principal)
        launcher = credentials.task_token(*attempt, launcher=has_own_token)
        assert await works(api, credentials.task_token(*attempt))

        advance(days=1)
        await expire(api)
        assert not await works(api, credentials.task_token(*attempt))
        after = credentials.identify(launcher)
        assert after.grants.write == (f"files:/.jobs/ci/runs/{name}/{name}/",)
        assert after.role == "user"
        assert after.grants.read == (*after.grants.write, "files:/.jobs/ci/staged/")
        assert after.launcher_permissions == LAUNCHER

        await admin.access.revoke_token(made.id)
        assert credentials.identify(launcher) is None
        await agreed(api, *api.member.read_now(owners.due))
        assert (await admin.tasks.cancel(name)).stopping == 0

    run(tmp_path, scenario)


@pytest.mark.parametrize("expires", [False, True])
def test_only_a_token_inherits_a_former_tokens_secrets(tmp_path, monkeypatch, expires):
    advance = advancing(monkeypatch)

    async def scenario(api, admin):
        await admin.secrets.set("deploy/key", "value")
        for _ in range(2):
            made = await admin.access.create_token("user", name="deploy", ttl_s="1h", policies=["personal"])
            async with client_of(api, made.token) as program:
                await program.secrets.get("deploy/key")
            advance(days=expires)
            await (expire(api) if expires else admin.access.revoke_token(made.id))
        async with user(api, admin, "deploy") as person:
            with pytest.raises(Denied):
                await person.secrets.get("deploy/key")
            with pytest.raises(Denied):
                await person.access.dependents(token=made.id)
            await admin.access.transfer_removed("deploy", "deploy")
            await person.secrets.get("deploy/key")

    run(tmp_path, scenario)
