"""A training job with `--on-disconnect pause` through an outage, a restart of all members and a partition."""

import time

import pytest

from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(600)]

TRAIN = """
import itertools, json, os, random, signal, sys, time

log = open(sys.argv[1], "a", buffering=1)
note = lambda epoch, *_: log.write(f"{os.getpid()} {epoch}\\n")
signal.signal(signal.SIGTERM, note)
signal.signal(signal.SIGCONT, note)
weight = bias = 0.0
for epoch in itertools.count():
    x = random.Random(epoch).random()
    error = weight * x + bias - (3 * x + 1)
    weight, bias = weight - error * x / 2, bias - error / 2
    note(epoch)
    if epoch > 200 and os.path.exists(sys.argv[1] + ".done"):
        break
    time.sleep(0.02)
json.dump([weight, bias], open(os.environ["RAFTOS_RESULT"], "w"))
"""


class Training:
    def __init__(self, cluster, folder, **options):
        self._cluster, self._log = cluster, folder / "epochs"
        self._log.touch()
        (folder / "job").mkdir()
        (script := folder / "job/train.py").write_text(TRAIN)
        with cluster.client(timeout_s=30) as client:
            self._job = client.jobs.submit(script, [str(self._log)], **options).id
            self.wait_for_progress()
            [self.host] = [each for each in cluster.members if each.name == client.tasks.show(self._job).node]
        self.others = [each for each in cluster.members if each is not self.host]

    def epochs(self):
        """The pid and number of each epoch."""
        return [tuple(map(int, line.split())) for line in self._log.read_text().splitlines()]

    def wait_for_progress(self):
        before = len(self.epochs())
        wait_until("the job trains", lambda: len(self.epochs()) > before + 50, 90)

    def assert_frozen(self, *, after_s, for_s):
        time.sleep(after_s)
        before = self.epochs()
        time.sleep(for_s)
        assert self.epochs() == before

    def finish(self):
        self._log.with_suffix(".done").touch()
        with self._cluster.client(timeout_s=30) as client:
            assert client.tasks.wait(self._job).result == pytest.approx([3, 1], abs=0.05)
            return client.tasks.show(self._job)

    def assert_finishes_in_one_process(self):
        self.wait_for_progress()
        assert self.finish().attempt == 1
        epochs = self.epochs()
        assert epochs == [(epochs[0][0], number) for number in range(len(epochs))]


@pytest.fixture
def cluster(networked):
    networked.connect_apis()
    wait_until("level 6", lambda: not networked.cli("task", "defaults", "--on-disconnect", "pause").exit_code)
    return networked


def test_job_keeps_its_process_through_five_minutes_without_a_quorum(cluster, tmp_path):
    training = Training(cluster, tmp_path)
    cluster.kill(*training.others)
    training.assert_frozen(after_s=60, for_s=240)
    cluster.start(*training.others)
    training.assert_finishes_in_one_process()


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_job_keeps_its_process_through_a_staggered_restart_of_all_members(cluster, tmp_path, how):
    training = Training(cluster, tmp_path, lost_after_s=5)
    if how == "stop":
        cluster.dev.stop(cluster.members, keep_tasks=True)
    else:
        cluster.kill(*cluster.members)
    training.assert_frozen(after_s=5, for_s=7)
    cluster.start(*training.others)
    training.assert_frozen(after_s=0, for_s=15)
    assert is_alive(training.epochs()[0][0])
    cluster.start(training.host)
    training.assert_finishes_in_one_process()


def test_partitioned_job_is_replaced_and_writes_nothing_afterwards(cluster, tmp_path):
    training = Training(cluster, tmp_path, lost_after_s=5)
    first, _ = training.epochs()[0]
    for other in training.others:
        cluster.cut(training.host, other)
    wait_until("its successor trains", lambda: training.epochs()[-1][0] != first, 120)
    assert is_alive(first)
    cluster.heal()
    wait_until("the first attempt is killed", lambda: not is_alive(first), 60)
    assert "--on-disconnect pause" in training.finish().attempts[0].reason
    is_successor = [pid != first for pid, _ in training.epochs()]
    assert is_successor == sorted(is_successor)
