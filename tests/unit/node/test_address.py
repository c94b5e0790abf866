"""Which address a member advertises. `tests/network/test_addresses.py` moves real hosts."""

import pytest
from msgspec.structs import replace

from raftos.errors import InvalidInput
from raftos.host import address
from raftos.host.home import Home
from raftos.host.relocation import relocate
from tests.unit.api.harness import members_config

NAT = "203.0.113.7"


@pytest.fixture
def config(tmp_path):
    return replace(
        members_config(tmp_path, ["n1"], "n1"),
        tls=True,
        api_address=":4001",
        peer_address=":4002",
        advertised_endpoint=f"https://{NAT}:8001",
        advertised_peer_address=f"{NAT}:9002",
    )


def test_older_configuration_behind_nat_keeps_its_address(config, tmp_path):
    address.adopt(file := tmp_path / "member.json", config)
    assert not address.is_detected(file, config)
    assert address.follow_host(file, config) == config


def test_edited_or_overridden_address_counts_as_given(config, tmp_path, monkeypatch):
    address.record_origin(file := tmp_path / "member.json", NAT, is_detected=True)
    assert address.is_detected(file, config)
    assert not address.is_detected(file, replace(config, advertised_endpoint="https://db1:4001"))
    monkeypatch.setenv("RAFTOS_ADVERTISED_ENDPOINT", config.effective_endpoint)
    assert not address.is_detected(file, config)


@pytest.mark.parametrize(
    ("given", "endpoint", "peer"),
    [
        ("db1", "db1:8001", "db1:9002"),
        ("db1:5001", "db1:5001", "db1:5002"),
        ("fd00::1", "[fd00::1]:8001", "[fd00::1]:9002"),
        ("[fd00::1]:1", "[fd00::1]:1", "[fd00::1]:2"),
    ],
)
def test_given_address_changes_only_what_is_advertised(config, given, endpoint, peer):
    expected = replace(config, advertised_endpoint=f"https://{endpoint}", advertised_peer_address=peer)
    assert address.advertising(config, given) == expected


def test_unmounted_data_is_not_replaced_by_an_old_local_directory(config, tmp_path):
    (home := tmp_path / "home").mkdir()
    (home / "data").mkdir()
    (home / "secret").touch()
    config = replace(config, data_dir=str(tmp_path / "mnt/data"), secret_file=str(home / "secret"))
    with pytest.raises(InvalidInput):
        relocate(Home(home), config)
    (tmp_path / "mnt/data").mkdir(parents=True)
    assert relocate(Home(home), config) == config
