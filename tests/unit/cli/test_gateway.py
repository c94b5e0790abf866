"""No free text reaches HAProxy's configuration."""

import pytest

from raftos.errors import InvalidInput
from raftos.state.domains.services import CatalogEntry, Route, ServiceInstance
from raftos_cli.gateway.configuration import CONFIG_FILE, Frontend, render


def rendered(name="web", host="web.test", path="/", address="::1", tls=False):
    instance = ServiceInstance(
        "1", address, port=81, ports={}, node="n1", zone="", region="", version=1, state="healthy", tls=tls
    )
    return render(
        Frontend("127.0.0.1", 80), [CatalogEntry(name, (Route(host, path),), 0, [instance])], None
    ).files()[CONFIG_FILE]


@pytest.mark.parametrize("fields", [{"name": "web\n"}, {"host": "a }"}, {"host": "-f"}, {"path": "/$HOME"}])
def test_invalid_name_or_route_is_rejected(fields):
    with pytest.raises(InvalidInput):
        rendered(**fields)


@pytest.mark.parametrize("fields", [{"address": "::1%a b"}, {"address": "unix@a"}, {"tls": True}])
def test_instance_without_an_ip_address_or_a_client_certificate_is_left_out(fields):
    assert ":81" in rendered()
    assert ":81" not in rendered(**fields)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--redirect-from 127.0.0.1:80", "needs HTTPS"),
        ("--cert-secret a --redirect-from shop.test", "--redirect-from"),
        ("--trusted-proxy 10.0.0.1/8", "--trusted-proxy"),
        ("--trusted-proxy fe80::%a/64", "--trusted-proxy"),
    ],
)
def test_invalid_option_is_named(raftos, options, cause):
    result = raftos("gateway", "run", *options.split())
    assert result.exit_code == 2
    assert cause in result.output
