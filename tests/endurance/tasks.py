"""Load: tasks that print, fail, cannot start and get cancelled."""

from tests.waiting import wait_until

NEEDS = {"cpu": 250}
CANCELLED_AT_ONCE = 20
KINDS = (
    # Percent of the load, command, final state. The remainder is cancelled.
    (50, ["echo", "x"], "succeeded"),
    (15, ["sh", "-c", "seq 2000; mkdir d; touch d/left; echo [1] >$RAFTOS_RESULT"], "succeeded"),
    (15, ["sh", "-c", "sleep 600 & echo failed >&2; exit 3"], "failed"),
    (5, ["sh", "-c", "echo not-json >$RAFTOS_RESULT"], "succeeded"),
    (5, ["no-such-command"], "failed"),
)


def run(cluster, count):
    left = count
    with cluster.client(timeout_s=30) as client:
        for percent, argv, state in KINDS:
            size = max(1, count * percent // 100)
            left -= size
            array = client.tasks.submit(argv, count=size, needs=NEEDS).id
            _expect(client, array, {state: size})
            assert list(client.tasks.logs(f"{array}.1")) or argv == ["no-such-command"]
        for done in range(0, left, CANCELLED_AT_ONCE):
            _cancel_running(client, min(CANCELLED_AT_ONCE, left - done))


def run_one(client, node):
    _expect(client, client.tasks.submit(["true"], count=1, where={"node": node}).id, {"succeeded": 1})


def _cancel_running(client, size):
    array = client.tasks.submit(["sh", "-c", "echo x; sleep 600"], count=size, needs=NEEDS).id
    wait_until(f"task {array}.1 prints", lambda: list(client.tasks.logs(f"{array}.1")))
    client.tasks.cancel(array)
    _expect(client, array, {"cancelled": size})


def _expect(client, array, states):
    ended = {"succeeded", "failed", "cancelled"}
    wait_until(f"array {array} ends", lambda: client.tasks.show(array).state in ended, limit_s=180)
    found = client.tasks.show(array).states
    assert found == states, f"array {array}: expected {states}, found {found}"
