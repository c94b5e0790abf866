"""The table's row for a node that lacks a mount."""

import json

from tests.cluster.crossing.compute_work import SMALL, Array
from tests.waiting import wait_until

COUNT = 200


def broken_node(site, row):
    """An array needs the mount. All other work keeps using the node."""
    attempts = row.long_attempts()
    broken = row.training_node()
    healthy = min(set(site.agents) - {broken})
    # A member that an earlier row has added takes users' tasks too.
    others = ",".join(sorted({*site.members, *site.agents} - {broken, healthy}))
    outside = row.work[Array]
    outside.write(f"mount-{healthy}", "")
    script = outside.write(
        "read.sh",
        f"cd {outside.folder}; cat mount-$RAFTOS_TASK_NODE || exit 1; until [ -e seen ]; do sleep 1; done",
    )
    options = f"{SMALL} --count {COUNT} --parallel 6 --retries 1 --exclude-node {others}"
    array = site.run("ann", f"task submit {options} -o name -- sh {script}").stdout.strip()

    def is_reported():
        warnings = json.loads(site.admin("status -o json"))["warnings"]
        return ("TASKS_FAILING", broken) in [(each["alarm"], each["node"]) for each in warnings]

    wait_until("the status names the node", is_reported, 60)
    wait_until(
        "the array names it", lambda: f"avoids {broken}" in site.run("ann", f"task show {array}").stdout
    )
    site.wait_for("status --check")
    job = outside.write("node.sh", "echo $RAFTOS_TASK_NODE")
    assert site.run("ann", f"run {job} {SMALL} --exclude-node {healthy},{others}").stdout.split() == [broken]
    outside.write("seen", "")
    assert row.client.tasks.wait(array, timeout_s=240).states == {"succeeded": COUNT}
    wait_until("the warning has ended", lambda: not is_reported(), 60)
    assert attempts <= row.long_attempts(), "running work was restarted"
