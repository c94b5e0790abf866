"""The table's row for the manual's rotation of the cluster secret."""

import json
import re
import secrets
import time

from raftos.security import keys
from raftos.security.certificates import new_key, public_key_of
from tests.cluster.crossing.client_work import S3Client
from tests.cluster.crossing.compute_work import SMALL, WaitingRun
from tests.cluster.crossing.old_credentials import OldCredentials
from tests.cluster.crossing.work import exit_of
from tests.cluster.harness.team import SYSTEM_PYTHON
from tests.waiting import wait_until

CHECK_MEMBERS = "status --check-members"
CHECK_ROTATION = "status --check-rotation"
SERVICE = "ann--fixed-token"
IDLE_JOB = """
import os, pathlib, sys, time
from raftos import Client

outside = pathlib.Path(sys.argv[1])
with Client(timeout_s=60) as client:
    client.kv.put("ann/idle", "before")
    (outside / "token").write_text(os.environ["RAFTOS_TOKEN"])
    while not (outside / "wake").exists():
        time.sleep(0.5)
    client.kv.put("ann/idle", "after")
"""


def rotated_secret(site, row):
    attempts = row.long_attempts()
    outside = row.work[WaitingRun]
    task_token = outside.write("token", "")
    outside.write("idle.py", IDLE_JOB)
    outside.write("idle.sh", f"PYTHONPATH={site.programs}/packages {SYSTEM_PYTHON} idle.py {outside.folder}")
    idle_job = outside.spawn(f"run idle.sh --input idle.py --access user {SMALL}")
    site.run("ann", f"service run {SERVICE} {SMALL} --access user --tls --check none --wait -- sleep 9999")
    row.callback(row.client.services.remove, SERVICE)
    wait_until("the idle job has connected", task_token.read_text, 90)
    _reach_agents(site)
    old_secret = site.dev.secret()
    credentials = _derived_credentials(site, old_secret, task_token.read_text())

    old = old_secret.hex()
    new = secrets.token_hex(32)
    _restart_members(site, old, new)
    _restart_members(site, new, old)
    _apply_remedies(site, row)
    site.wait_for(CHECK_ROTATION)
    _restart_members(site, new)
    site.admin("secret rotate")

    assert attempts <= row.long_attempts(), "running work was restarted"
    credentials.assert_refused()
    outside.write("wake", "")
    exit_of(idle_job)
    _reach_agents(site)
    dev = site.dev
    assert {dev.home(each).agent().authority for each in dev.record.agents} == {dev.record.authority}
    logs = "".join(dev.home(each).log_file.read_text() for each in dev.machines)
    records = logs + site.admin("audit -o json")
    for private in (old, new, f"raftos_{keys.pin_of(dev.record.authority)}_"):
        assert private not in records


def _restart_members(site, *lines):
    site.dev.secret_file.write_text("\n".join(lines))
    for name in site.members:
        site.restart(name)
        site.wait_for(CHECK_MEMBERS)


def _apply_remedies(site, row):
    def names_both():
        done = site.run("admin", f"{CHECK_ROTATION} -o json", check=False)
        assert done.returncode
        warnings = json.loads(done.stdout)["warnings"]
        text = " ".join(each["message"] for each in warnings if each["alarm"] == "OLD_SECRET")
        return "S3 keys" in text and f"raftos service restart {SERVICE}" in text

    wait_until("the status names what cannot follow", names_both, 60)
    site.run("ann", f"service restart {SERVICE}")
    row.work[S3Client].connect()


def _reach_agents(site):
    for name in site.agents:
        assert site.admin(f"exec {name} -- echo here") == "here"


def _derived_credentials(site, secret, task_token):
    found = OldCredentials(site)
    found.add_token("the administrator", site.admin("token show"))
    found.add_member_certificate(secret)
    found.add_bearer("a running task's credential", task_token)
    found.add_bearer("an invitation", str(keys.invitation(secret, keys.PLAIN, int(time.time()) + 3600)))
    found.add_bearer("ann's etcd login", _etcd_login(site))
    with site.client("ann", timeout_s=60) as ann:
        found.add_bearer("ann's JWT", ann.access.jwt(ttl_s=3600).jwt)
        pair = ann.access.s3_keys()
        found.add_s3_keys("ann", pair.access_key, pair.secret_key)
        key = new_key()
        found.add_certificate("ann", key, ann.access.certificate(public_key_of(key)))
    return found


def _etcd_login(site):
    """Unlike the JSON API, gRPC returns a token that is derived from the secret."""
    import grpc  # The newest Python versions lack it, and must still collect the tests.

    address = site.dev.etcd_endpoints[0].removeprefix("https://")
    trust = grpc.ssl_channel_credentials(site.dev.record.authority.encode())
    name_and_password = b"\x0a\x03ann\x12\x0fa long password"
    with grpc.secure_channel(address, trust, [("grpc.enable_http_proxy", 0)]) as channel:
        response = channel.unary_unary("/etcdserverpb.Auth/Authenticate")(name_and_password, 60)
    return re.search(rb"raftos_\w+", response)[0].decode()
