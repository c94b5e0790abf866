"""Each form of a credential follows its token's changes, and delegated credentials have fewer rights."""

import time

import pytest
from msgspec.structs import replace

from raftos.errors import Denied, Unauthorized
from raftos.launcher.layout import AFTER_VARIABLE
from raftos.member.auth.access import AccessService
from raftos.member.auth.authorizer import Authorizer
from raftos.member.auth.credentials import Credentials
from raftos.member.auth.ownership import refusals
from raftos.member.policy import roles
from raftos.rpc.access import GetCode, GetJwt, GetS3Keys, LogOut
from raftos.rpc.base import Identity
from raftos.security import keys
from raftos.state.domains import etcd
from raftos.state.domains.access import (
    AttachPolicy,
    CreateToken,
    Credential,
    DetachPolicy,
    Origin,
    PutUser,
    RemoveUser,
    RevokeToken,
    SetPolicy,
)
from raftos.state.domains.access.grants import Grants
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.tasks import Cancel, Extend, Retry, Spec, Submit, task_of
from raftos.state.domains.tasks.owners import TaskCredential
from tests.unit.api.harness import SECRET, Api

ANN = Identity("ann", "user", principal="user:ann")
JWT, TASK = replace(ANN, by_jwt=True), replace(ANN, attempt=(task_of("9"), 1))


def deadline():
    return time.monotonic() + 30


async def test_every_form_of_a_token_follows_demotion_and_revocation(tmp_path):
    async with Api(tmp_path) as api:
        token, credentials = keys.mint(keys.PLAIN), api.member.credentials
        for command in (
            PutUser("ann", "admin"),
            CreateToken(token.id, keys.hashed(token), "ann", user="ann"),
        ):
            await api.member.submit_own(command, deadline())
        stream = credentials.identify(str(token))
        jwt = await AccessService(api.member, keys.PLAIN).jwt(GetJwt(), stream, deadline())

        def rights():
            signer = credentials.signing(keys.access_key(token.id))
            found = [credentials.identify(str(token)), credentials.identify(jwt.jwt), signer and signer[0]]
            found += [credentials.of_token(token.id), credentials.refresh(stream)]
            return {who and (who.role, who.grants.allows("read", "secret", "a")) for who in found}

        assert rights() == {("admin", True)}
        for command, expected in ((PutUser("ann", "user"), ("user", False)), (RevokeToken(token.id), None)):
            await api.member.submit_own(command, deadline())
            assert rights() == {expected}


async def test_credential_limits_apply_even_to_an_admin(tmp_path, monkeypatch):
    async with Api(tmp_path) as api:
        monkeypatch.setattr(api.consensus, "cluster_time_ms", lambda: 1000)
        authorizer = Authorizer(api.member.credentials, api.consensus, api.member.read_now, "n1")
        admin = replace(ANN, role="admin", expires_ms=1001)
        for limit, name, error in (
            ({"expires_ms": 1000}, "kv.get", Unauthorized),
            ({"attempt": TASK.attempt}, "kv.get", Unauthorized),
            ({"launcher_permissions": roles.LAUNCHER}, "kv.put", Denied),
            ({"by_jwt": True}, "services.put", Denied),
            ({"by_jwt": True}, "triggers.put", Denied),
            ({"is_personal": True}, "access.create_personal_token", Denied),
        ):
            for check in (authorizer.allow, authorizer.still_allow):
                check(admin, name)
                with pytest.raises(error):
                    check(replace(admin, **limit), name)
        access = AccessService(api.member, keys.PLAIN)
        for handler, request in (
            (access.code, GetCode()),
            (access.jwt, GetJwt()),
            (access.s3_keys, GetS3Keys()),
            (access.log_out, LogOut()),
        ):
            await handler(request, ANN, deadline())
            for delegated in (JWT, TASK):
                with pytest.raises(Denied):
                    await handler(request, delegated, deadline())


