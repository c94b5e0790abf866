"""Rotations of the cluster secret and a restore on real daemons, judged by outside clients."""

import json
import re
import secrets
import shutil
import socket
import ssl
import subprocess
import tempfile
from types import SimpleNamespace
from urllib.parse import urlsplit

import msgspec
import pytest

from raftos.client import contexts
from raftos.errors import Unauthorized
from raftos.security import keys
from raftos.security.certificates import Authority, new_key, public_key_of
from tests.cluster.crossing.old_credentials import OldCredentials
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.outside_clients import OutsideClients
from tests.company_ca import CompanyCa
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]


def start(cluster, **settings):
    cluster.dev.record.etcd = True
    cluster.dev.enable_tls()
    cluster.take(cluster.directory, cluster.dev)
    for member in cluster.members:
        cluster.configure(member, etcd_client_certificates=True, tasks=False, **settings)
    cluster.start()
    wait_for(cluster, "--check-members")
    with cluster.client(timeout_s=60) as client:
        token = client.access.create_token("admin", name="operator").token
    with cluster.environment():
        contexts.put("operator", msgspec.structs.replace(cluster.dev.context(), token=token))


def run(cluster, *arguments):
    done = cluster.cli(*map(str, arguments), "--timeout", "60")
    assert done.exit_code == 0, done.output
    return done


def wait_for(cluster, check):
    wait_until(check, lambda: cluster.cli("status", check).exit_code == 0, 120)


def warnings(cluster, name):
    found = json.loads(run(cluster, "status", "-o", "json").stdout)["warnings"]
    return " ".join(f"{each['node']}: {each['message']}" for each in found if each["alarm"] == name)


def write_secrets(cluster, *lines):
    cluster.dev.secret_file.write_text("\n".join(each.hex() for each in lines))
    cluster.dev.record.authority = "".join(Authority(each).pem for each in lines)


def do_round(cluster, members, *lines):
    write_secrets(cluster, *lines)
    for member in members:
        cluster.stop(member)
        cluster.start(member)
        wait_for(cluster, "--check-members")


def derived_credentials(cluster):
    site = SimpleNamespace(dev=cluster.dev, admin=lambda line: run(cluster, *line.split()).stdout.strip())
    found = OldCredentials(site)
    found.add_token("the administrator", cluster.dev.context().token)
    found.add_member_certificate(cluster.dev.secret())
    found.add_bearer("an invitation", str(keys.invitation(cluster.dev.secret(), keys.PLAIN, 2**32)))
    key = new_key()
    with cluster.client(timeout_s=60) as client:
        found.add_certificate("the operator", key, client.access.certificate(public_key_of(key)))
    return found


def restore(cluster, snapshot):
    """Restore by hand, and return what the last member's command printed."""
    cluster.stop()
    for member in cluster.members:
        home = cluster.dev.home(member)
        shutil.rmtree(home.data)
        home.config_file.with_suffix(".begun").unlink()
        done = run(cluster, "snapshot", "restore", snapshot, "--config", home.config_file)
    cluster.start()
    return done.stderr


def assert_not_stored(cluster, *used):
    cluster.stop()
    files = [file for member in cluster.members for file in cluster.dev.home(member).data.rglob("*")]
    stored = b"".join(file.read_bytes() for file in files if file.is_file())
    stored += "".join(map(cluster.log, cluster.members)).encode()
    for secret in used:
        assert keys.secret_id(secret).encode() in stored
        assert secret not in stored
        assert secret.hex().encode() not in stored


