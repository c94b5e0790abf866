"""Services on real daemons."""

import os
import signal
import socket
import threading
import time
from contextlib import contextmanager

import pytest

from raftos.errors import Denied, RaftosError
from tests.cluster.harness import web_app
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.cluster.services.instances import QUICK, WEB, answers, get, one_member, settle
from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(240)


@pytest.fixture
def cluster(cluster):
    """A cluster whose nodes can all take instances."""
    cluster.wait_registered()
    return cluster


@contextmanager
def traffic(cluster, least, path="/"):
    """Keeps requesting every discovered instance; none may fail, and there are at least `least`."""
    failures, done = [], threading.Event()

    def request():
        with cluster.client() as client:
            while not done.wait(0.05):
                try:
                    assert len([get(each, path) for each in client.services.instances("web")]) >= least
                except (OSError, AssertionError, RaftosError) as error:
                    failures.append(error)

    thread = threading.Thread(target=request)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert failures == []


@one_member
def test_command_line_runs_updates_and_removes_a_service(cluster):
    def cli(line, *command, code=0):
        done = cluster.cli("service", *line.split(), *(("--", *command) if command else ()))
        assert done.exit_code == code, done.output
        return done.output

    for bad in (
        "run Web",
        "run web --min 3 --max 2",
        "run web --port http --route a/b;c",
        "run web --port 80",
        "run web --port a=80 --port b=80",
        "run web --reload-signal HUP",
        "run web --tls --reload-signal KILL",
    ):
        cli(bad, "true", code=2)
    cli("run web --port http --env VERSION=one --drain 0 --min-healthy 0 --wait", *WEB)
    cli("run web", "true", code=4)
    assert "] listening" in cli("logs web")
    assert "unchanged" in cli("update web --env VERSION=one")
    failed = cli("update web --wait", "sh", "-c", "echo $VERSION is broken; exit 7", code=1)
    for text in ("exit code 7", "one is broken", "rolled back"):
        assert text in failed
        assert text in cli("show web")
    [found] = cluster.ask(cluster.members[0], "/v1/services/instances?name=web").json["items"]
    assert f"{found['address']}:{found['port']}" in cli("instances web")
    assert cli("call web").startswith('["one ')
    assert "HTTP status 500" in cli("call web web/fail", code=1)
    [target] = cluster.ask(cluster.members[0], "/v1/services/prometheus").json
    assert target["targets"] == [f"{found['address']}:{found['port']}"]
    assert "1/1" in cli("ls")
    cli("rm web")
    cli("show web", code=3)


@pytest.mark.nightly
def test_updates_rollbacks_and_drains_fail_no_request(cluster):
    with cluster.client(timeout_s=30) as client:
        services = client.services
        first = settle(client, services.run("web", WEB, replicas=3, env={"VERSION": "1"}, **QUICK))
        assert {each.node for each in first.instances} == {"n1", "n2", "n3"}
        os.kill(answers(client)[0][1], signal.SIGKILL)
        wait_until("the crash is recorded", lambda: services.show("web").failure is not None)
        services.wait("web")
        with traffic(cluster, 3):
            change = services.update("web", env={"VERSION": "2"})
            wait_until("the rollout has begun", lambda: services.show("web").updated > 0)
            cluster.kill(leader := cluster.leader())
            cluster.start(leader)
            settle(client, change)
            before = answers(client)
            assert {version for version, _ in before} == {"2"}
            with pytest.raises(RaftosError, match=r"rolled back.*500"):
                settle(client, services.update("web", env={"STATUS": "500"}, healthy_deadline_s=6))
            assert answers(client) == before
            assert cluster.cli("node", "drain", "n1", "--wait").exit_code == 0
            assert "n1" not in {each.node for each in services.wait("web").instances}


