"""A node that has volumes is removed only by force, whether it is given by name or by id."""

import pytest

from raftos.errors import Conflict
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_node_with_volumes_is_removed_only_by_force(tmp_path):
    with running_cluster(tmp_path, 2) as cluster:
        cluster.start()
        cluster.settle()
        with cluster.client() as client:
            client.services.run("db", ["sleep", "60"], volumes=["data"], drain_s=0)
            wait_until("the volume is placed", lambda: any(each.node for each in client.volumes.list()), 60)
            client.services.remove("db")
            [volume] = client.volumes.list()
            [holder] = [each for each in client.members.show().items if each.name == volume.node]
            refused = cluster.cli("node", "remove", holder.id, "--yes")
            assert refused.exit_code == Conflict.exit_code
            assert "raftos volume move" in refused.stderr
            for target in (holder.name, holder.id):
                with pytest.raises(Conflict, match=f"only on {holder.name}: data;"):
                    client.members.remove(target)
            with pytest.raises(Conflict, match="volume move"):
                client.machines.forget(holder.name)
            assert len(client.members.show().items) == 2
        cluster.forgive("was removed from the cluster")
        forced = cluster.cli("node", "remove", holder.id, "--yes", "--force")
        assert forced.exit_code == 0, forced.stderr
        assert "these volumes exist only on" in forced.stderr
