"""Settings from the environment, and the names and addresses at which a member is reachable."""

import os
import socket
import ssl
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from raftos.config import AgentConfig, load, remote_host
from raftos.config.env import apply_overrides, read_overrides
from raftos.errors import StartupError
from raftos.node.hostnames import dns_forms
from raftos.security.acceptor import bind
from raftos.security.certificates import Authority
from tests.ports import free_port
from tests.unit.node.member_folders import member
from tests.unit.node.single_daemon import SECRET, configured, daemon, request

RAFTOS = Path(sys.executable).with_name("raftos")
needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")


@pytest.mark.parametrize(
    ("setting", "text", "value"),
    [
        ("heartbeat_ms", "50", 50),
        ("etcd_open", "Yes", True),
        ("etcd_open", "0", False),
        ("task_user", "null", "null"),
        ("task_address", "127.0.0.21", "127.0.0.21"),
        ("names", "*.a.b, ::1", ("*.a.b", "::1")),
        ("labels", "zone=1,a=b=c", {"zone": "1", "a": "b=c"}),
        ("labels", '{"a": "b,c"}', {"a": "b,c"}),
        ("resources", "licence=2", {"licence": 2}),
    ],
)
def test_variable_is_parsed_by_type(setting, text, value):
    assert read_overrides({f"RAFTOS_{setting.upper()}": text}) == {setting: value}


@pytest.mark.parametrize(
    "assignment",
    [
        "HEARTBEAT_MS=1s", "HEARTBEAT_MS=900", "SNAPSHOT_KEEP=0", "LOG_LEVEL=loud", "ETCD_OPEN=maybe",
        "COLD_AFTER=30", "COLD_AFTER=0d", "COLD_DIR=relative",
        "ETCD_LISTEN=2379", "ETCD_LISTEN=:2379", "NAMES=https://a", "LABELS=a", "LABELS=a=1,a=2",
        "LABELS=node=a", "LABELS={", "LABELS=a=\udcff", "RESOURCES=a=-1", "RESOURCES=a=b",
    ],
)  # fmt: skip
def test_invalid_variable_is_named(assignment, tmp_path):
    name, _, text = f"RAFTOS_{assignment}".partition("=")
    with pytest.raises(StartupError, match=name):
        apply_overrides(configured(tmp_path), {name: text})


def test_service_links_and_task_variables_are_ignored():
    names = ("PORT", "SERVICE_HOST", "SERVICE_PORT_ETCD", "TASK_ID", "RESULT")
    assert read_overrides({f"RAFTOS_{name}": "tcp://x" for name in names}) == {}


def test_agent_ignores_member_settings():
    agent = AgentConfig(cluster="c", member_id="i", name="n", data_dir="d", endpoints=(), token="")
    assert apply_overrides(agent, {"RAFTOS_LABELS": "a=b", "RAFTOS_HEARTBEAT_MS": "50"}).labels == {"a": "b"}


@pytest.mark.slow
def test_zone_label_reaches_file_placement(tmp_path, monkeypatch):
    config = configured(tmp_path, tasks=False)
    for zone in ("a", "b"):
        monkeypatch.setenv("RAFTOS_LABELS", f"zone={zone}")
        with daemon(tmp_path, config):
            deadline = time.monotonic() + 20
            while [each["zone"] for each in request(config, "GET", "/v1/files/stores")[1]["items"]] != [zone]:
                assert time.monotonic() < deadline
                time.sleep(0.05)


def test_configured_names_survive_a_start(tmp_path):
    folder = member(tmp_path)
    assert folder.update_addresses(msgspec.structs.replace(folder.config(), names=("x",))).names == ("x",)


def test_dns_forms_include_the_cluster_domain():
    forms = set(dns_forms("db-members.shop.svc", "search shop.svc.k8s.test svc.k8s.test k8s.test\n"))
    suffixes = ("", ".shop", ".shop.svc", ".shop.svc.cluster.local", ".shop.svc.k8s.test")
    assert forms == {name + suffix for name in ("db", "db-members") for suffix in suffixes}
    assert list(dns_forms("db.example.com", "")) == ["db.example.com"]


@needs_ipv6
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_empty_host_accepts_both_families(host):
    with bind("", 0) as listener, socket.create_connection((host, listener.getsockname()[1])):
        listener.settimeout(5)
        accepted, address = listener.accept()
        accepted.close()
    assert remote_host(address) == host


def test_empty_host_falls_back_to_ipv4(monkeypatch):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with bind("", 0) as listener:
        assert listener.family == socket.AF_INET


def seed_environment(folder, port, **more):
    variables = {
        "HOME": str(folder),
        "SEEDS": "127.0.0.1",
        "ADVERTISE": "127.0.0.1",
        "LISTEN": f"127.0.0.1:{port}",
        "SECRET_FILE": configured(folder).secret_file,
        "TASKS": "false",
        **more,
    }
    return {**os.environ, **{f"RAFTOS_{name}": value for name, value in variables.items()}}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "text"), [("HEARTBEAT_MS", "900"), ("TASKS", "maybe"), ("SERVICE", "a b")])
def test_invalid_variable_stops_the_start_before_any_write(name, text, tmp_path):
    environment = seed_environment(tmp_path, free_port(), **{name: text})
    done = subprocess.run(
        (RAFTOS, "start"), env=environment, capture_output=True, text=True, check=False, timeout=30
    )
    assert done.returncode != 0
    assert f"RAFTOS_{name}" in done.stderr
    assert not (tmp_path / "member").exists()


@pytest.mark.slow
def test_port_stays_open_from_bootstrap_to_serving(tmp_path):
    port, log = free_port(), tmp_path / "log"
    environment = seed_environment(tmp_path, port, NAMES="db.example")
    trust = ssl.create_default_context(cadata=Authority(bytes.fromhex(SECRET)).pem)
    with (
        log.open("wb") as output,
        subprocess.Popen((RAFTOS, "start"), env=environment, stderr=output) as process,
        socket.socket() as reserved,
    ):
        try:
            # Or one of the many probes may take the member's peer port as its source port.
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with suppress(OSError):  # The member listens there already.
                reserved.bind(("127.0.0.1", port + 1))
            deadline, opened = time.monotonic() + 30, False
            while "serving" not in log.read_text():
                assert time.monotonic() < deadline, log.read_text()
                try:
                    socket.create_connection(("127.0.0.1", port), 10).close()
                    opened = True
                except ConnectionRefusedError:
                    assert not opened, (process.wait(10), log.read_text())
                time.sleep(0.001)
            with socket.create_connection(("127.0.0.1", port), 10) as plain:
                trust.wrap_socket(plain, server_hostname="db.example").close()
        finally:
            process.kill()
    assert load(tmp_path / "member" / "member.json").names == ()
