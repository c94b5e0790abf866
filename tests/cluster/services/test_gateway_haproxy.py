"""The gateway's configurations and their changes, with the real HAProxy, small backends and no cluster."""

import csv
import json
import os
import ssl
import threading
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psutil
import pytest

from raftos.client.services.identity import TlsIdentity
from raftos.errors import RaftosError
from raftos.state.domains.services import CatalogEntry, Route, ServiceInstance
from raftos_cli.gateway.configuration import Frontend, render
from raftos_cli.gateway.haproxy import STATS_LINK, HAProxy, find_program
from tests.cluster.harness.gateway import (
    fetch,
    is_listening,
    needs,
    no_failed_request,
    runtime_command,
    self_signed,
    served_certificate,
    worker_pid,
)
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120), needs("haproxy", "openssl")]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        headers = {name.lower(): ",".join(self.headers.get_all(name)) for name in self.headers}
        body = json.dumps({"port": self.server.server_port, **headers}).encode()
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.path == "/stream":
            self.server.release.wait(60)
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Rig:
    def __init__(self, folder, stack):
        self.folder, self.stack, self.port = folder, stack, free_port()
        self.proxy = stack.enter_context(closing(HAProxy(find_program("haproxy"), folder)))
        self.frontend = Frontend("127.0.0.1", self.port, drops_root=os.geteuid() == 0)

    def backend(self, context=None):
        server = self.stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.status, server.release, server.tls = 200, threading.Event(), bool(context)
        threading.Thread(target=server.serve_forever, args=[0.1]).start()
        self.stack.callback(server.shutdown)
        self.stack.callback(server.release.set)
        return server

    def apply(self, *services, identity=None, certificates=(), **options):
        """Returns the worker's pid."""
        wanted = render(self.frontend._replace(**options), services, identity, certificates)
        self.proxy.update(wanted)
        if not self.proxy.is_current(wanted):
            self.proxy.load(wanted)
        return worker_pid(self.folder)

    def connect(self, port=None, source="127.0.0.1"):
        connection = HTTPConnection("127.0.0.1", port or self.port, timeout=30, source_address=(source, 0))
        return self.stack.enter_context(closing(connection))

    def states(self):
        """The state of each server of `web`, by name."""
        rows = csv.DictReader(runtime_command(self.folder, "show stat service_web 4 -1").splitlines())
        return {row["svname"]: row["status"] for row in rows}

    def reached(self, count=8):
        return {json.loads(fetch(self.port)[1])["port"] for _ in range(count)}


@pytest.fixture
def rig(tmp_path):
    with ExitStack() as stack:
        yield Rig(tmp_path, stack)


def service(*backends, name="web", host="web.test", path="/", rate_limit=0, unhealthy=()):
    def instances(servers):
        return [
            ServiceInstance("1", "127.0.0.1", each.server_port, {}, "n1", "", "", 1, "", tls=each.tls)
            for each in servers
        ]

    exact, wildcard = ((), (Route(host, path),)) if "*" in host else ((Route(host, path),), ())
    return CatalogEntry(name, exact, rate_limit, instances(backends), wildcard, instances(unhealthy))