async def test_delegated_credential_owns_only_the_tasks_that_it_created(tmp_path):
    scoped = replace(JWT, grants=Grants(named_secrets=frozenset()))
    plain = Spec(("true",), where={ISOLATED: "yes"})
    newer = replace(plain, secrets={"A": "a"})
    submissions = {"2": (plain, ""), "3": (newer, ""), "4": (newer, "jwt"), "5": (plain, "task:9")}
    async with Api(tmp_path) as api:
        await api.member.submit_own(PutUser("ann", "user"), deadline())
        for spec, delegate in submissions.values():
            await api.member.submit_own(Submit(spec, origin=Origin("user:ann", "user", delegate)), deadline())
        for who, owned in (
            (ANN, "2345"),
            (JWT, "4"),
            (scoped, "4"),
            (replace(JWT, is_limited=True), "4"),
            (TASK, "5"),
            (replace(TASK, attempt=(task_of("8"), 1)), ""),
            (replace(JWT, principal="user:bob"), ""),
            (replace(ANN, principal="user:bob", role="operator"), ""),
            (replace(JWT, principal="user:bob", role="admin"), ""),
            (replace(scoped, principal="user:bob", role="admin"), ""),
        ):
            for command in (Retry, Extend, Cancel):
                writes = {int(task): (None, command(task)) for task in submissions}
                denied = await refusals(who, writes, api.consensus, api.member.read_now, deadline())
                allowed = "".join(task for task in submissions if int(task) not in denied)
                assert allowed == ("2345" if command is Cancel and who.role != "user" else owned), who


def credentials_of_task(env, fencing_token=1):
    spec = Spec(("launch", "/jobs/staged/manifest"), env)
    credentials, rights = Credentials([SECRET]), Credential(b"", "ann", "user", None, "user:ann")
    credentials.find_task = lambda _task, _launcher: TaskCredential(fencing_token, rights, spec)
    return credentials


def test_task_token_is_bound_to_its_attempt_and_principal():
    first, second = (credentials_of_task({}, fencing_token) for fencing_token in (1, 2))
    token = first.task_token(*TASK.attempt, "user:ann")
    who = first.identify(token)
    assert first.refresh(who).attempt == TASK.attempt
    assert first.identify(first.task_token(*TASK.attempt, "user:bob")) is None
    assert second.identify(token) is None
    assert second.refresh(who) is None


@pytest.mark.parametrize(
    ("env", "owner", "readable", "writable"),
    [
        ({}, Grants(), ["staged", "runs/9/9"], ["runs/9/9"]),
        ({AFTER_VARIABLE: "8"}, Grants(), ["staged", "runs/9/9", "runs/9/90", "runs/8/8"], ["runs/9/9"]),
        ({}, Grants(restricted=True, read=("files:/jobs/runs/",)), ["runs/9/9"], []),
    ],
)
def test_launcher_reaches_only_its_jobs_files_within_the_owners_grants(env, owner, readable, writable):
    credentials = credentials_of_task(env)
    credentials.grants_of = lambda _principal: owner
    launcher = credentials.identify(credentials.task_token(*TASK.attempt, "user:ann", launcher=True))
    folders = ["staged", "staged2", "runs/9/9", "runs/9/90", "runs/8/8"]
    for who in (launcher, credentials.refresh(launcher)):
        for mode, expected in (("read", readable), ("write", writable)):
            assert [each for each in folders if who.grants.allows(mode, "files", f"/jobs/{each}")] == expected


@pytest.mark.parametrize(
    ("name", "request_", "change"),
    [
        ("etcd.range", etcd.Range(b"own/a"), SetPolicy("team", write=("etcd:other/",))),
        ("etcd.renew", etcd.Renew(1), SetPolicy("team", read=("etcd:own/",))),
        ("etcd.range", etcd.Range(b"own/a"), DetachPolicy("team", "user:ann")),
        ("etcd.txn", None, PutUser("ann", "viewer")),
        ("events", None, RemoveUser("ann")),
    ],
    ids=["grant removed", "grant weakened", "policy detached", "role lowered", "user removed"],
)
async def test_next_request_of_a_stream_needs_the_current_rights(tmp_path, name, request_, change):
    async with Api(tmp_path) as api:
        token, member = keys.mint(keys.PLAIN), api.member
        for command in (
            PutUser("ann", "user"),
            SetPolicy("team", write=("etcd:own/",)),
            AttachPolicy("team", "user:ann"),
            CreateToken(token.id, keys.hashed(token), "ann", user="ann"),
        ):
            await member.submit_own(command, deadline())
        stream = member.still_allow(member.credentials.identify(str(token)), name, request_)
        await member.submit_own(change, deadline())
        with pytest.raises((Denied, Unauthorized)):
            member.still_allow(stream, name, request_)
