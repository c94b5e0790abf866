"""What follows a rotation of the cluster secret, what the status names, and what ends with the old secret."""

import asyncio
import time
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftos.common import background
from raftos.errors import Conflict, Denied, NodeDown, Unauthorized
from raftos.levels import AUTHORITY_LINKS_SINCE, LEVEL
from raftos.member.handlers.secrets import SecretService
from raftos.member.rotation import dependents, progress
from raftos.member.rotation.output_keys import output_key, readable_output_keys
from raftos.member.rotation.task_tokens import TaskTokenService
from raftos.node.retirement import MARKER, follow_record
from raftos.rpc.agents import Attempt, HeldTokens, RenewTokens
from raftos.rpc.base import HOLDER, Identity
from raftos.rpc.machines import Logs, Piece, ReadLogs, StoreOutput
from raftos.security import keys
from raftos.state.command import new_request_id
from raftos.state.domains import access, agents, members, tasks
from raftos.state.domains.authority import ReportSecrets
from raftos.state.domains.tasks.owners import attempts_with_credentials
from tests.unit.api.harness import SECRET as NEW
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of, s3_request
from tests.waiting import until

OLD = b"o" * 32
OLDER = b"p" * 32


def deadline():
    return time.monotonic() + 60


@pytest.fixture(autouse=True)
def _short_observation(monkeypatch):
    monkeypatch.setattr(progress, "QUIET_MS", 0)
    monkeypatch.setattr(dependents, "QUIET_MS", 0)


@asynccontextmanager
async def after_round_2(folder):
    async with Api(folder, keeps_files=True, secrets=[NEW, OLD]) as api, client_of(api) as admin:
        await api.hold_files()
        assert "still moving keys" in await named(admin)
        await SecretService(api.member).wrap_for_both_secrets(deadline())
        assert not await named(admin)
        yield api, admin


async def named(client, warning="OLD_SECRET"):
    return " ".join(each.message for each in (await client.status()).warnings if each.alarm == warning)


async def running_task(api, admin, level=LEVEL):
    task = (await admin.tasks.submit(["true"], access="user")).id
    await api.member.submit_own(agents.Register(1, "w", "worker", level=level), deadline())
    assignment = tasks.Assignment("worker", (tasks.task_of(task),), start=True)
    await api.member.submit_own(tasks.Assign(1, (assignment,)), deadline())
    return task


async def renew(api, task, digest, who=HOLDER):
    request = RenewTokens("w", (HeldTokens(Attempt(task, 1), digest),), api.member.credentials.secret_ids)
    return (await TaskTokenService(api.member).renew(request, who, deadline())).attempts