@pytest.mark.nightly
def test_instances_keep_their_pids_without_quorum_and_through_restarts(cluster):
    with cluster.client(timeout_s=30) as client:
        settle(client, client.services.run("web", WEB, replicas=3, **QUICK))
        _, singleton = get(
            settle(client, client.services.run("one", WEB, singleton=True, **QUICK)).instances[0]
        )
        before = answers(client)
        with traffic(cluster, 1):
            cluster.kill(*cluster.members[1:])
            time.sleep(60)
            assert answers(client) == before
            assert not is_alive(singleton)
            cluster.start(*cluster.members[1:])
            for member in cluster.members:
                assert client.services.wait("web").healthy == 3
                cluster.dev.stop([member], keep_tasks=True)
                cluster.start(member)
        assert client.services.wait("one").healthy == 1
        client.services.wait("web")
        assert answers(client) == before


@pytest.mark.nightly
def test_lost_instance_is_replaced_and_stopped_when_its_node_returns(cluster):
    with cluster.client(cluster.leader(), timeout_s=30) as client:
        service = settle(client, client.services.run("web", WEB, replicas=3, replace_after_s=1, **QUICK))
        away = cluster.followers()[0]
        [(_, pid)] = [get(each) for each in service.instances if each.node == away.name]
        cluster.pause(away)
        wait_until(
            "it is replaced", lambda: away.name not in {e.node for e in client.services.show("web").instances}
        )
        assert client.services.wait("web").healthy == 3
        assert is_alive(pid)
        cluster.resume(away)
        wait_until("the old process is stopped", lambda: not is_alive(pid))


@pytest.mark.nightly
@one_member
def test_cpu_load_scales_a_script_up_and_down(cluster):
    with cluster.client() as client:
        change = client.services.run(
            "web", script=web_app.__file__, max_replicas=3, scale_down_after_s=3, **QUICK
        )
        assert settle(client, change).healthy == 1
        with traffic(cluster, 1, "/busy"):
            wait_until("it scales up", lambda: client.services.show("web").healthy == 3)
        wait_until("it scales down", lambda: client.services.show("web").total == 1, 60)


@pytest.mark.nightly
@one_member
def test_external_instance_follows_its_check(cluster):
    with cluster.client() as client:
        with socket.create_server(("127.0.0.1", 0)) as server:
            client.services.register("db", *server.getsockname())
            assert client.services.wait("db", timeout_s=30).healthy == 1
        wait_until("it leaves discovery", lambda: not client.services.instances("db"))


@pytest.mark.nightly
@needs_root
@one_member
def test_service_of_a_revoked_owner_keeps_running_until_chown(cluster, tmp_path):
    token = new_token(cluster, "owner")
    with (
        isolated_agent(cluster, tmp_path / "agent"),
        client_of_token(cluster, token) as owner,
        client_of_token(cluster, new_token(cluster, "other")) as other,
        cluster.client() as admin,
    ):
        other.services.run("hangs", ["sleep", "200"], check="sleep 200", check_timeout_s=200)
        command = ["sh", "-c", "touch ready; exec sleep 200"]
        before = settle(owner, owner.services.run("web", command, check="test -O ready", drain_s=0))
        with pytest.raises(Denied):
            other.services.stop("web")
        assert cluster.cli("token", "revoke", token.split("_")[2]).exit_code == 0
        wait_until(
            "the alarm is raised", lambda: "SUSPENDED" in [each.alarm for each in admin.status().alarms]
        )
        assert admin.services.show("web").instances == before.instances
        assert settle(admin, admin.services.chown("web", "cluster")).instances[0].version == 2
        for name in ("web", "hangs"):
            assert settle(admin, admin.services.remove(name)) is None


@pytest.mark.nightly
def test_removed_member_stops_its_instances(cluster):
    removed = cluster.followers()[0]
    with cluster.client(cluster.leader()) as client:
        settle(client, client.services.run("web", WEB, where={"node": removed.name}, **QUICK))
        [(_, pid)] = answers(client)
        client.members.remove(removed.name, force=True)
    cluster.wait_expelled(removed)
    cluster.forgive("was removed from the cluster")
    wait_until("the instance is stopped", lambda: not is_alive(pid))