def get(connection, path="/", **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request("GET", path, headers={"Host": "web.test", **headers})
    return connection.getresponse()


def test_scaling_reloads_nothing_and_a_removed_server_finishes_its_request(rig):
    backends = [rig.backend() for _ in range(20)]
    pid = rig.apply(service(backends[0]))
    stream = get(rig.connect(), "/stream")
    with no_failed_request(rig.port):
        for count in (2, 20, 3, 20):
            assert rig.apply(service(*backends[:count])) == pid
            wait_until("all are used", lambda count=count: len(rig.reached(2 * count)) == count)
        rig.apply(last := service(backends[1]))
        wait_until("idle servers are deleted", lambda: rig.apply(last) and len(rig.states()) == 3, 30)
    assert rig.reached() == {backends[1].server_port}
    backends[0].release.set()
    assert json.load(stream)["port"] == backends[0].server_port
    wait_until("the drained server is deleted", lambda: rig.apply(last) and len(rig.states()) == 2, 30)
    assert rig.apply(last) == pid
    text = (rig.folder / "haproxy.cfg").read_text()
    assert [each for each in backends if f":{each.server_port} " in text] == [backends[1]]


@pytest.mark.parametrize("reloads", [0, 2])
def test_kept_connection_reaches_the_new_instance_after_a_long_stream(rig, reloads):
    shop, old, new = (rig.backend() for _ in range(3))
    services = [service(shop)]
    pids = {rig.apply(*services, service(old, name="api", path="/api"))}
    stream = get(connection := rig.connect(source="127.0.0.7"), "/stream")
    for number in range(reloads):
        services.append(service(name=f"other{number}", host=f"other{number}.test"))
        pids.add(rig.apply(*services, service(old, name="api", path="/api")))
    pids.add(rig.apply(*services, service(new, name="api", path="/api")))
    assert len(pids) == 1 + reloads
    shop.release.set()
    stream.read()
    seen = json.load(get(connection, "/api"))
    assert seen["port"] == new.server_port
    assert seen["x-forwarded-for"] == "127.0.0.7"


def test_kept_connection_is_served_while_the_gateway_stops(tmp_path):
    with ExitStack() as stack:
        rig = Rig(tmp_path, proxy_stack := stack.enter_context(ExitStack()))
        rig.stack = stack
        rig.apply(service(rig.backend()))
        get(connection := rig.connect()).read()
        (stopping := threading.Thread(target=proxy_stack.close)).start()
        wait_until("it stops listening", lambda: not is_listening(rig.port))
        assert get(connection).status == 200
        connection.close()
        stopping.join()


def test_reload_and_stop_print_no_warning(capfd, tmp_path):
    with ExitStack() as stack:
        rig = Rig(tmp_path, stack)
        assert rig.apply(service(backend := rig.backend())) != rig.apply(service(backend, host="new.test"))
    assert "[WARNING]" not in capfd.readouterr().err


def test_crashed_worker_is_reported(capfd, tmp_path):
    with ExitStack() as stack:
        rig = Rig(tmp_path, stack)
        psutil.Process(rig.apply(service())).kill()
        with pytest.raises(RaftosError, match="see its messages above"):
            wait_until("HAProxy exits", rig.proxy.require_alive)
    assert "exited with code 137" in capfd.readouterr().err


def test_port_in_use_is_reported(capfd, tmp_path):
    with ExitStack() as stack:
        rig = Rig(tmp_path, stack)
        with pytest.raises(RaftosError, match="see its messages above"):
            rig.apply(service(), port=rig.backend().server_port)
    assert "Address already in use" in capfd.readouterr().err


def test_added_servers_have_tls_a_breaker_and_a_fallback(rig, tmp_path_factory):
    pem = self_signed("web.service.raftos")
    (file := tmp_path_factory.mktemp("tls") / "web.pem").write_text(pem)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=file)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(file)
    key, certificate = pem[: pem.index("-----BEGIN CERT")], pem[pem.index("-----BEGIN CERT") :]
    identity = TlsIdentity(key, certificate, certificate)
    good, bad = rig.backend(context), rig.backend(context)
    other = service(good, name="other", host="other.test")
    pid = rig.apply(service(), service(name="other", host="other.test"), identity=identity)
    assert fetch(rig.port)[0] == 503
    assert rig.apply(service(good, bad), other, identity=identity) == pid
    assert rig.reached() == {good.server_port, bad.server_port}
    assert fetch(rig.port, host="other.test")[0] == 503, "the certificate names another service"
    bad.status = 500
    wait_until("one is ejected", lambda: rig.reached() == {good.server_port})
    good.status = 500
    assert {fetch(rig.port)[0] for _ in range(20)} == {500}
    good.status = bad.status = 200
    wait_until("both return", lambda: list(rig.states().values()).count("UP") == 2, 30)


def test_unhealthy_instances_are_used_only_without_a_healthy_one(rig):
    first, second = rig.backend(), rig.backend()
    rig.apply(service(first, unhealthy=[second]))
    assert rig.reached() == {first.server_port}
    rig.apply(service(unhealthy=[first, second]))
    assert rig.reached() == {first.server_port, second.server_port}


def test_failed_runtime_command_leads_to_a_reload(rig):
    first, second = rig.backend(), rig.backend()
    pid = rig.apply(service(first))
    runtime_command(rig.folder, f"add server service_web/127.0.0.1:{second.server_port} 127.0.0.1:1")
    with pytest.raises(RaftosError, match="add server"):
        rig.apply(service(second))
    assert rig.apply(service(second)) != pid
    wait_until("the new server is used", lambda: rig.reached() == {second.server_port})


def test_certificates_are_chosen_by_name_and_swapped_without_a_reload(rig):
    rig.apply(is_https=True)
    with pytest.raises(OSError):  # noqa: PT011 - an alert or a reset
        served_certificate(rig.port, "a.test")
    a, b, new_a, new_b = (self_signed(name) for name in ("a.test", "*.b.test") * 2)
    pid = rig.apply(is_https=True, certificates=[a, b])
    wait_until("the old worker has stopped", lambda: len(children_of_master(pid)) == 1)
    for pems in ([a, b], [a, new_b], [new_a, new_b]):
        assert rig.apply(is_https=True, certificates=pems) == pid
        for name, pem in (("a.test", pems[0]), ("x.b.test", pems[1]), ("unknown.test", pems[0])):
            assert served_certificate(rig.port, name) in pem


