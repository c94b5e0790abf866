"""Discovery and the gateway, with the real dig, HAProxy, Prometheus and Redis."""

import json
import os
import signal
import subprocess

import pytest

from raftos.errors import RaftosError
from tests.cluster.harness.agents import new_token
from tests.cluster.harness.gateway import fetch, gateway, needs, no_failed_request, run_example, server
from tests.cluster.services.instances import QUICK, WEB, answers, one_member, settle
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), needs("dig", "haproxy")]


def start_with_dns(cluster):
    port = free_port()
    cluster.configure(cluster.members[0], dns_listen=f"127.0.0.1:{port}")
    cluster.start()
    cluster.settle()
    return port


def dig(port, *query):
    return subprocess.check_output(
        ["dig", "@127.0.0.1", "-p", str(port), "+short", *query], text=True
    ).splitlines()


def prometheus(port, folder, endpoint, token):
    source = {
        "url": f"{endpoint}/v1/services/prometheus?port=http",
        "refresh_interval": "1s",
        "authorization": {"type": "Bearer", "credentials": token},
    }
    (file := folder / "prometheus.yml").write_text(
        json.dumps({"scrape_configs": [{"job_name": "services", "http_sd_configs": [source]}]})
    )
    return server(
        port,
        "prometheus",
        f"--config.file={file}",
        f"--storage.tsdb.path={folder}/tsdb",
        f"--web.listen-address=127.0.0.1:{port}",
        "--log.level=warn",
    )


def targets(port):
    status, body = fetch(port, "/api/v1/targets")
    return status == 200 and {
        each["labels"]["instance"] for each in json.loads(body)["data"]["activeTargets"]
    }


@needs("prometheus")
def test_dig_haproxy_and_prometheus_follow_a_scale_and_outlast_the_quorum(idle, tmp_path):
    dns, scraper, token = start_with_dns(idle), free_port(), new_token(idle, "reader", "viewer")
    first, saved = idle.members[0], ("--dir", tmp_path / "gateway", "--timeout", "3s")

    def check(instances):
        for transport in ("+notcp", "+tcp"):
            records = [line.split() for line in dig(dns, transport, "_http._tcp.web.service.raftos", "SRV")]
            assert {int(each[2]) for each in records} == {each.port for each in instances}
        assert dig(dns, records[0][3]) == dig(dns, "web.service.raftos") == ["127.0.0.1"]
        wait_until("HAProxy follows", lambda: len({fetch(port) for _ in range(12)}) == len(instances))
        wait_until(
            "Prometheus follows", lambda: targets(scraper) == {each.endpoint for each in instances}, 60
        )

    with (
        idle.client(first, timeout_s=30) as client,
        prometheus(scraper, tmp_path, first.endpoint, token),
        gateway(idle, *saved, RAFTOS_TOKEN=token) as port,
    ):
        check(
            settle(
                client, client.services.run("web", WEB, replicas=2, routes=["web.test"], **QUICK)
            ).instances
        )
        check(four := settle(client, client.services.scale("web", 4)).instances)
        idle.kill(*idle.members[1:])
        wait_until("the quorum is lost", lambda: not idle.is_ready(first))
        check(four)
        traefik = idle.ask(first, "/v1/services/traefik").json["http"]
        assert traefik["routers"]["web_0"]["rule"] == "Host(`web.test`)"
        assert traefik["services"]["web"]["loadBalancer"]["servers"] == [
            {"url": f"http://{each.endpoint}"} for each in four
        ]
    idle.kill(first)
    with gateway(idle, *saved) as port:
        assert fetch(port)[0] == 200


def test_updates_and_kills_fail_no_request_through_haproxy(cluster):
    cluster.settle()
    with cluster.client(timeout_s=30) as client:
        services = client.services
        settle(client, services.run("web", WEB, replicas=2, routes=["web.test"], **QUICK | {"drain_s": 5}))
        with gateway(cluster) as port, no_failed_request(port):
            settle(client, services.update("web", env={"VERSION": "2"}))
            with pytest.raises(RaftosError, match=r"rolled back.*500"):
                settle(client, services.update("web", env={"STATUS": "500"}, healthy_deadline_s=6))
            os.kill(answers(client)[0][1], signal.SIGKILL)
            cluster.kill(leader := cluster.leader())
            cluster.start(leader)
            services.wait("web")
            assert fetch(port)[1].startswith("2 ")


@one_member
def test_routes_limits_retries_and_the_breaker(cluster, tmp_path):
    cluster.settle()
    posts = tmp_path / "posts"
    with cluster.client() as client:
        for name, options in {
            "web": {"routes": ["web.test"], "replicas": 2, "ports": ["http", "admin"]},
            "api": {"routes": ["web.test/api"], "rate_limit": 2},
        }.items():
            settle(
                client,
                client.services.run(name, WEB, env={"VERSION": name, "POSTS": str(posts)}, **QUICK | options),
            )
        with gateway(cluster) as port:
            served = [fetch(port, path, "WEB.test:80")[1][:3] for path in ("/api?a", "/api/x", "/apix", "/")]
            assert served == ["api", "api", "web", "web"]
            assert fetch(port, host="other.test")[0] == 404
            wait_until("the limit applies", lambda: 429 in {fetch(port, "/api")[0] for _ in range(10)})
            wait_until("the client is not locked out", lambda: fetch(port, "/api")[0] == 200)
            assert fetch(port, body=b"1")[0] == 502
            assert cluster.cli("service", "call", "web", "--data", "2").exit_code == 1
            assert posts.read_text() == "12"
            wait_until("one instance is ejected", lambda: is_one_ejected(port))
            assert {fetch(port, "/fail")[0] for _ in range(30)} == {500}
            assert fetch(port)[0] == 200
            assert cluster.cli("gateway", "run", "--listen", f"127.0.0.1:{port}").exit_code == 1
        assert len(set(client.services.call("web", all_instances=True))) == 2
    called = cluster.cli("service", "call", "web/fail", "api", "--need", "1", "--merge", "object")
    assert json.loads(called.stdout)["api"].startswith("api ")
    for line, code in {"web/fail api": 1, "web --data {": 2, "web/é": 2, "missing": 3}.items():
        assert cluster.cli("service", "call", *line.split()).exit_code == code


def is_one_ejected(port):
    """With two instances in turn, every second request reaches the same one."""
    return fetch(port, "/fail")[1] == fetch(port)[1]


@one_member
@needs("redis-server", "curl", "openssl")
def test_web_and_redis_examples(idle, tmp_path):
    assert run_example(idle, "redis-server", DNS_PORT=str(start_with_dns(idle))) == "PONG"
    run_example(idle, "web_service.py")
    pem = tmp_path / "site.pem"
    pem.write_bytes(
        subprocess.check_output(
            ["sh", "-c", "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop.test -keyout -"]
        )
    )
    with gateway(idle, "--cert", pem) as port:
        curl = ["curl", "-fsS", "--noproxy", "*", "--cacert", pem, "--resolve", f"shop.test:{port}:127.0.0.1"]
        assert (
            json.loads(subprocess.check_output([*curl, f"https://shop.test:{port}"]))["greeting"] == "hello"
        )
