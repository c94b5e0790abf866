"""`$RAFTOS_CHECKPOINT` on real daemons."""

import json

import pytest

from tests.trees import write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]


@pytest.mark.parametrize("access", ["user", "none"])
def test_checkpoint_is_stored_on_failure_but_not_after_a_kill(node, access):
    script = """
        cd $RAFTOS_CHECKPOINT
        case $RAFTOS_TASK_ATTEMPT in
            1) mkdir a empty; echo 'echo 1' > a/w; chmod +x a/w; ln -s a latest; exit 1;;
            2) echo torn > a/w; kill -9 $$;;
            3) [ -d empty ] && latest/w > $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "2", "--access", access, "-o", "json")
    done = json.loads(ran.stdout)
    assert (ran.exit_code, done["result"], done["where"]["launcher_v2"]) == (0, 1, "yes"), ran.stdout
    with node.client() as client:
        folder = f"{client.jobs.folder(done['id'])}/{done['id']}/1/checkpoint"
        assert client.files.status(folder).keep_ms == 0


def test_checkpoint_that_is_saved_on_the_stop_signal_is_stored(node):
    script = """
        cp $RAFTOS_CHECKPOINT/n $RAFTOS_RESULT && exit
        trap 'echo 7 > $RAFTOS_CHECKPOINT/n; exit 0' TERM
        sleep 200 & wait
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "1", "--time-limit", "5s", "-o", "json")
    assert (ran.exit_code, json.loads(ran.stdout)["result"]) == (0, 7)
