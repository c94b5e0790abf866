"""The chart's token Job and its test, with the real CLI and a real member. Dicts stand in for Kubernetes."""

import base64
import json
import os
import runpy
import sys
import time
import uuid
from collections import defaultdict

import pytest

from raftos.client import Client
from raftos.errors import Denied
from raftos.state.domains.access import MAX_REPLACED
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.growing import Growing
from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import HERE
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
OWN_JOB = "raftos-setup-tokens-aaaaaa"
OTHER_JOB = "raftos-setup-tokens-bbbbbb"


@pytest.fixture
def shell(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        shell = Growing(cluster)
        monkeypatch.setenv("RAFTOS_HOME", str(shell.home))
        monkeypatch.setenv("PATH", str(HERE), prepend=os.pathsep)
        yield shell


@pytest.fixture
def admin(shell):
    with shell.cluster.client() as client:
        yield client


class Job:
    def __init__(self, endpoint):
        self._endpoint = endpoint
        self.secrets = defaultdict(dict)
        self.metadata = defaultdict(dict)
        self.jobs = {OWN_JOB}
        self.config = {}
        self.after = {}
        """What happens once after a request, by its method and the kind of its object."""
        self.program = runpy.run_path(DEPLOY / "helm/raftos/files/prepare.py")
        self.program["call"].__globals__["call"] = self._call

    def _call(self, method, path, body=None, **_options):
        kind, _, name = path.partition("?")[0].partition("/")
        response = self._respond(method, kind, name, body)
        if happen := self.after.pop((method, kind), None):
            happen()
        return response

    def _respond(self, method, kind, name, body):
        if kind == "configmaps":
            return {"data": self.config}
        if kind == "jobs":
            self.jobs.discard(name)
            spec = {"template": {"metadata": {"labels": {"app.kubernetes.io/instance": "raftos"}}}}
            return {"items": [{"metadata": {"name": each}, "spec": spec} for each in self.jobs]}
        secret = self.secrets[name]
        metadata = self.metadata[name] if secret else {}
        if method == "PATCH":
            secret |= body["stringData"]
            self.metadata[name] = body.get("metadata", metadata)
        data = {key: base64.b64encode(value.encode()) for key, value in secret.items()}
        return {"metadata": metadata, "data": data}

    def apply(self, job, **grants):
        """Apply a ConfigMap and its Job, as Helm does."""
        applications = [
            {"name": name, "secret": name, "endpoints": self._endpoint, "read": [], "write": grant.split()}
            for name, grant in grants.items()
        ]
        self.config = {"job": job, "applications": json.dumps(applications)}
        self.jobs.add(job)

    def run(self):
        self.program["set_up_tokens"]()

    def declare(self, **values):
        self.apply(OWN_JOB, **values)
        self.run()

    def owner(self, application):
        """Return the id of the token that owns what the application creates. It needs the grant `ledger:`."""
        with self._client(application) as client:
            return client.ledger.open(uuid.uuid4().hex).principal.removeprefix("token:")

    def _client(self, application):
        secret = self.secrets[application]
        return Client([secret["endpoints"]], token=secret["token"])

    def put(self, application, key):
        with self._client(application) as client:
            client.kv.put(key, b"1")


@pytest.fixture
def job(shell, monkeypatch):
    monkeypatch.setenv("JOB", OWN_JOB)
    monkeypatch.setenv("INSTANCE", "raftos")
    return Job(shell.cluster.members[0].endpoint)


def policy(admin, name):
    return next(each for each in admin.access.policies().items if each.name == name)


def test_next_run_keeps_the_token_and_refreshes_the_rest(job, admin):
    job.declare(shop="kv:old/")
    first = dict(job.secrets["shop"])
    assert first["ca.pem"] == admin.access.authority()
    job.secrets["shop"] |= {"ca.pem": "outdated", "endpoints": "outdated"}
    pin = first["token"].split("_")[1]
    job.secrets["shop"]["token"] = first["token"].replace(pin, "a" * len(pin))  # As after a rotation.
    admin.access.update_policy("shop", rate=50)
    job.declare(shop="kv:new/")
    assert job.secrets["shop"] == first
    assert policy(admin, "shop").rate == 50
    job.put("shop", "new/a")
    with pytest.raises(Denied):
        job.put("shop", "old/a")


def test_revoked_token_is_replaced_by_another_owner(job, admin, capsys):
    job.declare(shop="kv: ledger:")
    admin.access.revoke_token(job.owner("shop"))
    capsys.readouterr()
    job.declare(shop="kv: ledger:")
    job.put("shop", "a")
    assert "another owner" in capsys.readouterr().err


def test_deleted_secret_gets_the_newest_token_of_the_application(job, admin, capfd):
    job.declare(shop="kv: ledger:")
    newest = admin.access.create_token("user", name="shop", policies=["shop"])
    admin.access.create_token("user", name="shop", policies=["shop"], ttl_s=3600)
    admin.access.create_token("operator", name="shop", policies=["shop"])
    admin.access.create_token("user", name="other", policies=["shop"])
    admin.access.create_token("user", policies=["unrestricted"], name="shop")
    job.secrets.clear()
    job.declare(shop="kv: ledger:")
    assert job.owner("shop") == newest.id
    assert job.secrets["shop"]["token"].split("_")[-1] not in "".join(capfd.readouterr())
    job.secrets["shop"]["token"] = newest.token
    job.put("shop", "a")


def test_eleventh_rotation_ends_only_the_oldest_secret(job, admin):
    job.declare(shop="kv: ledger:")
    owner = job.owner("shop")
    tokens = [job.secrets["shop"]["token"]]
    tokens += [admin.access.rotate_token(owner, overlap_s=3600).token for _ in range(MAX_REPLACED)]
    for ended in (1, 2):
        job.secrets.clear()
        job.declare(shop="kv: ledger:")
        assert job.owner("shop") == owner
        assert not job.program["is_accepted"](tokens[ended - 1])
        assert job.program["is_accepted"](tokens[ended])
    assert job.program["is_accepted"](tokens[-1])


def test_rejected_rotation_fails_and_creates_no_token(job, admin, capsys):
    """A member of 0.11.0 lists no old secrets, so none is ended."""
    job.declare(shop="kv: ledger:")
    owner = job.owner("shop")
    for _ in range(MAX_REPLACED):
        admin.access.rotate_token(owner, overlap_s=3600)
    job.secrets.clear()
    job.program["rotate"].__globals__["MAX_OLD_SECRETS"] = MAX_REPLACED + 1
    with pytest.raises(SystemExit, match="2"):
        job.declare(shop="kv: ledger:")
    assert f"token rotate {owner} --overlap 0" in capsys.readouterr().err
    assert [each.id for each in admin.access.tokens() if each.name == "shop"] == [owner]


def test_token_that_got_an_expiry_is_not_replaced_by_another_owner(job, admin, capsys):
    job.declare(shop="kv: ledger:")
    owner = job.owner("shop")
    admin.access.rotate_token(owner, overlap_s=0, ttl_s=3600)
    job.declare(shop="kv: ledger:")
    assert job.owner("shop") == owner
    job.secrets.clear()
    with pytest.raises(SystemExit, match="2"):
        job.declare(shop="kv: ledger:")
    assert f"token revoke {owner}" in capsys.readouterr().err


def test_leaked_token_is_replaced_for_the_same_owner(job, admin):
    job.declare(shop="kv: ledger:")
    owner = job.owner("shop")
    leaked = job.secrets["shop"]["token"]
    admin.access.rotate_token(owner, overlap_s=0)
    job.declare(shop="kv: ledger:")
    assert job.owner("shop") == owner
    assert not job.program["is_accepted"](leaked)


@pytest.mark.parametrize("is_from_released_chart", [False, True])
def test_leaked_token_is_not_replaced_by_a_newer_namesake(job, admin, is_from_released_chart):
    job.declare(shop="kv: ledger:")
    owner = job.owner("shop")
    if is_from_released_chart:
        job.metadata.clear()
    job.program["request"]("token", "create", "--role=user", "--name=shop", "--policy=shop")
    for _ in range(2):
        admin.access.rotate_token(owner, overlap_s=0)
        job.declare(shop="kv: ledger:")
        assert job.owner("shop") == owner


def test_deleted_secret_does_not_get_a_namesake_with_more_policies(job, admin):
    job.declare(shop="kv:shop/ ledger:")
    owner = job.owner("shop")
    admin.access.set_policy("ops", write=["kv:ops/"])
    job.program["request"]("token", "create", "--role=user", "--name=shop", "--policy=shop", "--policy=ops")
    job.secrets.clear()
    job.declare(shop="kv:shop/ ledger:")
    assert job.owner("shop") == owner
    with pytest.raises(Denied):
        job.put("shop", "ops/a")


def test_undeclared_applications_lose_their_access(job, admin, monkeypatch):
    admin.access.set_policy("team", write=["kv:team/"])
    job.declare(shop="kv:", blog="kv:")
    job.declare(blog="kv:")
    with pytest.raises(Denied):
        job.put("shop", "a")
    job.put("blog", "a")
    job.declare(shop="kv:")
    job.put("shop", "a")
    monkeypatch.delenv("JOB")  # As in a release without applications.
    job.run()
    with pytest.raises(Denied):
        job.put("shop", "a")
    assert policy(admin, "team").write == ("kv:team/",)


def test_current_job_deletes_only_the_other_token_jobs(job):
    job.jobs |= {OTHER_JOB, "raftos-setup-revive-aaaaaa"}
    job.declare()
    assert job.jobs == {OWN_JOB, "raftos-setup-revive-aaaaaa"}


@pytest.mark.parametrize(
    "request_", [("GET", "jobs"), ("GET", "configmaps"), ("PATCH", "secrets")], ids=" ".join
)
def test_values_that_are_applied_during_a_run_win(job, admin, request_):
    job.apply(OWN_JOB, shop="kv:", typo="kv:a*")
    job.after[request_] = lambda: job.apply(OTHER_JOB, shop="kv:shop/")
    job.run()
    assert policy(admin, "shop").write == ("kv:shop/",)
    assert job.jobs == {OTHER_JOB}


def test_grants_are_not_widened_after_their_undo_lost_its_job(job, admin):
    """A rollback finds its complete Job just before this one deletes it, and then stops this one."""
    job.jobs.add(OTHER_JOB)
    job.apply(OWN_JOB, shop="kv:")
    job.after["GET", "configmaps"] = lambda: job.apply(OTHER_JOB, shop="kv:shop/")
    job.after["PATCH", "secrets"] = sys.exit
    with pytest.raises(SystemExit):
        job.run()
    assert policy(admin, "shop").write == ("kv:shop/",)


def test_rejected_applications_change_nothing_and_block_no_other(job, admin, capsys):
    before = admin.access.set_policy("team", write=["kv:team/"])
    with pytest.raises(SystemExit, match="2"):
        job.declare(team="kv:", personal="kv:", unrestricted="kv:", typo="kv:a*", shop="kv:")
    errors = capsys.readouterr().err
    assert "did not create the policy team" in errors
    assert "applications.typo" in errors
    assert policy(admin, "team").write == before.write
    assert list(job.secrets) == ["shop"]


def old_gateway_token(job, admin):
    """Store a token without a policy, as the last release's chart did. Return its principal."""
    admin.access.set_default_policy("unrestricted")
    token = admin.access.create_token("viewer", name="gateway")
    job.secrets["gateway"]["viewer"] = token.token
    return f"token:{token.id}"


def test_gateway_without_routes_gets_its_policy(job, admin):
    principal = old_gateway_token(job, admin)
    admin.access.set_default_policy("personal")
    job.program["store_tokens"]("gateway=viewer")
    assert policy(admin, "gateway").principals == (principal,)


@pytest.mark.parametrize("grant", ["service:shop--", "kv:gateway/"])
def test_gateway_keeps_its_routes_if_another_policy_has_that_name(job, admin, capsys, grant):
    principal = old_gateway_token(job, admin)
    admin.access.set_policy("gateway", read=[grant])
    job.program["store_tokens"]("gateway=viewer")
    assert principal in admin.access.policies().with_default
    assert principal in capsys.readouterr().err


def test_new_gateway_token_needs_a_policy_with_a_service(job, admin):
    admin.access.set_policy("gateway", read=["kv:gateway/"])
    with pytest.raises(SystemExit, match="grants no service"):
        job.program["store_tokens"]("gateway=viewer")
    assert not job.secrets["gateway"]


def test_gateway_token_whose_name_is_taken_is_not_retried(job, admin, capfd):
    admin.teams.create("gateway")
    with pytest.raises(SystemExit, match="cannot create"):
        job.program["store_tokens"]("gateway=viewer")
    assert "a team is named gateway" in capfd.readouterr().err


def test_helm_test_accepts_a_missing_backup_only_until_it_is_due(job, admin, monkeypatch):
    admin.backup.set_max_age(3600)
    wait_until("the alarm", lambda: admin.status().alarms)
    job.program["check_health"]()
    between_s = time.time() + 1.5
    time.sleep(3)  # So that the two audit entries lie on either side of that time.
    admin.backup.set_max_age(3600)
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: between_s + 3600)
        with pytest.raises(SystemExit, match="1"):
            job.program["check_health"]()


def test_helm_test_fails_on_another_alarm(job, admin, shell):
    admin.backup.set_max_age(3600)
    shell.ok("trigger", "add", "broken", "--cron", "@yearly", "--", "false")
    shell.ok("trigger", "fire", "broken")
    wait_until("both alarms", lambda: len(admin.status().alarms) > 1, 90, poll_s=0.5)
    with pytest.raises(SystemExit, match="1"):
        job.program["check_health"]()
