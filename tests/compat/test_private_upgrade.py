"""Users, Prometheus and the chart's gateway of the previous release go on after a rolling upgrade."""

import base64
import json
import os
import runpy
import urllib.request

import pytest

from raftos import Client
from raftos.errors import Conflict, Denied
from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, PREVIOUS, ROOT, build
from tests.waiting import wait_until
from tools.markdown import blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
[CONFIRM] = [
    each.text for each in blocks(ROOT / "docs/operations/upgrade.md", "sh") if "policy attach" in each.text
]


def failed_triggers(admin, token):
    """Return the names that Prometheus's alert would get from the members."""
    lines = []
    for node in admin.status().nodes:
        headers = {"Authorization": f"Bearer {token}"}
        request = urllib.request.Request(f"{node.endpoint}/metrics", headers=headers)  # noqa: S310
        with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310 - loopback
            lines += response.read().decode().splitlines()
    failed = [each for each in lines if each.startswith("raftos_trigger_failed{") and each.endswith(" 1.0")]
    return [each.split('"')[1] for each in failed]


def run_token_job(secret):
    """Run the chart's Job for the gateway's token, with a dict as its Kubernetes Secret."""

    def kubernetes(method, _path, body=None):
        if method == "PATCH":
            secret.update(body["stringData"])
        return {"data": {key: base64.b64encode(value.encode()) for key, value in secret.items()}}

    store_tokens = runpy.run_path(str(ROOT / "deploy/helm/raftos/files/prepare.py"))["store_tokens"]
    store_tokens.__globals__["call"] = kubernetes
    store_tokens("raftos-gateway-token=viewer")


def test_every_program_goes_on_until_an_admin_restricts_it(tmp_path_factory, home_in_memory, monkeypatch):
    def cli(release, line, **options):
        return release.cli(*line.split("#")[0].split(), home=home_in_memory, **options)

    def routes(token):
        with Client(token=token) as gateway:
            return [each.name for each in gateway.services.list()]

    old = build(PREVIOUS, tmp_path_factory.mktemp("release"))
    monkeypatch.setenv("PATH", str(CURRENT.bin), prepend=os.pathsep)
    try:
        cli(old, "dev start --detach")
        cli(old, "user put ann --role user", stdin=b"a long password\n")
        prometheus, gateway, shop = (
            json.loads(cli(old, f"token create --role {options} -o json"))
            for options in ("viewer --name prometheus", "viewer --name gateway", "user --name shop")
        )
        cli(old, "kv put docs/a 1")
        cli(old, "service register web 127.0.0.1:1 --check none")
        cli(old, "trigger add nightly --cron @yearly -- false")
        with Client(timeout_s=60) as admin:
            login = admin.access.login("ann", "a long password").token
            for number in (1, 2, 3):
                cli(CURRENT, f"dev restart {number}")
            wait_until("the new level is enabled", lambda: admin.status().level == LEVEL)
            admin.triggers.fire("nightly")
            wait_until(
                "the alert fires", lambda: failed_triggers(admin, prometheus["token"]) == ["nightly"], 60
            )
            for token in (login, shop["token"]):
                with Client(token=token) as program:
                    program.kv.put("docs/a", "2")

            secret = {"viewer": gateway["token"]}
            run_token_job(secret)
            assert (secret["viewer"], routes(gateway["token"])) == (gateway["token"], ["web"])
            unconfirmed = {"user:ann", f"token:{prometheus['id']}", f"token:{shop['id']}"}
            assert set(admin.access.policies().unconfirmed) == unconfirmed
            checked = CURRENT.run("raftos", "status", home=home_in_memory)
            assert b"Warning: UNCONFIRMED_ACCESS" in checked.stderr
            assert "UNCONFIRMED_ACCESS" not in [each.alarm for each in admin.status().alarms]
            assert "user:ann" in cli(CURRENT, "doctor", check=False)
            with pytest.raises(Conflict, match="user:ann"):
                admin.teams.create("lab")

            ids = iter((shop["id"], prometheus["id"]))
            for line in CONFIRM.splitlines():
                cli(CURRENT, line.removeprefix("raftos ").replace("ID", next(ids) if ":ID" in line else "ID"))
            assert failed_triggers(admin, prometheus["token"]) == ["nightly"]
            with Client(token=login) as ann:
                ann.kv.put("docs/a", "3")
                with pytest.raises(Denied):
                    ann.kv.put("other/a", "3")
            assert failed_triggers(admin, login) == ["(needs the policy monitor)"]

            new_secret = {}
            run_token_job(new_secret)
            assert routes(new_secret["viewer"]) == ["web"]
    finally:
        CURRENT.cli("dev", "stop", home=home_in_memory, check=False)