async def test_task_is_named_until_it_uses_its_renewed_token(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        task = await running_task(api, admin)
        assert "not renewed" in await named(admin)
        with pytest.raises(Denied):
            await renew(api, task, "old", Identity("another", "agent"))
        [renewed] = await renew(api, task, "old", Identity("w", "agent"))
        assert f"the task {task} has not used" in await named(admin)
        assert api.member.credentials.identify(renewed.tokens["RAFTOS_TOKEN"])
        assert not await named(admin)


async def test_task_from_before_its_nodes_upgrade_is_named(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        task = await running_task(api, admin)
        assert not await renew(api, task, "")
        assert f"the task {task} started before" in await named(admin)
        async with client_of(
            api, (await admin.access.create_token("user", policies=["unrestricted"])).token
        ) as user:
            assert "more warnings" in await named(user)


@pytest.mark.parametrize("remedy", ["replace", "revoke"])
async def test_old_s3_keys_are_named_until_their_remedy(tmp_path, monkeypatch, remedy):
    async with after_round_2(tmp_path) as (api, admin):
        bot = await admin.access.create_token("user", policies=["unrestricted"])
        old_keys = keys.access_key(bot.id), keys.s3_secret(OLD, bot.id)
        with monkeypatch.context() as patch:
            patch.setattr(api.member.credentials, "s3_keys", lambda _: old_keys)
            assert (await s3_request(api, bot.token, "GET", "/")).status == 200
        assert f"S3 keys of the token {bot.id}" in await named(admin)
        if remedy == "replace":
            await s3_request(api, bot.token, "GET", "/")
        else:
            await admin.access.revoke_token(bot.id)
        assert not await named(admin)


async def test_logins_that_an_older_version_derived_are_revoked(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        etcd = keys.shared_login(OLD, keys.PLAIN, "aaaaaaaa")
        browser = keys.mint(keys.PLAIN)
        ordinary = keys.mint(keys.PLAIN)
        for command in (
            access.PutUser("ann", "user"),
            access.CreateToken(etcd.id, keys.hashed(etcd), "ann", user="ann"),
            access.CreateToken(ordinary.id, keys.hashed(ordinary), "ann", user="ann"),
            access.DeriveToken(browser.id, keys.hashed(browser), keys.ADMINISTRATOR, 60_000),
        ):
            await api.member.submit_own(command, deadline())
        assert await named(admin)
        await progress.RotationProgress(api.member).end_old_logins(deadline())
        identify = api.member.credentials.identify
        assert [each for each in (etcd, browser, ordinary) if identify(str(each))] == [ordinary]
        assert not await named(admin)


async def test_dashboard_login_ends_with_its_secret_without_a_revocation(tmp_path):
    async with Api(tmp_path) as api, client_of(api) as admin:
        token = (await api.post("/v1/login/enter", {"code": await admin.access.code()})).json["token"]
        assert api.member._credentials([OLD, NEW]).identify(token)
        assert not api.member._credentials([OLD]).identify(token)


async def test_newest_secret_opens_all_output_and_a_former_one_no_later_output(tmp_path):
    async with Api(tmp_path) as api, client_of(api) as admin:
        for old, new in ((OLDER, OLD), (OLD, NEW)):
            for secrets in ((old, new), (new, old), (new,)):
                api.member.credentials.secrets = secrets
                await SecretService(api.member).wrap_for_both_secrets(deadline())
            await admin.secrets.rotate()

        def opened_by(secret):
            return api.member.read_now(lambda db: readable_output_keys(db, [secret]))

        assert opened_by(NEW) == [output_key(each) for each in (NEW, OLD, OLDER)]
        assert opened_by(OLD) == [output_key(each) for each in (OLD, OLDER)]


async def test_restored_output_is_locked_until_its_secret_is_given(tmp_path):
    async with Api(tmp_path, keeps_files=True) as api, client_of(api) as admin:
        await api.hold_files()
        task = await running_task(api, admin)
        output = api.files.task_output
        written = Piece(1, "stdout", b"hello")
        api.member.credentials.secrets = (OLD,)
        await output.store(StoreOutput(task, 1, 0, [written], is_last=True), HOLDER, deadline())
        api.member.credentials.secrets = (NEW,)

        async def from_node():
            raise NodeDown("it is gone")

        request = ReadLogs(id=task, attempt=1)
        locked = Piece(0, "gap", missing_bytes=5, is_locked=True)
        assert (await output.read(request, from_node)).pieces == [locked]

        async def from_new_disk():
            return Logs(id=task, attempt=1, node="worker", pieces=[Piece(0, "gap")], next=5, ended=False)

        assert (await output.read(request, from_new_disk)).pieces == [locked]
        await admin.secrets.unlock(OLD.hex())
        assert (await output.read(request, from_node)).pieces == [written]


async def report(api, *secrets, member="id-n1"):
    await api.member.submit_own(ReportSecrets(member, tuple(map(keys.secret_id, secrets))), deadline())


async def test_member_refuses_a_retired_secret_of_its_file(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        credentials = api.member.credentials
        token = str(keys.administrator(OLD))
        watcher = credentials.identify(token)
        await report(api, OLD)
        await report(api, NEW, OLD)
        assert credentials.refresh(watcher)
        await report(api, NEW, member="id-n2")
        assert not credentials.identify(token)
        assert not credentials.refresh(watcher)
        with pytest.raises(Unauthorized, match="retired secret"):
            await api.member.identify(token, deadline())
        assert len(api.member.secret_cipher.wrap(b"key")) == 1
        assert "retired secret" in await named(admin, "SECRET_ROTATION")


async def test_store_key_is_not_rotated_while_another_member_has_two_secrets(tmp_path):
    async with Api(tmp_path, names=["n1", "n2"]) as api, client_of(api) as admin:
        await api.members["n2"].register()
        await report(api, NEW)
        await report(api, NEW, OLD, member="id-n2")
        assert await named(admin)
        with pytest.raises(Conflict, match="n2"):
            await admin.secrets.rotate()


async def test_rotating_the_token_is_a_remedy_for_its_s3_keys(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        bot = await admin.access.create_token("user", policies=["unrestricted"])
        api.member.credentials.note_use("s3", bot.id, is_old=True)
        assert f"raftos token rotate {bot.id} --overlap 1d --s3" in await named(admin)
        rotated = await admin.access.rotate_token(bot.id, overlap_s=86_400)
        await s3_request(api, rotated.token, "GET", "/")
        assert not await named(admin)


@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("login/jwt", {}),
        ("login/s3", {}),
        ("login/code", {}),
        ("login/enter", None),
        ("secrets/export_keys", {}),
        ("access/put_user", {"name": "eve", "role": "admin"}),
    ],
)
async def test_member_that_is_behind_gives_a_retired_secret_nothing(tmp_path, monkeypatch, route, body):
    async with Api(tmp_path, secrets=[NEW, OLD]) as api:
        await report(api, OLD)
        await report(api, NEW, OLD)

        def send():
            code = keys.code(OLD, keys.ADMINISTRATOR, new_request_id(api.consensus.cluster_time_ms()))
            value = {"code": code} if body is None else body
            return api.post(f"/v1/{route}", value, authorization=f"Bearer {keys.administrator(OLD)}")

        async def catch_up(_deadline):
            await report(api, NEW, member="id-n2")

        assert (await send()).status == 200
        monkeypatch.setattr(api.consensus, "read_barrier", catch_up)
        assert (await send()).status == 401


async def test_watch_with_a_task_credential_ends_with_its_secret(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        await running_task(api, admin)
        [running] = api.member.read_now(attempts_with_credentials)
        former = api.member._credentials([OLD])
        token = former.task_token(running.task, running.fencing_token, running.kept.origin.principal)
        credentials = api.member.credentials
        watcher = credentials.refresh(credentials.identify(token))
        assert watcher
        credentials.replace_secrets([NEW])
        assert not credentials.refresh(watcher)


async def test_member_that_missed_every_round_is_the_one_named(tmp_path):
    async with Api(tmp_path, names=["n1", "n2"]) as api, client_of(api) as admin:
        for member in api.members.values():
            await member.register()
        await report(api, OLD)
        await report(api, NEW, OLD)
        with pytest.raises(Conflict, match=r"on n2$"):
            await admin.secrets.rotate()


@pytest.mark.parametrize("silent", ["n2", "n3"])
async def test_missing_report_fails_the_rotation_check(tmp_path, silent):
    async with Api(tmp_path, names=["n1", "n2", "n3"], secrets=[NEW, OLD]) as api, client_of(api) as admin:
        for member in api.members.values():
            progress.RotationProgress(member).serve_peers()
        await SecretService(api.member).wrap_for_both_secrets(deadline())
        assert not await named(admin)
        del api.members[silent].peer_handlers[progress.ASK]
        assert "does not respond" in await named(admin)


@pytest.mark.parametrize(("level", "is_unrecorded"), [(AUTHORITY_LINKS_SINCE - 1, True), (LEVEL, False)])
async def test_new_member_learns_whether_a_rotation_has_a_record(tmp_path, level, is_unrecorded):
    """Only without one does it send a link from its second CA, which older clients need."""
    async with Api(tmp_path, secrets=[OLD, NEW], young=True) as api:
        tracker = api.member.rotation
        await progress.RotationProgress(api.member).report_secrets(deadline())
        assert not tracker.is_unrecorded()
        await api.member.submit_own(members.Register("id-n1", "n1", "", "", "", level), deadline())
        seen = set()
        tracker.on_change(lambda: seen.add(tracker.is_unrecorded()))
        await progress.RotationProgress(api.member).report_secrets(deadline())
        assert seen == {is_unrecorded}


@pytest.mark.parametrize("earlier_level", [LEVEL, 0], ids=["rebuild", "interrupted catch-up"])
async def test_member_whose_state_predates_the_record_sends_no_backward_link(tmp_path, earlier_level):
    async def starts_as_unrecorded(name, level):
        async with Api(tmp_path / name, secrets=[OLD, NEW], young=True) as api:
            member = api.member
            if level:
                await member.submit_own(members.Register("id-n1", "n1", "", "", "", level), deadline())
                member.rotation.mark_caught_up()
            member.config = replace(member.config, data_dir=str(tmp_path))
            jobs = background.Jobs()
            follow_record(member, driver=Mock(), member_tls=Mock(), jobs=jobs)
            await asyncio.sleep(0)  # The marker must precede any entry from the network.
            await jobs.stop()
            return member.rotation.is_unrecorded()

    assert await starts_as_unrecorded("before", AUTHORITY_LINKS_SINCE - 1)
    assert not await starts_as_unrecorded("earlier", earlier_level)
    assert not await starts_as_unrecorded("behind", AUTHORITY_LINKS_SINCE - 1)


async def test_failed_write_of_the_marker_is_reported_and_retried(tmp_path):
    data_dir = tmp_path / "missing"
    jobs = background.Jobs()
    async with Api(tmp_path / "member", secrets=[OLD, NEW]) as api:
        await report(api, OLD)
        api.member.config = replace(api.member.config, data_dir=str(data_dir))
        follow_record(api.member, driver=Mock(), member_tls=Mock(), jobs=jobs)
        await until(lambda: "rotation marker" in background.failing())

        data_dir.mkdir()
        await until((data_dir / MARKER).exists)
        assert not background.failing()
        await jobs.stop()


async def test_check_fails_while_the_record_has_an_earlier_rotation(tmp_path):
    async with after_round_2(tmp_path) as (api, admin):
        for secrets in ([OLDER], [OLD, OLDER]):
            report = ReportSecrets("another", tuple(map(keys.secret_id, secrets)))
            await api.member.submit_own(report, deadline())
        assert "an earlier rotation is unfinished" in await named(admin)