def test_outside_clients_outlast_two_rotations_and_a_restore(tmp_path):
    company = CompanyCa(tmp_path)
    released = build(PREVIOUS, tmp_path / "release")
    with running_cluster(tmp_path, 5) as cluster:
        start(cluster, **company.settings)
        *others, forgotten = cluster.members
        clients = OutsideClients(tmp_path, cluster, forgotten, company, released)
        clients.check_s3()
        derived = derived_credentials(cluster)
        first = cluster.dev.secret()
        second = secrets.token_bytes(32)
        third = secrets.token_bytes(32)

        do_round(cluster, cluster.members, first, second)
        assert "round 2" in warnings(cluster, "OLD_SECRET")
        clients.check()
        do_round(cluster, cluster.members, second, first)
        clients.check()
        clients.run_with_token(released, clients.token)
        wait_for(cluster, "--check-rotation")
        do_round(cluster, others, second)
        run(cluster, "secret", "rotate")
        derived.assert_refused()
        assert f"{forgotten.name}: its secret file" in warnings(cluster, "SECRET_ROTATION")
        clients.check()
        assert "shop" in warnings(cluster, "OLD_CA")
        run(cluster, "snapshot", "save", tmp_path / "before.snapshot")

        do_round(cluster, cluster.members, second, third)
        assert "CA files" in warnings(cluster, "SECRET_ROTATION")
        clients.check()  # The warning comes while the files still work.
        clients.renew()
        do_round(cluster, cluster.members, third, second)
        clients.check()
        wait_for(cluster, "--check-rotation")
        do_round(cluster, cluster.members, third)
        run(cluster, "secret", "rotate")
        clients.check()
        run(cluster, "snapshot", "save", tmp_path / "after.snapshot")

        assert "refused" not in restore(cluster, tmp_path / "after.snapshot")
        clients.check()

        assert "--link" in restore(cluster, tmp_path / "before.snapshot")
        (tmp_path / "second").write_text(second.hex())
        unlock = ("secret", "unlock", "--old-secret-file", tmp_path / "second")
        run(cluster, *unlock)
        with pytest.raises(AssertionError, match="secret unlock --link"):
            clients.run_with_token(CURRENT, clients.token)
        run(cluster, *unlock, "--link")
        clients.check()

        run(cluster, "secret", "drop-links", "--yes")
        with pytest.raises(AssertionError, match="Denied"):
            clients.run_with_token(CURRENT, clients.token)


def test_back_out_keeps_new_tokens_and_waits_for_a_member_that_is_down(tmp_path):
    with running_cluster(tmp_path, 3) as cluster:
        start(cluster)
        early, other, late = cluster.members
        old = cluster.dev.secret()
        new = secrets.token_bytes(32)
        do_round(cluster, cluster.members, old, new)
        do_round(cluster, [early], new, old)
        with cluster.client(early, timeout_s=60) as client:
            token = client.access.create_token("user", policies=["unrestricted"]).token
        assert keys.read(token).pin == keys.pin_of(Authority(new).pem)

        def use_token(member):
            variables = {"RAFTOS_TOKEN": token, "RAFTOS_ENDPOINTS": member.endpoint}
            CURRENT.cli("whoami", "--timeout", "60", home=tmp_path / "none", variables=variables)

        use_token(late)
        do_round(cluster, [early], old, new)
        cluster.stop(late, other)
        write_secrets(cluster, old)
        cluster.start(other)
        wait_until("the secret is retired", lambda: "retired" in warnings(cluster, "SECRET_ROTATION"))
        use_token(early)
        assert cluster.cli("status", "--check-rotation").exit_code == 1
        refused = cluster.cli("secret", "rotate")
        assert refused.exit_code == 4
        assert late.name in refused.stderr

        write_secrets(cluster, old, new)
        cluster.start(late)
        wait_for(cluster, "--check-rotation")
        run(cluster, "secret", "rotate")
        use_token(late)

        cluster.stop(late)
        write_secrets(cluster, new)
        cluster.forgive("has retired the secret")
        cluster.spawn(late)
        wait_until("it refuses to start", lambda: "has retired the secret" in cluster.log(late))
        assert_not_stored(cluster, old, new)


def chain_reaches(member, secret):
    """Whether a client with only that secret's CA file accepts the member."""
    context = ssl.create_default_context(cadata=Authority(secret).pem)
    address = urlsplit(member.endpoint)
    with socket.create_connection((address.hostname, address.port), timeout=30) as connection:
        try:
            context.wrap_socket(connection, server_hostname="localhost").close()
        except ssl.SSLCertVerificationError:
            return False
    return True


def assert_not_linked(cluster, first, second):
    """With a certificate from the second CA, the first secret could pose as a member forever."""
    wait_until("it counts as round 1", lambda: "do round 2" in warnings(cluster, "OLD_SECRET"), 60)
    assert cluster.cli("status", "--check-rotation").exit_code == 1
    for member in cluster.members:
        assert chain_reaches(member, first)
        assert not chain_reaches(member, second)


