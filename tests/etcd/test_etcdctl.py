"""Debian's etcdctl against three members with TLS, as docs/howto/etcd.md describes."""

import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftos.gateways.etcd import errors
from raftos.state.domains import etcd
from tests.cluster.harness.daemons import running_cluster
from tests.etcd.etcdctl import Etcdctl, lines
from tests.etcd.sides import debians_etcd
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


def url(member):
    return f"https://127.0.0.1:{member.etcd_port}"


def raftos(cluster, *arguments, stdin=None):
    done = cluster.cli(*map(str, arguments), stdin=stdin)
    assert done.exit_code == 0, done.output
    return done.stdout.strip()


def client(cluster, folder, *options, members=()):
    token = raftos(cluster, "token", "create", "--certificate", folder, *(options or ("--role", "operator")))
    return Etcdctl(",".join(map(url, members or cluster.members)), folder), token


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    if shutil.which("etcdctl") is None and "CI" not in os.environ:
        pytest.skip("etcdctl is not installed; on Debian: apt-get install etcd-client")
    with running_cluster(tmp_path_factory.mktemp("etcdctl"), 3) as made:
        made.dev.record.etcd = True
        made.dev.enable_tls()
        made.take(made.directory, made.dev)
        for member in made.members:
            made.configure(member, etcd_client_certificates=True)
        made.start()
        made.settle()
        yield made


@pytest.fixture
def etcdctl(cluster, tmp_path):
    return client(cluster, tmp_path / "pki")[0]


def test_put_get_txn_del_and_compact(etcdctl):
    first = etcdctl.json("put", "kv/a", "1")["header"]["revision"]
    script = 'value("kv/a") = "1"\n\nput kv/a 2\nput kv/b 3\n\nput kv/a wrong\n\n'
    assert etcdctl("txn", stdin=script).startswith("SUCCESS")
    assert etcdctl("get", "--prefix", "kv/").split() == ["kv/a", "2", "kv/b", "3"]
    assert etcdctl("get", "--prefix", "kv/", f"--rev={first}").split() == ["kv/a", "1"]
    assert etcdctl("del", "--prefix", "kv/") == "2\n"
    etcdctl("compact", str(first + 1))
    assert etcdctl.error("get", "kv/a", f"--rev={first}") == f"Error: {etcd.IS_COMPACTED}"
    assert etcd.IS_COMPACTED in etcdctl.tried("watch", "kv/a", f"--rev={first}").stderr
    etcdctl("put", "kv/large", stdin="x" * 1_500_000)
    assert len(etcdctl("get", "kv/large", "--print-value-only")) == 1_500_001


def test_watch_survives_a_killed_leader(cluster, etcdctl):
    revision = etcdctl.json("put", "watched/a", "1")["header"]["revision"]
    with etcdctl.running("watch", "--prefix", "watched/", f"--rev={revision}") as watch:
        assert lines(watch, 3) == ["PUT", "watched/a", "1"]
        for number in range(2):
            cluster.kill(leader := cluster.leader())
            etcdctl("put", "watched/b", str(number))
            assert lines(watch, 3) == ["PUT", "watched/b", str(number)]
            cluster.start(leader)


def test_lease(etcdctl):
    lease = etcdctl("lease", "grant", "5").split()[1]
    with etcdctl.running("lease", "keep-alive", lease) as renewing:
        etcdctl("put", "leased", "1", f"--lease={lease}")
        assert all("keepalived with TTL(5)" in line for line in lines(renewing, 5))
        assert "attached keys([leased])" in etcdctl("lease", "timetolive", lease, "--keys")
        assert lease in etcdctl("lease", "list")
    wait_until("the lease expires", lambda: not etcdctl("get", "leased"))


def test_lock_excludes(etcdctl, tmp_path):
    script = f"mkdir {tmp_path}/held && sleep 0.2 && rmdir {tmp_path}/held && echo ran"
    with ThreadPoolExecutor(6) as pool:
        assert (
            list(pool.map(lambda _: etcdctl("lock", "mutex", "--", "sh", "-c", script), range(6)))
            == ["ran\n"] * 6
        )


def test_elect(etcdctl):
    with etcdctl.running("elect", "election", "one") as one:
        assert lines(one, 2)[1] == "one"
        with etcdctl.running("elect", "election", "two") as two:
            one.terminate()
            assert lines(two, 2)[1] == "two"


