"""Services with `--tls` on real daemons."""

import asyncio
import json
import socket
import ssl
import sys
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import psutil
import pytest

from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.errors import Denied
from raftos.rpc.services import SIGN_INSTANCE, SignInstance
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.cluster.harness.gateway import RAFTOS, fetch, gateway, needs, no_failed_request
from tests.cluster.services.instances import QUICK, one_member, settle
from tests.waiting import wait_until
from tools.markdown import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), one_member]
APP = ROOT / "docs/examples/web_service.py"


def tls_folder(client):
    return Path(psutil.Process(client.services.call("web")[0]["pid"]).environ()["RAFTOS_TLS_DIR"])


@needs("haproxy")
def test_services_and_the_gateway_use_mutual_tls(cluster, tmp_path):
    cluster.settle()
    with cluster.client() as client:
        services, seen = client.services, tmp_path / "seen"
        settle(
            client,
            services.run("web", [sys.executable, str(APP)], routes=["web.test"], **QUICK | {"drain_s": 5}),
        )
        with gateway(cluster) as port, no_failed_request(port):
            [instance] = settle(client, services.update("web", tls=True)).instances
            assert json.loads(fetch(port)[1])["caller"].startswith("spiffe://")
        command = ["sh", "-c", f"{RAFTOS} service call web > {seen}; exec sleep 200"]
        settle(client, services.run("front", command, tls=True, access="viewer", check=f"test -s {seen}"))
        assert json.loads(seen.read_text())[0]["caller"].endswith("/service/front")
        command = [str(RAFTOS), "gateway", "run", f"--listen=127.0.0.1:{port}"]
        settle(
            client,
            services.run(
                "gateway", command, ports=[f"http={port}"], tls=True, access="viewer", min_healthy_s=0
            ),
        )
        assert json.loads(fetch(port)[1])["caller"].endswith("/service/gateway")
        anonymous = ssl.create_default_context(cadata=services.tls_identity().roots)
    anonymous.check_hostname = False
    with closing(HTTPSConnection(instance.endpoint, context=anonymous, timeout=30)) as connection:
        connection.connect()
        with pytest.raises((ssl.SSLError, ConnectionError)):
            connection.sock.recv(1)
    with client_of_token(cluster, new_token(cluster, "reader", "viewer")) as viewer, pytest.raises(Denied):
        viewer.services.call("web")


def test_due_certificate_is_renewed_and_reloaded_after_a_daemon_restart(cluster):
    cluster.settle()
    with cluster.client(timeout_s=30) as client:
        [instance] = settle(
            client, client.services.run("web", script=APP, tls=True, reload_signal="HUP", **QUICK)
        ).instances
        context, folder = client.services.tls_identity().client_context(), tls_folder(client)

        def served():
            with (
                socket.create_connection((instance.address, instance.port), 30) as plain,
                context.wrap_socket(plain, server_hostname="web.service.raftos") as secure,
            ):
                return secure.getpeercert()["serialNumber"]

        before = served()
        cluster.dev.stop(cluster.members, keep_tasks=True)
        (own := folder / ".identity").chmod(0o600)
        own.write_text(json.dumps(json.loads(own.read_text()) | {"issued_s": 0}))
        cluster.start()
        wait_until("it serves a new certificate", lambda: served() != before, 90)
        assert client.services.wait("web").instances == [instance]
        settle(client, client.services.remove("web"))
        assert not folder.exists()


@needs_root
def test_key_on_an_agent_belongs_to_the_instance_alone(cluster, tmp_path):
    cluster.settle()
    with (
        isolated_agent(cluster, tmp_path / "agent"),
        client_of_token(cluster, new_token(cluster, "owner")) as owner,
    ):
        [instance] = settle(
            owner, owner.services.run("web", ["/usr/bin/python3", "-c", APP.read_text()], tls=True, **QUICK)
        ).instances
        folder = tls_folder(owner)
        key = (folder / "key.pem").stat()
        assert folder.stat().st_uid == 0
        assert key.st_uid > 0
        assert key.st_mode & 0o777 == 0o400
        other = Core(
            Target((cluster.members[0].endpoint,), new_token(cluster, "other", "agent")),
            timeout_s=30,
            attempt_timeout_s=30,
        )
        with pytest.raises(Denied, match="only the node"):
            asyncio.run(request_certificate(other, instance))
        settle(owner, owner.services.remove("web"))


async def request_certificate(core, instance):
    try:
        await core.ask(SIGN_INSTANCE, SignInstance(int(instance.id), ""))
    finally:
        await core.close()
