"""Load: checked service instances that are started, updated and removed."""

from tests.cluster.services.instances import WEB, settle


def run(cluster, count):
    options = {"replicas": max(1, count // 2), "drain_s": 0, "min_healthy_s": 0, "needs": {"cpu": 0}}
    with cluster.client(timeout_s=30) as client:
        services = client.services
        settle(
            client, services.run("web", WEB, ports=["http"], check="http:/", check_timeout_s=30, **options)
        )
        updated = settle(client, services.update("web", ["sleep", "600"], check="true"))
        assert updated.updated == options["replicas"]
        assert settle(client, services.remove("web")) is None