def children_of_master(pid):
    return psutil.Process(pid).parent().children()


def test_hosts_match_exactly_then_by_one_label(rig):
    wild, exact, api = (rig.backend() for _ in range(3))
    rig.apply(
        service(wild, name="wild", host="*.web.test"),
        service(api, name="wild-api", host="*.web.test", path="/api"),
        service(exact, name="exact", host="a.web.test"),
        service(exact, name="partial", host="p.web.test", path="/only"),
    )
    for host, path, backend in [
        ("a.web.test", "/api", exact),
        ("A.web.test.:80", "/", exact),
        ("b.web.test.", "/", wild),
        ("b.web.test", "/api/x", api),
        ("p.web.test", "/only", exact),
    ]:
        assert json.loads(fetch(rig.port, path, host)[1])["port"] == backend.server_port
    for host in ("web.test", ".web.test", "a.b.web.test", "b.webxtest", "p.web.test"):
        assert fetch(rig.port, host=host)[0] == 404


def test_only_trusted_proxies_name_the_client(rig):
    backend, trusted = rig.backend(), ["127.0.0.8/30", "10.0.0.0/8"]
    limited = service(backend, name="limited", path="/limited", rate_limit=1)
    rig.apply(service(backend), limited, trusted_proxies=trusted)
    claims = {"X_Real_IP": "192.0.2.9", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "public.test"}
    for source, chain, client in [
        ("127.0.0.1", "192.0.2.1", "127.0.0.1"),
        ("127.0.0.9", "192.0.2.1, 192.0.2.2", "192.0.2.2"),
        ("127.0.0.9", "192.0.2.1, 2001:db8::1, 10.0.0.1", "2001:db8::1"),
        ("127.0.0.9", "192.0.2.1, unknown", "127.0.0.9"),
    ]:
        seen = json.load(get(rig.connect(source=source), X_Forwarded_For=chain, **claims))
        assert seen["x-forwarded-for"] == client
        assert seen["x-real-ip"] == client
        expected = ("http", "web.test") if source == "127.0.0.1" else ("https", "public.test")
        assert (seen["x-forwarded-proto"], seen["x-forwarded-host"]) == expected
    proxy = rig.connect(source="127.0.0.9")
    assert json.load(get(proxy))["x-forwarded-proto"] == "http"

    def status(client):
        with get(proxy, "/limited", X_Forwarded_For=client) as response:
            response.read()
            return response.status

    assert {status(f"192.0.2.{number}") for number in range(10)} == {200}
    assert 429 in {status("192.0.2.100") for _ in range(10)}


def test_redirect_spares_acme_challenges_and_the_log_has_one_line_per_request(monkeypatch, rig):
    log = rig.folder / "access.log"  # `capfd` loses what another thread prints while it is read.
    monkeypatch.setattr("sys.stdout", rig.stack.enter_context(log.open("w")))
    plain = free_port()
    rig.apply(service(rig.backend()), is_https=True, redirect_from=("127.0.0.1", plain), has_access_log=True)
    response = get(rig.connect(plain), '/a"\\%0a?token=1', Host=f"web.test:{plain}")
    location = f'https://web.test:{rig.port}/a"\\%0a?token=1'
    assert response.status == 308
    assert response.headers["Location"] == location
    seen = json.load(get(rig.connect(plain), "/.well-known/acme-challenge/x", X_Forwarded_Proto="https"))
    assert seen["x-forwarded-proto"] == "http"
    get(rig.connect(plain), "/" + '"' * 3000, Host='"}\t\x85' * 200).read()
    wait_until("all are logged", lambda: log.read_text().count("\n") >= 3)
    lines = log.read_text().splitlines()
    first, second, _ = sorted(map(json.loads, lines), key=lambda each: len(each["path"]))
    assert first["path"] == '/a"\\%0a'
    assert first["client"] == "127.0.0.1"
    assert first["method"] == "GET"
    assert second["status"] == 200
    assert second["backend"] == "service_web"
    assert second["time"][-1] == "Z"


def test_reload_deletes_only_the_gateways_old_sockets(rig):
    rig.apply(service(rig.backend()))
    old = (rig.folder / STATS_LINK).resolve(strict=True)
    (other := rig.folder / "sockets/app.sock").touch()
    rig.apply(service(rig.backend(), name="other"))
    assert not old.exists()
    assert other.exists()
