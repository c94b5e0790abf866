"""What happens to existing work and holds when their owner loses a grant or exhausts a budget."""

import time
from functools import partial

import pytest

from raftos.errors import Denied
from raftos.member.handlers.workload_signer import WorkloadSigner
from raftos.rpc.base import HOLDER
from raftos.scheduler.secrets import SecretGate
from raftos.scheduler.services.view import read_services
from raftos.state.domains.access import Origin
from raftos.state.domains.services.steps import Launch
from raftos.state.domains.tasks import NUMBER_BITS, Spec
from tests.unit.api.restricted import client_of, restricted_token, run

SERVICE_GRANTS = ["tasks", "service:web"]


async def exhaust_budget(admin, token):
    await admin.ledger.open("revenue")
    await admin.ledger.open("empty")
    await admin.usage.set_prices("revenue", cpu=1)
    await admin.usage.set_budget(f"token:{token.id}", "empty")


def test_service_is_suspended_while_its_owner_lacks_a_grant(tmp_path):
    async def scenario(api, admin):
        token = await restricted_token(admin, write=SERVICE_GRANTS)
        async with client_of(api, token.token) as bot:
            await bot.services.run("web", ["true"])
        for grants, is_suspended in ((["tasks"], True), (["service:web"], True), (SERVICE_GRANTS, False)):
            await admin.access.set_policy("team", write=grants)
            assert ((await admin.services.show("web")).state == "suspended") == is_suspended
            assert bool(api.member.read_now(read_services)[0].suspended) == is_suspended

    run(tmp_path, scenario)


def test_running_instance_gets_certificates_until_its_owner_is_revoked(tmp_path):
    async def scenario(api, admin):
        member, token = api.member, await restricted_token(admin, write=SERVICE_GRANTS)
        async with client_of(api, token.token) as bot:
            change = await bot.services.run("web", ["true"], tls=True)
        await member.submit_own(Launch("web", 1, change.revision, "n1", 0), time.monotonic() + 30)
        await exhaust_budget(admin, token)
        instance = member.read_now(read_services)[0].instances[0].task >> NUMBER_BITS
        certified_name = partial(WorkloadSigner(member)._service_of, instance=instance, who=HOLDER)
        assert member.read_now(certified_name) == "web"
        await admin.access.revoke_token(token.id)
        with pytest.raises(Denied):
            member.read_now(certified_name)

    run(tmp_path, scenario)


def test_task_keeps_waiting_for_its_secret_while_the_budget_is_exhausted(tmp_path):
    async def scenario(api, admin):
        token = await restricted_token(admin, write=["tasks"], read=["secret:"])
        await exhaust_budget(admin, token)
        spec = Spec(("true",), secrets={"A": "gone"})
        gate, origin = SecretGate(api.member), Origin(f"token:{token.id}")
        assert "no secret" in api.member.read_now(lambda db: gate._reason(db, spec, origin))

    run(tmp_path, scenario)


@pytest.mark.parametrize(("action", "granted"), [("settle", "shop"), ("release", "lab")])
def test_ending_a_hold_needs_a_write_grant_for_one_of_its_accounts(tmp_path, action, granted):
    async def scenario(api, admin):
        token = await restricted_token(admin, write=["ledger:"])
        for name in ("lab", "shop"):
            await admin.ledger.open(name, floor=-5, owner=f"token:{token.id}")
        async with client_of(api, token.token) as bot:
            await bot.ledger.hold("lab", "shop", 5, id="h")
            await admin.access.set_policy("team", read=["ledger:"])
            with pytest.raises(Denied):
                await getattr(bot.ledger, action)("lab", "h")
            await admin.access.set_policy("team", read=["ledger:"], write=[f"ledger:{granted}"])
            await getattr(bot.ledger, action)("lab", "h")
        assert (await admin.ledger.balance("lab")).held == 0

    run(tmp_path, scenario)
