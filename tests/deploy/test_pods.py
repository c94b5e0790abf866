"""Members under a StatefulSet, whatever Kubernetes does to their pods.

In the end nothing that was acknowledged is lost, and all that ever served belong to one cluster.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.deploy.statefulset import UNSHARE, Pod, StatefulSet, together, wait_until

pytestmark = pytest.mark.timeout(300)
IN_FLIGHT = 64


@pytest.fixture
def running(pods: StatefulSet) -> StatefulSet:
    """The same, with all its pods ready and something to lose."""
    pods.scale(pods.replicas)
    pods.wait_ready()
    pods.write("kept", "1")
    return pods


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[StatefulSet]:
    """The StatefulSet of the manifest, without any pod."""
    if subprocess.run([*UNSHARE, "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs root, or namespaces of users")
    with StatefulSet(tmp_path) as made:
        yield made
    assert len(made.cluster_ids) <= 1


def test_pods_begin_a_cluster_and_come_back_under_new_addresses(pods: StatefulSet) -> None:
    """Three empty ones take writes within seconds; all deleted at once, so do those in their places."""
    pods.scale(pods.replicas)
    first_s = pods.write("a", "1")
    pods.wait_ready()
    assert pods.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    pods.replace(0, 1, 2)
    again_s = pods.write("b", "2")
    assert (pods.read("a"), pods.read("b")) == ("1", "2")
    print(f"first write after {first_s:.1f} s, all deleted: again after {again_s:.1f} s")


@pytest.mark.nightly
def test_a_rolling_update_fails_no_write(running: StatefulSet) -> None:
    """Each pod is replaced while a program has 64 writes in flight; it sees no error, and no long pause."""
    with running.writers(IN_FLIGHT) as writers:
        running.roll()
    print("rolling update:", writers.found)
    assert writers.found["errors"] == []


@pytest.mark.nightly
def test_all_pods_come_back_although_no_name_is_known_for_a_while(running: StatefulSet) -> None:
    """Names may be unknown for half a minute after pods have started; nobody gives up meanwhile."""
    with running.writers(IN_FLIGHT) as writers:
        running.replace(1)
        with running.unknown_names(5):
            running.replace(0, 1, 2)
        running.wait_ready()
    assert writers.found["errors"] == []


@pytest.mark.nightly
def test_a_lost_volume_is_filled_again_by_the_others(running: StatefulSet) -> None:
    """The first pod, which once began the cluster, joins the one there is in the place of who it was."""
    with running.writers(IN_FLIGHT) as writers:
        running.pods[0].delete()
        running.lose_volume(0)
        running.start(0)
        running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    assert writers.found["errors"] == []


@pytest.mark.nightly
def test_an_emptied_first_pod_begins_no_cluster_while_it_is_alone(running: StatefulSet) -> None:
    """All others are away: it waits and names them. They come back with the data, and it joins them."""
    running.scale(0)
    running.folder.joinpath("raftos-0").rename(running.folder / "lost")
    first = running.start(0)
    wait_until("it names them", lambda: "raftos-1" in first.reason and "raftos-2" in first.reason)
    running.start(1)
    running.start(2)
    running.wait_ready()
    assert running.read("kept") == "1"


@pytest.mark.nightly
def test_with_two_volumes_lost_a_person_decides(running: StatefulSet) -> None:
    """Two empty pods begin nothing, although a majority. The third has the data and may go on alone."""
    for number in (1, 2):
        running.pods[number].kill()
        running.lose_volume(number)
        running.start(number)
    for number in (1, 2):
        wait_until("it waits", lambda pod=running.pods[number]: "has not admitted" in pod.reason)  # type: ignore[misc]
    last = running.pods[0]
    last.delete()
    done = last.run("recover", "--config", str(last.volume / "member" / "member.json"), "--yes", "main")
    assert done.returncode == 0, done.stderr
    running.start(0)
    running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]
    assert running.read("kept") == "1"


@pytest.mark.nightly
def test_scaled_up_and_down_and_to_nothing_it_stays_one_cluster(running: StatefulSet) -> None:
    """3 -> 5 -> 3, with members removed first, then 3 -> 0 -> 3."""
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
def test_a_removed_pod_stays_out_and_a_new_one_on_its_volume_joins(running: StatefulSet) -> None:
    """Its container is started again at once, and waits: or nobody could remove a member before scaling."""
    removed = running.pods[2]
    done = running.pods[0].run("node", "remove", "raftos-2", "--yes")
    assert done.returncode == 0, done.stderr
    wait_until("it says so", lambda: "was removed from the cluster" in removed.reason)
    assert removed.exit_codes == [7]
    assert removed.ask("GET", "/livez")[0] == 200
    assert running.voters() == ["raftos-0", "raftos-1"]
    running.replace(2)
    running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]


@pytest.mark.nightly
def test_a_pod_removed_while_it_was_away_joins_anew(running: StatefulSet) -> None:
    """Nobody could tell it; the new pod on its old volume learns it from the others."""
    running.pods[2].delete()
    done = running.pods[0].run("node", "remove", "raftos-2", "--yes")
    assert done.returncode == 0, done.stderr
    running.start(2)
    running.wait_ready()
    assert running.voters() == ["raftos-0", "raftos-1", "raftos-2"]


STEPS = ("seat.json", "incarnation", "member.json", "data/identity.json", "data/state")


@pytest.mark.nightly
def test_a_start_that_is_cut_short_anywhere_is_gone_on_with(pods: StatefulSet) -> None:
    """Each container ends as soon as it has written each of these: at the first start, and to join again."""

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
def test_a_volume_that_is_lost_before_its_member_ever_ran_is_replaced(pods: StatefulSet) -> None:
    """The cluster counts with an id that nobody has any more, and that was never seen alive."""
    pods.scale(pods.replicas)
    pods.pods[0].await_file("member.json")
    for number in (2, 3):  # One of the founders, and one that was let in later.
        if number == 3:
            pods.start(number).await_file("incarnation")
        pods.pods[number].kill()
        pods.lose_volume(number)
        pods.start(number)
        pods.wait_ready()
        assert pods.voters() == [f"raftos-{each}" for each in range(number + 1)]


@pytest.mark.nightly
def test_no_cluster_begins_before_all_its_seeds_are_there(pods: StatefulSet) -> None:
    """The third pod cannot be scheduled: the others are alive, and say for whom they wait."""
    waiting = [pods.start(0), pods.start(1)]
    for pod in waiting:
        wait_until("it names the third", lambda pod=pod: "raftos-2" in pod.reason)  # type: ignore[misc]
        assert pod.ask("GET", "/livez")[0] == 200
        assert pod.cluster_id == ""
    pods.start(2)
    pods.wait_ready()
    assert {pod.exit_codes == [] for pod in waiting} == {True}


@pytest.mark.nightly
def test_a_long_start_is_left_alone(running: StatefulSet) -> None:
    """Nothing answers while a long journal is read, for longer than a running member would be given."""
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
def test_whatever_waiting_does_not_mend_ends_with_one_sentence(
    running: StatefulSet, secret: str | None, mounts: str, sentence: str
) -> None:
    """`kubectl describe pod` shows the last line; the others go on."""
    if secret is not None:
        running.write_secret(secret)
    running.pods[2].delete()
    running.lose_volume(2)
    pod = running.start(2, mounts.replace("{0}", str(running.pods[2].volume)))
    wait_until("it ended", lambda: pod.exit_codes)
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
