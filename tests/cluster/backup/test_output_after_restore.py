"""A node's task output from one cluster is never shown in another, which may reuse its task ids."""

import shutil

import pytest

from tests.cluster.harness.daemons import running_cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]


def run_task(cluster, word):
    with cluster.client() as client:
        task = client.tasks.submit(["echo", word]).id
        client.tasks.wait(task)
    return task


def test_output_of_another_cluster_is_not_shown(tmp_path):
    with running_cluster(tmp_path / "old", 1) as old, running_cluster(tmp_path / "new", 1) as new:
        old.start()
        task = run_task(old, "private")
        old.stop()
        [output] = old.directory.rglob(f"output/{task}-1")
        marker = output.parent.with_name("output-clusters.json")
        marker.unlink()  # As a released version leaves it.
        old.start()
        run_task(old, "later")
        assert old.cli("task", "logs", task).stdout == "private\n"
        old.stop()

        new.start()
        run_task(new, "first")
        new.stop()
        [folder] = [path.parent for path in new.directory.rglob(marker.name)]
        shutil.copy(marker, folder)
        for number in range(1, 200):
            shutil.copytree(output, folder / "output" / f"{number}-1", dirs_exist_ok=True)
        new.start()
        task = run_task(new, "public")
        assert int(task) < 200
        assert new.cli("task", "logs", task).stdout == "public\n"
