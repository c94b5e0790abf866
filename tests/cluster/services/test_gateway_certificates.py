"""The gateway's certificates from secrets, and the manual's ACME recipe against Pebble on loopback."""

import json
import socket
import ssl
import subprocess
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from tests.cluster.harness.gateway import (
    environment,
    fetch,
    gateway,
    needs,
    self_signed,
    served_certificate,
    server,
    worker_pid,
)
from tests.cluster.services.instances import one_member
from tests.ports import free_port
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), one_member, needs("haproxy", "openssl")]
HOST = "shop.example.com"


def expired(pem):
    key, name = load_pem_private_key(pem.encode(), None), x509.Name.from_rfc4514_string("CN=b.test")
    end = datetime.now(UTC) - timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, end - timedelta(days=1), end)
    return split(pem)[0] + builder.sign(key, None).public_bytes(Encoding.PEM).decode()


def split(pem):
    """The key and the certificate."""
    start = pem.index("-----BEGIN CERT")
    return pem[:start], pem[start:]


def test_secrets_are_swapped_and_an_invalid_one_keeps_the_old(cluster, tmp_path, capfd):
    a, b, new_a, new_b = (self_signed(name) for name in ("a.test", "b.test") * 2)
    (file := tmp_path / "a.pem").write_text(a)
    folder, printed = tmp_path / "gateway", []
    options = ("--cert", file, "--cert-secret", "tls/b", "--dir", folder)

    def is_printed(text):
        printed.extend(capfd.readouterr())
        return text in "".join(printed)

    cluster.settle()
    with cluster.client() as client:
        client.secrets.set("tls/b", b)
        assert cluster.cli("policy", "set", "tls", "--read", "secret:tls/").exit_code == 0
        token = cluster.cli("token", "create", "--role", "viewer", "--policy", "tls").stdout.split()[0]
        with gateway(cluster, *options, RAFTOS_TOKEN=token) as port:
            assert served_certificate(port, "b.test") in b
            wait_until("it has started", lambda: is_printed("Routing to"))
            pid = worker_pid(folder)
            file.write_text(new_a)
            client.secrets.set("tls/b", "A comment\r\n\r\n" + new_b.replace("\n", "\r\n"))
            wait_until("the file is swapped", lambda: served_certificate(port, "a.test") in new_a)
            wait_until("the secret is swapped", lambda: served_certificate(port, "b.test") in new_b)
            for value, reason in [
                (b"\xff", "must contain"),
                (expired(b), "holds an expired"),
                (split(a)[0] + split(b)[1], "is invalid"),
            ]:
                warning = f"(version {client.secrets.set('tls/b', value).version}) {reason}"
                wait_until("it warns", lambda warning=warning: is_printed(warning))
                assert served_certificate(port, "b.test") in new_b
            assert worker_pid(folder) == pid
        with gateway(cluster, *options) as port:
            assert served_certificate(port, "b.test") in new_b
    cluster.kill(*cluster.members)
    with gateway(cluster, *options, "--timeout", "1s") as port:
        assert served_certificate(port, "b.test") in new_b
    assert not any(is_printed(pem.splitlines()[1]) for pem in (a, b, new_a, new_b))


@contextmanager
def pebble(folder, http_port):
    """Yields its directory's URL, the file with its own certificate, and the root that it issues from."""
    acme, management, dns, dns_management = (free_port() for _ in range(4))
    pem = folder / "pebble.pem"
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:127.0.0.1"
    pem.write_bytes(subprocess.check_output([*request.split(), "-keyout", "-"], stderr=subprocess.DEVNULL))
    settings = {
        "listenAddress": f"127.0.0.1:{acme}",
        "managementListenAddress": f"127.0.0.1:{management}",
        "certificate": str(pem),
        "privateKey": str(pem),
        "httpPort": http_port,
    }
    (config := folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
    resolver = ["pebble-challtestsrv", "-defaultIPv4=127.0.0.1", "-defaultIPv6=", f"-dns01=127.0.0.1:{dns}"]
    resolver += ["-http01=", "-https01=", "-tlsalpn01=", f"-management=127.0.0.1:{dns_management}"]
    command = ["/usr/bin/pebble", f"-config={config}", f"-dnsserver=127.0.0.1:{dns}"]
    env = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
    with server(dns, *resolver), server(management, *command, env=env):
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=pem)))
        with opener.open(f"https://127.0.0.1:{management}/roots/0", timeout=30) as response:
            root = response.read().decode()
        yield f"https://127.0.0.1:{acme}/dir", pem, root


@needs("lego", "pebble")
def test_acme_recipe_issues_and_renews_a_certificate(cluster, tmp_path):
    first, renewal = (
        each.text for each in blocks(ROOT / "docs/howto/gateway.md", "sh") if "lego --path" in each.text
    )
    plain, solver, folder = free_port(), free_port(), tmp_path / "lego"
    cluster.settle()
    with (
        pebble(tmp_path, plain) as (directory, pebble_pem, root),
        gateway(cluster, "--cert-secret", "tls/shop", "--redirect-from", f"127.0.0.1:{plain}") as port,
    ):

        def run(text):
            text = text.replace("/var/lib/lego", str(folder)).replace(":8402", f":{solver}")
            text = text.replace(" renew ", " renew --no-random-sleep ")
            # The function sends every call of lego to Pebble.
            script = f'lego() {{ command lego --server {directory} "$@"; }}\n{text}'
            env = environment(cluster, LEGO_CA_CERTIFICATES=str(pebble_pem))
            subprocess.run(["sh", "-ec", script], env=env, check=True, timeout=100)
            return (folder / f"certificates/{HOST}.crt").read_text()

        def is_served(chain):
            with suppress(OSError):
                return served_certificate(port, HOST) in chain
            return False

        assert fetch(plain, host=HOST)[0] == 308
        issued = run(first)
        wait_until("the first certificate is served", lambda: is_served(issued))
        assert run(renewal) == issued
        renewed = run(renewal.replace("--days 30", "--days 9999"))
        assert renewed != issued
        wait_until("the renewed certificate is served", lambda: is_served(renewed))
        with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
            ssl.create_default_context(cadata=root).wrap_socket(connection, server_hostname=HOST).close()
