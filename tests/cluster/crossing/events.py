"""The table's rows. Each happens to a `Row` whose work is running, and leaves the cluster whole again."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from raftos.levels import LEVEL
from tests.cluster.crossing.broken_node import broken_node
from tests.cluster.crossing.compute_work import Training
from tests.cluster.crossing.packet_filter import first_two_cut_off, prepare_sides
from tests.cluster.crossing.secret_rotation import rotated_secret
from tests.cluster.crossing.token_events import (
    expired_token,
    removed_admin,
    rotated_token,
    use_personal_token,
)
from tests.compat.releases import CURRENT
from tests.waiting import wait_until

CHECK_MEMBERS = "status --check-members"


@dataclass(frozen=True)
class Event:
    happen: Callable
    loses_quorum: bool = False
    loses_two_replicas: bool = False
    loses_agent: bool = False
    prepare: Callable | None = None
    """It is called like `happen`, before the work starts."""

    @property
    def name(self):
        return self.happen.__name__


def crashed_leader(site, row):
    leader = row.leader()
    site.admin("dev crash leader")
    row.wait_for_progress("without the leader")
    site.restart(leader)


def crashed_agent(site, row):
    agent = row.training_node()
    site.admin(f"dev crash {agent}")
    row.wait_for_progress("without the agent")
    site.restart(agent)


def partition(site, row):
    """The minority has the leader, and an agent with work."""
    site.admin(f"dev partition leader,{row.training_node()}")
    time.sleep(row.random.uniform(15, 75))  # Jobs are replaced after a minute, and services after half.
    row.wait_for_progress("during the partition")
    site.admin("dev heal")


def minute_without_quorum(site, row):
    lost = row.random.sample(site.members, site.size // 2 + 1)
    for name in lost:
        site.admin(f"dev crash {name}")
    time.sleep(60)
    for name in lost:
        site.restart(name)


def _restart_all(site, row, members):
    attempts = row.long_attempts()
    for name in members:
        site.wait_for(CHECK_MEMBERS)
        site.restart(name)
    for name in site.agents:
        site.restart(name)
    row.wait_for_progress("after the restarts")
    assert row.long_attempts() == attempts, "running work was restarted"


def rolling_restart(site, row):
    _restart_all(site, row, row.random.sample(site.members, site.size))


def upgrade(site, row):
    """The site starts in the last release if this row is selected."""
    assert row.client.status().level < LEVEL
    site.installation = CURRENT
    leader = row.leader()
    _restart_all(site, row, sorted(site.members, key=lambda name: name == leader))
    wait_until("the level is enabled", lambda: row.client.status().level == LEVEL, 60)


def drain(site, row):
    """The service moves, and the jobs finish where they are."""
    agent = row.service_node()
    site.admin(f"node drain {agent}")
    row.callback(site.admin, f"node undrain {agent}")
    wait_until("the service has moved", lambda: row.service_node() not in {agent, None}, 90)
    row.callback(site.admin, f"node drain {agent} --wait --wait-timeout 1m")


def replaced_member(site, row):
    dead = row.random.choice(site.members)
    site.admin(f"dev crash {dead}")
    site.admin("dev add --timeout 90")
    site.admin(f"dev remove {dead} --yes --timeout 90")


def preemption(site, row):
    """Only the training job reserves memory, so a task that needs all of it displaces that job."""
    for _ in range(2):
        agent = row.training_node()
        memory = row.client.machines.show(agent).capacity["memory"]
        site.run("ann", f"task submit --wait --node {agent} --cpu 0.1 --memory {memory}B -- true")
        row.wait_for_progress("after a preemption")
    training = row.work[Training]
    wait_until("it has resumed twice", lambda: len(training.starts.read_text().split()) == 3)
    [job] = row.client.tasks.submissions(name=training.name)
    assert row.client.jobs.checkpoint(job.id).lost_attempts == []


UPGRADE = Event(upgrade)
TWO_CUT_OFF = Event(first_two_cut_off, loses_two_replicas=True, prepare=prepare_sides)
"""It needs five members."""
EVENTS = (
    Event(crashed_leader),
    Event(crashed_agent, loses_agent=True),
    Event(partition, loses_agent=True),
    Event(minute_without_quorum, loses_quorum=True),
    Event(rolling_restart),
    Event(rotated_secret),
    Event(rotated_token, prepare=use_personal_token),
    Event(expired_token),
    Event(removed_admin),
    Event(drain),
    Event(broken_node),
    Event(preemption),
    Event(replaced_member),
)
