"""What the etcd gateway reports about the members: addresses, status and health."""

from urllib.parse import urlsplit

import msgspec
import pytest

from raftos.api.http.connection import Request
from raftos.config import Config, validate
from raftos.errors import StartupError
from raftos.node.hostnames import certificate_names
from tests.unit.api.harness import run
from tests.unit.gateways.etcd_harness import call_ok, gateway_of
from tests.unit.gateways.grpc_client import framed, listening


def config_with(**settings):
    required = {each.name: "x" for each in msgspec.structs.fields(Config) if each.required}
    addresses = {"api_address": "db1:4001", "peer_address": "db1:4002", "voters": (), "tls": True}
    return Config(**required | addresses | settings)


@pytest.mark.parametrize(
    ("listen", "advertised", "expected"),
    [
        ("127.0.0.1:2379", None, "https://127.0.0.1:2379"),
        ("[fd00::7]:2379", None, "https://[fd00::7]:2379"),
        ("0.0.0.0:2379", None, "https://db1:2379"),
        ("[::]:2379", None, "https://db1:2379"),
        (":2379", "https://etcd.example:12379", "https://etcd.example:12379"),
    ],
)
def test_advertised_url_is_in_the_certificate(listen, advertised, expected):
    config = config_with(etcd_listen=listen, advertised_etcd_endpoint=advertised)
    assert config.effective_etcd_endpoint == expected
    assert urlsplit(expected).hostname in certificate_names(config)


@pytest.mark.parametrize(
    "url",
    ["db1:2379", "https://db1", "https://0.0.0.0:1", "https://db1:1/v3", "https://a b:1", "https://[:1",
     "https://db1:99999", "https://u@db1:1", "https://a:1,https://b:1", "https://*.db:1", "https://::1:1"],
)  # fmt: skip
def test_unusable_advertised_url_is_rejected(url):
    with pytest.raises(StartupError, match="advertised_etcd_endpoint"):
        validate(config_with(advertised_etcd_endpoint=url))


def test_member_list_is_complete_before_any_announcement(tmp_path):
    async def scenario(api):
        for member in api.members.values():
            await member.register()
        for gateway in [gateway_of(api, name) for name in api.members]:
            listed = await call_ok(gateway, "/v3/cluster/member/list", {})
            assert [each["name"] for each in listed["members"]] == ["n1", "n2", "n3"]

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_status_of_an_empty_cluster(tmp_path):
    async def scenario(api):
        gateway = gateway_of(api)
        status = await call_ok(gateway, "/v3/maintenance/status", {})
        assert int(status["dbSize"]) >= int(status["dbSizeInUse"]) > 0
        assert (await call_ok(gateway, "/v3/auth/status", {}))["enabled"]
        async with listening(api) as listener:
            client = await listener.connect()
            await client.send(stream := client.start("Auth/AuthStatus"), framed("Nothing"), end=True)
            assert (await client.receive(stream, "AuthStatusResponse")).enabled
        request = Request("POST", "/v3/auth/status", headers={b"host": b"localhost:1"})
        response = await gateway_of(api, is_open=True).answer(request)
        assert set(msgspec.json.decode(response.body)) == {"header", "authRevision"}

    run(tmp_path, scenario)


def test_corrupt_member_is_live_but_not_ready(tmp_path):
    async def scenario(api):
        gateway = gateway_of(api)

        async def statuses():
            paths = ("/livez", "/readyz", "/health")
            return [(await gateway.answer(Request("GET", path))).status for path in paths]

        assert await statuses() == [200, 200, 200]
        api.member.distrust("its state is damaged")
        assert await statuses() == [200, 503, 503]

    run(tmp_path, scenario, names=["n1", "n2", "n3"])