def test_cluster_that_is_created_or_restored_with_two_secrets_links_only_forward(tmp_path):
    with running_cluster(tmp_path, 3) as cluster:
        old = cluster.dev.secret()
        new = secrets.token_bytes(32)
        write_secrets(cluster, old, new)
        start(cluster)
        assert_not_linked(cluster, old, new)
        do_round(cluster, cluster.members[:1], old, new)
        assert_not_linked(cluster, old, new)
        do_round(cluster, cluster.members, new, old)
        do_round(cluster, cluster.members, new)
        run(cluster, "secret", "rotate")
        assert chain_reaches(cluster.members[0], old)
        run(cluster, "snapshot", "save", tmp_path / "saved.snapshot")

        latest = secrets.token_bytes(32)
        previous = secrets.token_bytes(32)
        (tmp_path / "new").write_text(new.hex())
        write_secrets(cluster, latest, previous)
        assert "keep only the latest" in restore(cluster, tmp_path / "saved.snapshot")
        with cluster.environment():
            contexts.put("operator", cluster.dev.context())
        assert_not_linked(cluster, latest, previous)
        do_round(cluster, cluster.members, latest)
        run(cluster, "secret", "unlock", "--old-secret-file", tmp_path / "new", "--link")
        wait_until("the backup's CA is linked", lambda: chain_reaches(cluster.members[0], new))


def test_backup_from_round_2_with_only_the_old_secret_publishes_no_link(tmp_path):
    with running_cluster(tmp_path, 3) as cluster:
        start(cluster)
        old = cluster.dev.secret()
        new = secrets.token_bytes(32)
        do_round(cluster, cluster.members, old, new)
        do_round(cluster, cluster.members, new, old)
        run(cluster, "snapshot", "save", tmp_path / "saved.snapshot")
        write_secrets(cluster, old)
        printed = restore(cluster, tmp_path / "saved.snapshot")
        wait_for(cluster, "--check-rotation")
        run(cluster, "secret", "rotate")
        assert not any(chain_reaches(member, new) for member in cluster.members)
        assert "retires the new one" in printed


def test_nss_accepts_a_ca_file_after_a_rotation_and_after_the_remedy_for_an_undone_one(tmp_path):
    database = ("-d", f"sql:{tmp_path}")
    with running_cluster(tmp_path, 1) as cluster:

        def connect():
            address = ("-h", "127.0.0.1", "-p", str(cluster.members[0].api_port))
            command = ["tstclnt", *database, *address, "-Q"]
            return subprocess.run(command, input="", capture_output=True, text=True, timeout=60, check=False)

        start(cluster)
        (tmp_path / "ca.pem").write_text(run(cluster, "token", "ca").stdout)
        subprocess.run(["certutil", *database, "-N", "--empty-password"], check=True)
        subprocess.run(
            ["certutil", *database, "-A", "-t", "C,,", "-n", "ca", "-i", tmp_path / "ca.pem"], check=True
        )
        first = cluster.dev.secret()
        second = secrets.token_bytes(32)
        third = secrets.token_bytes(32)
        for lines in [(first, second), (second, first), (second,)]:
            do_round(cluster, cluster.members, *lines)
            assert connect().returncode == 0, connect().stderr
        assert "--link" not in warnings(cluster, "OLD_CA")

        for lines in [(second, third), (third, second), (second, third), (second,)]:
            do_round(cluster, cluster.members, *lines)
        assert "SEC_ERROR_UNKNOWN_ISSUER" in connect().stderr
        assert "--link" in warnings(cluster, "OLD_CA")
        (tmp_path / "first").write_text(first.hex())
        run(cluster, "secret", "unlock", "--old-secret-file", tmp_path / "first", "--link")
        assert connect().returncode == 0
        assert "--link" not in warnings(cluster, "OLD_CA")


def test_idle_token_from_before_a_rotation_is_named_after_a_restart(tmp_path):
    with running_cluster(tmp_path, 1) as cluster:
        start(cluster)
        run(cluster, "token", "create", "--role", "user", "--policy", "unrestricted", "--name", "monthly")
        old = cluster.dev.secret()
        new = secrets.token_bytes(32)
        for lines in [(old, new), (new, old), (new,)]:
            do_round(cluster, cluster.members, *lines)
        run(cluster, "token", "create", "--role", "user", "--policy", "unrestricted", "--name", "younger")
        assert "monthly" in warnings(cluster, "OLD_CA")
        assert "younger" not in warnings(cluster, "OLD_CA")
        assert "monthly" in run(cluster, "secret", "drop-links", "--yes").stderr
        assert not warnings(cluster, "OLD_CA")


