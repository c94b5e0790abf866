"""The chart's token Job and its test, with the real CLI and a real member. A dict stores the Secrets."""

import base64
import os
import runpy
import time
from collections import defaultdict

import pytest

from raftos.client import Client
from raftos.errors import Denied
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.growing import Growing
from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import HERE
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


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
        self.program = runpy.run_path(DEPLOY / "helm/raftos/files/prepare.py")
        self.program["call"].__globals__["call"] = self._call

    def _call(self, method, path, body=None):
        secret = self.secrets[path.removeprefix("secrets/")]
        if method == "PATCH":
            secret |= body["stringData"]
        return {"data": {key: base64.b64encode(value.encode()) for key, value in secret.items()}}

    def declare(self, **grants):
        applications = [
            {"name": name, "secret": name, "endpoints": self._endpoint, "read": [], "write": [grant]}
            for name, grant in grants.items()
        ]
        self.program["set_up_applications"](applications)

    def put(self, application, key):
        secret = self.secrets[application]
        with Client([secret["endpoints"]], token=secret["token"]) as client:
            client.kv.put(key, b"1")


@pytest.fixture
def job(shell):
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


def test_revoked_token_and_deleted_secret_are_replaced(job, admin):
    job.declare(shop="kv:")
    (token,) = (each for each in admin.access.tokens() if each.name == "shop")
    admin.access.revoke_token(token.id)
    job.declare(shop="kv:")
    job.put("shop", "a")
    job.secrets.clear()
    job.declare(shop="kv:")
    assert job.secrets["shop"]["token"]


def test_rejected_applications_change_nothing_and_block_no_other(job, admin, capsys):
    before = admin.access.set_policy("team", write=["kv:team/"])
    with pytest.raises(SystemExit, match="2"):
        job.declare(team="kv:", personal="kv:", unrestricted="kv:", typo="kv:a*", shop="kv:")
    errors = capsys.readouterr().err
    assert "did not create the policy team" in errors
    assert "applications.typo" in errors
    assert policy(admin, "team").write == before.write
    assert list(job.secrets) == ["shop"]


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