def test_make_mirror_from_etcd(cluster, etcdctl, tmp_path):
    port, peer_port = free_port(), free_port()
    with debians_etcd(tmp_path / "etcd", port, peer_port):
        source, folder = Etcdctl(f"127.0.0.1:{port}"), tmp_path / "pki"
        source("put", "mirrored/old", "1")
        files = [
            f"--dest-cacert={folder}/ca.pem",
            f"--dest-cert={folder}/cert.pem",
            f"--dest-key={folder}/key.pem",
        ]
        with source.running("make-mirror", "--prefix=mirrored/", *files, url(cluster.members[0])):
            wait_until("the old key arrives", lambda: bool(etcdctl("get", "mirrored/old")))
            source("put", "mirrored/new", "2")
            source("del", "mirrored/old")
            expected = ["mirrored/new", "2"]
            wait_until(
                "the changes arrive", lambda: etcdctl("get", "--prefix", "mirrored/").split() == expected
            )


def test_status_members_and_maintenance(cluster, etcdctl):
    statuses = {each["Endpoint"]: each["Status"] for each in etcdctl.json("endpoint", "status")}
    leader, follower = cluster.leader(), cluster.followers()[0]
    assert {each["leader"] for each in statuses.values()} == {statuses[url(leader)]["header"]["member_id"]}
    assert [each["name"] for each in etcdctl.json("member", "list")["members"]] == ["n1", "n2", "n3"]
    assert etcdctl.tried("endpoint", "health").stderr.count("is healthy") == 3
    assert etcdctl("defrag").count("Finished") == 3
    assert not etcdctl("alarm", "list")
    assert "ClusterID" in etcdctl("alarm", "list", "-w", "fields")
    etcdctl("move-leader", f"{statuses[url(follower)]['header']['member_id']:x}")
    assert cluster.leader() == follower
    assert "use `raftos user`" in etcdctl.error("user", "list")


def test_certificate_follows_its_token(cluster, etcdctl, tmp_path):
    raftos(cluster, "policy", "set", "apps", "--write", "etcd:/apps/")
    own, token = client(cluster, tmp_path / "own", "--role", "user", "--policy", "apps")
    revision = own.json("put", "/apps/a", "1")["header"]["revision"]
    for denied in (("put", "/other", "1"), ("get", "/other"), ("compact", str(revision))):
        assert own.error(*denied) == "Error: etcdserver: permission denied"
    assert "permission denied" in own.tried("watch", "/other").stderr
    raftos(cluster, "policy", "set", "apps", "--write", "etcd:/apps/", "--write", "compact")
    wait_until("the grant applies", lambda: own.tried("compact", str(revision)).returncode == 0)
    with own.running("watch", "/apps/a", f"--rev={revision}") as watch:
        assert lines(watch, 3) == ["PUT", "/apps/a", "1"]
        raftos(cluster, "token", "revoke", token)
        etcdctl("put", "/apps/a", "secret")
        assert not watch.stdout.read()
    assert "invalid auth token" in own.error("get", "/apps/a")


def test_certificate_is_not_a_members(cluster, etcdctl, tmp_path):
    folder = tmp_path / "pki"
    verify = ("openssl", "verify", "-CAfile", folder / "ca.pem", folder / "cert.pem")
    assert subprocess.run(verify, capture_output=True, check=False).returncode != 0
    assert (folder / "key.pem").stat().st_mode & 0o077 == 0
    tokens = raftos(cluster, "token", "ls", "-o", "name")
    assert cluster.cli("token", "create", "--role", "admin", "--certificate", str(folder)).exit_code != 0
    assert raftos(cluster, "token", "ls", "-o", "name") == tokens


def test_password_logins_share_one_token(cluster, etcdctl, tmp_path):
    raftos(
        cluster,
        "user",
        "put",
        "ann",
        "--role",
        "viewer",
        "--policy",
        "unrestricted",
        stdin=b"a-long-password\n",
    )
    plain = Etcdctl(",".join(map(url, cluster.members)))
    plain.command.append(f"--cacert={tmp_path}/pki/ca.pem")
    assert "user name is empty" in plain.error("get", "a")
    assert "authentication failed" in plain.error("--user=ann:wrong", "get", "a")
    for _ in range(3):
        plain("--user=ann:a-long-password", "get", "a")
    assert "permission denied" in plain.error("--user=ann:a-long-password", "put", "a", "1")
    listed = json.loads(raftos(cluster, "token", "ls", "-o", "json"))["items"]
    assert [each["name"] for each in listed].count("ann") == 1


def test_calls_end_without_a_leader(cluster, tmp_path):
    first, *others = cluster.members
    alone, _ = client(cluster, tmp_path / "alone", members=[first])
    alone("put", "alone", "1")
    alone("get", "alone")  # A member serves serializable reads only after a linearizable one.
    cluster.kill(*others)
    try:
        # A write that arrives in the first 3 s is started, and times out.
        assert alone.error("put", "alone", "2").endswith((errors.TIMED_OUT, errors.NOT_STARTED))
        assert alone.error("put", "alone", "2").endswith(errors.NOT_STARTED)
        assert alone("get", "alone", "--consistency=s").split() == ["alone", "1"]
    finally:
        cluster.start(*others)
