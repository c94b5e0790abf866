"""Addresses that clients are given are those at which they reached the cluster."""

import json

import pytest
from click.testing import CliRunner
from dns import message, query, rcode

from raftos_cli.main import root
from tests.cluster.harness.daemons import running_cluster
from tests.ports import free_port


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """One member with TLS, and with DNS on all addresses."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTOS_DEV_TLS", "1")
        dns_port = free_port()
        with running_cluster(tmp_path_factory.mktemp("secure"), 1) as made:
            made.configure(made.members[0], dns_listen=f":{dns_port}")
            made.start()
            made.settle()
            yield made, dns_port


# 127.1 is the loopback address too, but the certificate does not list it.
@pytest.mark.parametrize(("used", "printed"), [("localhost", "localhost"), ("127.1", "127.0.0.1")])
def test_s3_endpoint_is_the_one_that_was_used(secure, tmp_path, used, printed):
    cluster, _ = secure
    port = cluster.members[0].api_port
    variables = {"RAFTOS_HOME": str(tmp_path / "new"), "RAFTOS_TOKEN": cluster.dev.context().token}
    words = ["token", "show", "--s3", "-o", "json", "--endpoint", f"https://{used}:{port}"]
    result = CliRunner().invoke(root, words, env=variables)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["AWS_ENDPOINT_URL_S3"] == f"https://{printed}:{port}"


def test_dashboard_url_is_the_one_that_was_used(tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTOS_DEV_TLS", raising=False)
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        used = cluster.members[0].endpoint.replace("127.0.0.1", "localhost")
        monkeypatch.setenv("RAFTOS_TOKEN", cluster.dev.context().token)
        assert cluster.cli("dashboard", "--print", "--endpoint", used).stdout.startswith(f"{used}/#enter=")


def test_dns_replies_from_the_queried_address(secure):
    _, port = secure
    # dnspython, like every resolver, rejects a reply from another address.
    reply = query.udp(message.make_query("missing.service.raftos", "A"), "127.0.0.9", timeout=10, port=port)
    assert reply.rcode() == rcode.NXDOMAIN
