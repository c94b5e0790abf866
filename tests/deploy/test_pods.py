"""Members in a simulated StatefulSet, while pods are replaced and scaled and volumes are lost.

No acknowledged write may be lost, and all pods that were ever ready must belong to one cluster.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.deploy.statefulset import UNSHARE, Pod, StatefulSet, together
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)
IN_FLIGHT = 64


@pytest.fixture
def running(pods: StatefulSet) -> StatefulSet:
    """The StatefulSet with all pods ready, and with the key `kept` written."""
    pods.scale(pods.replicas)
    pods.wait_ready()
    pods.write("kept", "1")
    return pods


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[StatefulSet]:
    """The StatefulSet from the manifest, with no pods started."""
    if subprocess.run([*UNSHARE, "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs root, or namespaces of users")
    with StatefulSet(tmp_path) as made:
        yield made
    assert len(made.cluster_ids) <= 1


@pytest.mark.nightly
def test_pods_bootstrap_and_return_at_new_addresses(pods: StatefulSet) -> None:
    """Three new pods accept writes, and so do their replacements after all are deleted together."""
    pods.scale(pods.replicas)
    pods.write("a", "1")
    pods.wait_ready()
    assert pods.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    pods.replace(0, 1, 2)
    pods.write("b", "2")
    assert pods.read("a") == "1"
    assert pods.read("b") == "2"


@pytest.mark.nightly
def test_a_rolling_update_fails_no_write(running: StatefulSet) -> None:
    """Each pod is replaced while a client has 64 writes in flight."""
    with running.writers(IN_FLIGHT) as writers:
        running.roll()
    print("rolling update:", writers.found)
    assert writers.found["errors"] == []


@pytest.mark.nightly
def test_pods_recover_from_a_dns_outage(running: StatefulSet) -> None:
    """DNS names can take half a minute to appear after pods start, and members must keep retrying."""
    with running.writers(IN_FLIGHT) as writers:
        running.replace(1)
        with running.unknown_names(5):
            running.replace(0, 1, 2)
        running.wait_ready()
    assert writers.found["errors"] == []


@pytest.mark.nightly
def test_pod_with_a_lost_volume_rejoins(running: StatefulSet) -> None:
    """The first pod, which bootstrapped the cluster, rejoins it and replaces its former self."""
    with running.writers(IN_FLIGHT) as writers:
        running.pods[0].delete()
        running.lose_volume(0)
        running.start(0)
        running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    assert writers.found["errors"] == []


@pytest.mark.nightly
def test_emptied_first_pod_does_not_bootstrap_alone(running: StatefulSet) -> None:
    """While the others are offline, the pod waits and names them. It joins once they return."""
    running.scale(0)
    running.folder.joinpath("raftos-0").rename(running.folder / "lost")
    first = running.start(0)
    wait_until("it names them", lambda: "raftos-1" in first.reason and "raftos-2" in first.reason, limit_s=60)
    running.start(1)
    running.start(2)
    running.wait_ready()
    assert running.read("kept") == "1"


@pytest.mark.nightly
def test_two_lost_volumes_require_manual_recovery(running: StatefulSet) -> None:
    """Two empty pods do not bootstrap, although they are a majority. The third can be recovered."""
    for number in (1, 2):
        running.pods[number].kill()
        running.lose_volume(number)
        running.start(number)
    for number in (1, 2):
        wait_until("it waits", lambda pod=running.pods[number]: "has not admitted" in pod.reason, limit_s=60)  # type: ignore[misc]
    last = running.pods[0]
    last.delete()
    done = last.run("recover", "--config", str(last.volume / "member" / "member.json"), "--yes", "main")
    assert done.returncode == 0, done.stderr
    running.start(0)
    running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    assert running.read("kept") == "1"


@pytest.mark.nightly
def test_scaling_up_down_and_to_zero_keeps_one_cluster(running: StatefulSet) -> None:
    """Scales from 3 to 5 to 3, removing the members first, and then to 0 and back to 3."""
    with running.writers(IN_FLIGHT) as writers:
        running.scale(5)
        running.wait_ready()
        for number in (4, 3):
            done = running.pods[0].run("node", "remove", f"raftos-{number}", "--yes")
            assert done.returncode == 0, done.stderr
        running.scale(3)
        assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    assert writers.found["errors"] == []
    running.scale(0)
    running.scale(3)
    running.wait_ready()
    assert running.read("kept") == "1"


@pytest.mark.nightly
def test_removed_pod_stays_out_until_it_is_replaced(running: StatefulSet) -> None:
    """The restarted container must wait, or a member could never be removed before scaling down."""
    removed = running.pods[2]
    done = running.pods[0].run("node", "remove", "raftos-2", "--yes")
    assert done.returncode == 0, done.stderr
    wait_until("it says so", lambda: "was removed from the cluster" in removed.reason, limit_s=60)
    assert removed.exit_codes == [7]
    assert removed.ask("GET", "/livez")[0] == 200
    assert running.voters() == ["raftos-0", "raftos-1"]
    running.replace(2)
    running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]


@pytest.mark.nightly
def test_pod_removed_while_offline_rejoins(running: StatefulSet) -> None:
    """The offline member was not notified, so the new pod on its volume learns it from the others."""
    running.pods[2].delete()
    done = running.pods[0].run("node", "remove", "raftos-2", "--yes")
    assert done.returncode == 0, done.stderr
    running.start(2)
    running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]


STEPS = ("seat.json", "member.json", "incarnation", "data/identity.json", "data/state")


@pytest.mark.nightly
def test_startup_resumes_after_a_crash_at_each_step(pods: StatefulSet) -> None:
    """Containers are killed after writing each file of STEPS, during both bootstrap and rejoin."""

    def crash_at_each_step(pod: Pod) -> None:
        for file in STEPS:
            pod.crash_at(file)

    pods.restart_s = 0
    pods.scale(pods.replicas)
    together([partial(crash_at_each_step, pod) for pod in pods.pods.values()])
    pods.write("kept", "1")
    pods.wait_ready()
    pods.pods[0].delete()
    pods.lose_volume(0)
    crash_at_each_step(pods.start(0))
    pods.wait_ready()
    assert pods.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    assert pods.read("kept") == "1"


@pytest.mark.nightly
def test_volume_lost_before_its_member_ever_ran_is_replaced(pods: StatefulSet) -> None:
    """The configuration then contains an id that no pod has, and that was never seen alive."""
    pods.scale(pods.replicas)
    pods.pods[0].await_file("member.json")
    for number in (2, 3):  # A bootstrap member, and one that joined later.
        if number == 3:
            pods.start(number).await_file("incarnation")
        pods.pods[number].kill()
        pods.lose_volume(number)
        pods.start(number)
        pods.wait_ready()
        assert pods.voters() == [f"raftos-{each}" for each in range(number + 1)]


@pytest.mark.nightly
def test_bootstrap_waits_for_all_seeds(pods: StatefulSet) -> None:
    """While the third pod cannot be scheduled, the others stay live and report which one is missing."""
    waiting = [pods.start(0), pods.start(1)]
    for pod in waiting:
        wait_until("it names the third", lambda pod=pod: "raftos-2" in pod.reason, limit_s=60)  # type: ignore[misc]
        assert pod.ask("GET", "/livez")[0] == 200
        assert pod.cluster_id == ""
    pods.start(2)
    pods.wait_ready()
    assert {pod.exit_codes == [] for pod in waiting} == {True}


@pytest.mark.nightly
def test_slow_start_is_not_killed_by_probes(running: StatefulSet) -> None:
    """Replaying a long journal can take longer than the liveness probe would allow a running member."""
    running.pods[1].delete()
    started = running.start(1)
    started.pause(8)
    running.wait_ready()
    assert started.exit_codes == []


FULL = "mount -t tmpfs -o size=64k full {0} && { head -c 99999 /dev/zero >{0}/other || true; }"
READ_ONLY = "mount --bind {0} {0} && mount -o remount,bind,ro {0}"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("secret", "mounts", "sentence"),
    [
        ("", "", "the secret file"),
        ("cd" * 32, "", "give all members the same secret file"),
        (None, FULL, "No space left on device"),
        (None, READ_ONLY, "Read-only file system"),
    ],
    ids=["no secret", "another secret", "full", "read-only"],
)
def test_permanent_startup_error_exits_with_a_one_line_message(
    running: StatefulSet, secret: str | None, mounts: str, sentence: str
) -> None:
    """`kubectl describe pod` shows the last log line. The other members keep serving."""
    if secret is not None:
        running.write_secret(secret)
    running.pods[2].delete()
    running.lose_volume(2)
    pod = running.start(2, mounts.replace("{0}", str(running.pods[2].volume)))
    wait_until("it ended", lambda: pod.exit_codes, limit_s=60)
    assert pod.exit_codes[0] == 1
    assert pod.last_words.startswith("raftos: ")
    assert sentence in pod.last_words
    running.write("kept", "2")


@pytest.mark.nightly
def test_commands_in_a_pod_need_no_login(running: StatefulSet) -> None:
    """`kubectl exec raftos-1 -- raftos status`: the secret file is the credential."""
    for words in (("status",), ("kv", "get", "kept"), ("node", "ls")):
        done = running.pods[1].run(*words)
        assert done.returncode == 0, done.stderr
