"""Members find each other after all their addresses have changed while they were stopped."""

import msgspec
import pytest

from raftos.config import Config
from tests.cluster.harness.daemons import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]


def test_members_reconnect_at_their_configured_addresses(cluster: Cluster) -> None:
    cluster.settle()
    with cluster.client() as client:
        client.kv.put("before", "1")
    cluster.stop()
    moved = {each.id: f"127.0.0.{number}:{each.peer_port}" for number, each in enumerate(cluster.members, 2)}
    for member in cluster.members:
        config = msgspec.json.decode(cluster.dev.home(member).config_file.read_bytes(), type=Config)
        voters = tuple(msgspec.structs.replace(each, peer_address=moved[each.id]) for each in config.voters)
        cluster.configure(member, voters=voters, peer_address=moved[member.id], advertised_peer_address=None)
    cluster.start()
    cluster.settle()
    with cluster.client() as client:
        assert client.kv.put("before", "2").version == 2
