"""The data and work of an old release's cluster, which an upgrade with all members stopped must keep."""

import json
from collections.abc import Callable

from raftos.levels import MIN_LEVEL, VERSION
from tests.waiting import wait_until

OLD_RELEASE = "0.9.0"
REFUSAL = f"needs level {MIN_LEVEL}"
SERVICE = "db"
NUMBERS = "seq 300000"
"""Its output has several chunks."""
COUNT_STARTS = "cd $RAFTOS_VOLUME_DATA; echo >> starts; echo starts=$(wc -l < starts); exec sleep infinity"


class OldCluster:
    """`run` runs a shell script in which `raftos` calls the cluster as an admin, and returns its output."""

    def __init__(self, run: Callable[[str], str]) -> None:
        self._run = run
        self._digest = ""

    def fill(self, node: str) -> None:
        """Store files, and start a trigger, and a service whose volume is on `node`."""
        assert self.versions() == {OLD_RELEASE}
        self._digest = self._run(f"{NUMBERS} | sha256sum")
        self._run(
            f"{NUMBERS} | raftos fs put - /old/numbers\n"
            "echo first | raftos fs put - /old/note\n"
            "echo second | raftos fs put - /old/note\n"
            f"raftos service run {SERVICE} --node {node} --cpu 0.1 --volume data --wait "
            f"-- sh -c '{COUNT_STARTS}'\n"
            "raftos trigger add tick --cron '*/20 * * * * *' --cpu 0.1 -- true"
        )
        wait_until("the trigger has run", self._succeeded_runs, limit_s=120, poll_s=2)
        assert self._starts() == 1

    def versions(self) -> set[str]:
        return {node["version"] for node in self._query("status")["nodes"]}

    def check_upgraded(self) -> None:
        """Every node is upgraded, the files are whole, the volume has its data, and the trigger fires."""
        wait_until("all nodes are upgraded", lambda: self.versions() == {VERSION}, limit_s=120, poll_s=2)
        assert self._run("raftos fs cat /old/numbers | sha256sum") == self._digest
        assert self._run("raftos fs cat /old/note") == "second\n"
        assert self._run("raftos fs cat /old/note --version 1") == "first\n"
        self._run("raftos fs fsck --deep")
        wait_until(
            "the service has started again on its data", lambda: self._starts() > 1, limit_s=180, poll_s=2
        )
        earlier = {run["task"] for run in self._query("trigger show tick")["runs"]}
        wait_until("the trigger runs again", lambda: self._succeeded_runs() - earlier, limit_s=120, poll_s=2)
        self._run("raftos status --check-members")

    def _query(self, command: str):
        return json.loads(self._run(f"raftos {command} -o json"))

    def _succeeded_runs(self) -> set[str]:
        return {
            run["task"] for run in self._query("trigger show tick")["runs"] if run["state"] == "succeeded"
        }

    def _starts(self) -> int:
        """Return how many starts the newest instance has found in its volume."""
        lines = self._run(f"raftos service logs {SERVICE} || true").splitlines()
        return max((int(line.partition("starts=")[2]) for line in lines if "starts=" in line), default=0)