def run_with_token(cluster, token, command, **options):
    """Run a command in a new process without a context, which knows only the token's CA."""
    variables = {"RAFTOS_ENDPOINTS": cluster.members[0].endpoint, "RAFTOS_TOKEN": token}
    home = tempfile.mkdtemp(dir=cluster.directory)
    arguments = [*command.split(), "--timeout", "60"]
    return CURRENT.run("raftos", *arguments, home=home, variables=variables, **options)


def is_denied(cluster, token):
    return run_with_token(cluster, token, "whoami", check=False).returncode == 6


def log_in(cluster, user, password):
    with cluster.client(timeout_s=60) as client:
        return client.access.login(user, password).token


def test_steps_after_a_leak_end_the_credentials_that_outlast_a_rotation(tmp_path):
    with running_cluster(tmp_path, 5) as cluster:
        start(cluster)
        *members, compromised = cluster.members
        shop = run(
            cluster, "token", "create", "--role", "user", "--policy", "unrestricted", "--name", "shop"
        ).stdout.strip()
        shop_id = keys.read(shop).id
        idle = run(
            cluster, "token", "create", "--role", "user", "--policy", "unrestricted", "--name", "idle"
        ).stdout.strip()
        assert cluster.cli("user", "put", "ann", "--role", "user", stdin=b"first password").exit_code == 0
        leaked = cluster.dev.secret()
        administrator = cluster.dev.context().token

        def output(token, command, **options):
            return run_with_token(cluster, token, command, **options).stdout.decode().strip()

        created = output(administrator, "token create --role admin --name unknown")
        descendant = output(created, "token create --role admin --name descendant")
        rotated = output(administrator, f"token rotate {shop_id} --overlap 30d")
        output(administrator, "user put ann --role admin", stdin=b"leaked password")
        login = log_in(cluster, "ann", "leaked password")
        personal = output(login, "token create --personal --role admin --name laptop")
        exposed = [shop, created, descendant, rotated, login, personal]

        cluster.kill(compromised)
        run(cluster, "node", "remove", compromised.name, "--yes")
        wait_for(cluster, "--check-members")
        new = secrets.token_bytes(32)
        for lines in [(leaked, new), (new, leaked), (new,)]:
            do_round(cluster, members, *lines)
        run(cluster, "secret", "rotate")
        for token in exposed:
            assert output(token, "whoami")

        entries = map(json.loads, run(cluster, "audit", "--since", "1h", "-o", "jsonl").stdout.splitlines())
        actions = {(entry["action"], entry["subject"]) for entry in entries if entry["who"] == "admin"}
        assert ("access.create_token", "unknown as admin") in actions
        assert ("access.rotate_token", shop_id) in actions
        assert ("access.put_user", "ann as admin") in actions
        run(cluster, "token", "revoke", keys.read(created).id, "--revoke-created")
        renewed = run(cluster, "token", "rotate", shop_id, "--overlap", "0").stdout.strip()
        reset = cluster.cli("user", "put", "ann", "--role", "user", "--logout", stdin=b"last password")
        assert reset.exit_code == 0
        cluster.settle()

        # Dropping the links would hide a token that still works with the new prefix, so check them first.
        for token in [administrator, *exposed]:
            assert is_denied(cluster, token)
        with pytest.raises(Unauthorized):
            log_in(cluster, "ann", "leaked password")

        prefix = re.search(r"`(raftos_\w+_)`", warnings(cluster, "OLD_CA"))[1]
        prefixed = idle.replace(f"raftos_{keys.read(idle).pin}_", prefix)
        run(cluster, "secret", "drop-links", "--yes")
        wait_until("the old prefix fails", lambda: is_denied(cluster, idle))
        assert "idle" in output(prefixed, "whoami")
        assert "shop" in output(renewed, "whoami")
        assert "ann" in output(log_in(cluster, "ann", "last password"), "whoami")
