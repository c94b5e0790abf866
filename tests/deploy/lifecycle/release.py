"""One Helm release, the manual by which it is operated, and the state that it is expected to have."""

import json
import re
import time
from dataclasses import dataclass, replace

from tests.deploy.containers import LAST_RELEASE
from tests.deploy.manual import ALIAS, MEMBERS, down
from tools.markdown import blocks

SETTLE_S = 400
POLL_S = 2
OBSERVATION_S = 30
"""Long enough for a rollout that should not have begun to stop a member."""


@dataclass(frozen=True)
class Revision:
    """What a revision of the release deploys."""

    version: str = LAST_RELEASE
    replicas: int = 3
    size: str = "50Gi"
    has_cold_disks: bool = False
    has_released_chart: bool = True

    @property
    def claims(self):
        return {"data": self.size} | ({"cold": "100Gi"} if self.has_cold_disks else {})


class Release:
    """`pages` is the directory of the manual's operations pages."""

    def __init__(self, cluster, pages):
        self.cluster = cluster
        self._pages = pages
        self.expected = Revision()
        self.history = {}
        """The revisions that were deployed, by number."""

    def documented(self, page, text, language="sh"):
        """Return the page's first code block that contains the text, or else its first such inline code."""
        file = self._pages / page
        codes = [block.text for block in blocks(file, language)] + re.findall(
            r"`([^`\n]+)`", file.read_text()
        )
        matching = [code for code in codes if text in code]
        assert matching, f"{page} has no {text}"
        return matching[0].strip()

    def tried(self, script):
        return self.cluster.tried(f"export HELM_MAX_HISTORY=0\n{ALIAS}\n{script}", self.cluster.folder)

    def run(self, script):
        done = self.tried(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def follow(self, page, text):
        return self.run(self.documented(page, text))

    def read(self, command):
        return json.loads(self.run(f"{command} -o json"))

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in self.read(f"kubectl get pods -l {MEMBERS}")["items"]}

    def _running(self):
        """Return the names of the members' pods that are not being deleted, by uid."""
        every = (pod["metadata"] for pod in self.pods().values())
        return {each["uid"]: each["name"] for each in every if "deletionTimestamp" not in each}

    def _configuration(self):
        members, secret = self.read("kubectl get statefulset/raftos secret/raftos")["items"]
        return members["spec"], secret["data"]

    def change(self, script, broken=None):
        """Run a procedure and return its output. The member `broken` is down during a first attempt.

        That attempt may be rejected, and the procedure must then succeed once the member is back.
        """
        if broken:
            with down(self.cluster, broken):
                done = self._attempt(script, broken)
            print(f"  {'rejected' if done.returncode else 'accepted'} while {broken} was down", flush=True)
            if not done.returncode:
                return done.stdout
            self.settle()
        return self.run(script)

    def _attempt(self, script, broken):
        others = {"raftos-0", "raftos-1", "raftos-2"} - {broken}
        needed = {uid: name for uid, name in self._running().items() if name in others}
        before = self._configuration()
        done = self.tried(script)
        if done.returncode:
            assert broken in done.stdout + done.stderr, done.stderr
            self._recover_from_rejection(before)
        else:
            time.sleep(OBSERVATION_S)
        stopped = [needed[uid] for uid in needed.keys() - self._running().keys()]
        assert not stopped, f"{stopped} stopped while {broken} was down"
        return done

    def rejected(self, script):
        """Run a procedure that must be rejected without a change, and return its output."""
        before = self._configuration()
        done = self.tried(script)
        assert done.returncode != 0, f"not rejected: {script}"
        self._recover_from_rejection(before)
        return done.stdout + done.stderr

    def _recover_from_rejection(self, before):
        assert self._configuration() == before
        if self.read("helm status raftos")["info"]["status"] == "pending-rollback":
            self.run(f"helm rollback raftos {self._deployed()}")

    def _deployed(self):
        (deployed,) = (each for each in self.read("helm history raftos") if each["status"] == "deployed")
        return deployed["revision"]

    def expect(self, **changes):
        """Record a successful Helm command with the clone's chart, and wait for its result."""
        self.expected = replace(self.expected, has_released_chart=False, **changes)
        self.settle()

    def _is_rolled_out(self):
        members = self.read("kubectl get statefulset raftos")
        status = members["status"]
        counts = {status.get(key) for key in ("replicas", "readyReplicas", "updatedReplicas")}
        is_observed = status.get("observedGeneration") == members["metadata"]["generation"]
        return is_observed and counts == {self.expected.replicas}

    def settle(self):
        """Wait for the end of the rollout, and compare the members with what is expected."""
        deadline_s = time.monotonic() + SETTLE_S
        check = "raftos status --check-members"
        while not self._is_rolled_out() or self.tried(check).returncode:
            assert time.monotonic() < deadline_s, self.tried(f"kubectl get pods\n{check}")
            time.sleep(POLL_S)
        nodes = self.read("raftos status")["nodes"]
        versions = [node["version"] for node in nodes if node["role"] not in {"agent", "none"}]
        assert versions == [self.expected.version] * self.expected.replicas
        self.history[self._deployed()] = self.expected
