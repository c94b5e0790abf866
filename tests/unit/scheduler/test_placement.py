"""Which task goes where: the planners over a board that follows the events of a real machine."""

from __future__ import annotations

from itertools import chain

from raftos.rpc.agents import MAX_HELD
from raftos.scheduler import placement, stealing
from raftos.scheduler.cache import FAILED_STARTS, REST_MS
from raftos.state.domains import agents, tasks
from raftos.state.domains.tasks import Ending, Spec, task_of
from tests.unit.scheduler.planned import Cluster


def test_tasks_spread_over_the_emptiest_nodes(cluster: Cluster) -> None:
    """By the share that is in use, so a large node gets more."""
    cluster.node("large", cores=4)
    cluster.node("small", cores=1)
    name = cluster.submit(count=4)
    placed = cluster.round()
    assert {node: len(names) for node, names in placed.items()} == {"large": 3, "small": 1}
    assert sorted(chain(*placed.values())) == [f"{name}.{number}" for number in range(1, 5)]


def test_a_node_is_given_its_share_in_one_round(cluster: Cluster) -> None:
    """However many rounds it takes: each node has to be told of each round in which it is given something."""
    for number in range(10):
        cluster.node(f"n{number}", cores=20)
    cluster.submit(count=100)
    placed = placement.plan(cluster.board, cluster.now_ms, most=50)
    assert [len(each.tasks) for each in placed] == [10] * 5


def test_the_highest_priority_goes_first_until_others_have_waited_for_long(cluster: Cluster) -> None:
    """One step for each minute."""
    old = cluster.submit(priority=10)
    cluster.now_ms += 5 * placement.AGEING_MS
    cluster.submit(priority=14)
    high = cluster.submit(priority=90)
    cluster.node("n1", cores=2)
    assert cluster.round() == {"n1": [high, old]}


def test_a_large_task_is_not_starved_by_small_ones(cluster: Cluster) -> None:
    """Once it has waited for a while, what becomes free is kept for it."""
    cluster.node("n1", cores=2)
    first = cluster.submit(count=2)
    cluster.round()
    large = cluster.submit(Spec(("true",), needs={"cpu": 2_000}), priority=60)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    cluster.submit(count=9)
    cluster.end("n1", f"{first}.1", exit_code=0)
    assert cluster.round() == {}
    cluster.end("n1", f"{first}.2", exit_code=0)
    assert cluster.round() == {"n1": [large]}


def test_what_belongs_together_is_placed_at_once_or_not_at_all(cluster: Cluster) -> None:
    """Three do not fit, so none is placed, and others may go first."""
    cluster.node("n1", cores=2)
    group = cluster.submit(count=3, together=3)
    single = cluster.submit()
    assert cluster.round() == {"n1": [single]}
    cluster.node("n2", cores=2)
    placed = cluster.round()
    assert sorted(chain(*placed.values())) == [f"{group}.{number}" for number in (1, 2, 3)]


def test_a_retry_goes_to_another_node_where_there_is_one(cluster: Cluster) -> None:
    """And back to the same if there is none."""
    cluster.node("n1", cores=8)
    name = cluster.submit(Spec(("false",), retries=2))
    assert cluster.round() == {"n1": [name]}
    cluster.end("n1", name, exit_code=1)
    cluster.now_ms += 2_000
    assert cluster.round() == {"n1": [name]}
    cluster.node("n2", cores=1)
    cluster.end("n1", name, 2, exit_code=1)
    cluster.now_ms += 4_000
    assert cluster.round() == {"n2": [name]}


def test_a_node_on_which_nothing_starts_rests_for_a_minute(cluster: Cluster) -> None:
    """After three starts in a row that failed."""
    cluster.node("bad", cores=8)
    names = [cluster.submit() for _ in range(FAILED_STARTS)]
    cluster.round()
    for name in names:
        cluster.end("bad", name, started=False, reason="its disk is full")
    assert cluster.round() == {}
    cluster.now_ms += REST_MS
    assert len(cluster.round()["bad"]) == FAILED_STARTS


def test_short_tasks_are_given_ahead_until_one_takes_long(cluster: Cluster) -> None:
    """As many as a node gets done in a moment, which it may start; what it gives back was not its fault."""
    cluster.node("n1", cores=2)
    name = cluster.submit(count=100)
    cluster.round()
    first = task_of(f"{name}.1")
    cluster.board.took(first, 30)
    assert len(cluster.round()["n1"]) == 2 * placement.AHEAD_MS // 30 - 2
    cluster.end("n1", f"{name}.9", started=False)
    cluster.board.took(first, 10_000)
    assert cluster.round() == {}
    found = cluster.ask(tasks.Show(f"{name}.9"))
    assert (found.state, found.attempts) == ("pending", [])


def test_a_full_node_has_as_much_ahead_which_others_take_over(cluster: Cluster) -> None:
    """What has not started is taken back as soon as somebody else has room and nobody waits."""
    cluster.node("n1", cores=2)
    name = cluster.submit(count=4)
    assert cluster.round() == {"n1": [f"{name}.1", f"{name}.2"]}
    assert cluster.ask(tasks.Show(name)).states == {"running": 2, "assigned": 2}
    assert stealing.plan(cluster.board, cluster.now_ms) == []
    cluster.node("n2", cores=1)
    stolen = stealing.plan(cluster.board, cluster.now_ms)
    assert stolen == [(task_of(f"{name}.4"), 1)]
    cluster.ok(tasks.Recall(1, tuple(stolen)))
    assert cluster.round() == {"n2": [f"{name}.4"]}


def test_a_drained_node_gets_nothing_and_gives_back_what_has_not_started(cluster: Cluster) -> None:
    """What runs there goes on."""
    cluster.node("n1", cores=1)
    name = cluster.submit(count=3)
    cluster.round()
    cluster.ok(agents.Drain("n1"))
    assert stealing.plan(cluster.board, cluster.now_ms) == [(task_of(f"{name}.2"), 1)]
    cluster.end("n1", f"{name}.1", exit_code=0)
    assert cluster.round() == {}


def test_only_so_many_of_an_array_run_at_once(cluster: Cluster) -> None:
    """However much room there is."""
    cluster.node("n1", cores=8)
    name = cluster.submit(count=5, parallel=2)
    assert cluster.round() == {"n1": [f"{name}.1", f"{name}.2"]}
    cluster.end("n1", f"{name}.1", exit_code=0)
    assert cluster.round() == {"n1": [f"{name}.3"]}


def test_a_node_holds_no_more_than_it_may_name(cluster: Cluster) -> None:
    """It would be refused with every sync, however little its tasks need, until it had lost all of them."""
    cluster.node("n1", cores=8)
    for needs in (0, 0, 0, 0, 1, 1):
        cluster.submit(Spec(("true",), needs={"cpu": needs}), count=1_000)
    while any(cluster.round().values()):
        pass
    assert len(cluster.board.nodes["n1"].tasks) == placement.MOST_HELD < MAX_HELD


def test_no_node_is_kept_free_for_a_group_that_may_not_run_yet(cluster: Cluster) -> None:
    """Three of the array may run at once, so the second pair waits for the first, and not for room."""
    cluster.node("n1", cores=8)
    cluster.submit(count=4, together=2, parallel=3)
    cluster.round()
    cluster.now_ms += placement.RESERVE_AFTER_MS
    other = cluster.submit()
    assert cluster.round() == {"n1": [other]}


def test_a_task_that_nobody_can_take_does_not_keep_others_waiting(cluster: Cluster) -> None:
    """A task behind another one goes where there is room, as long as nobody who waits could use that."""
    cluster.node("n1", cores=1)
    name = cluster.submit(count=2)
    cluster.round()
    cluster.submit(Spec(("true",), needs={"gpu": 1}))
    cluster.node("n2", cores=1)
    assert cluster.round() == {}
    assert stealing.plan(cluster.board, cluster.now_ms) == [(task_of(f"{name}.2"), 1)]
    cluster.submit(Spec(("true",), where={"node": "n2"}))
    assert stealing.plan(cluster.board, cluster.now_ms) == []


def test_a_resource_that_comes_back_is_still_in_use(cluster: Cluster) -> None:
    """As a card does whose driver is loaded anew, while a task goes on that has it."""
    spec = Spec(("true",), needs={"gpu": 1})
    with_card, without = {"cpu": 8_000, "gpu": 1}, {"cpu": 8_000}
    cluster.ok(agents.Register(1, "id-n1", "n1", capacity=with_card))
    first = cluster.submit(spec)
    assert cluster.round() == {"n1": [first]}
    cluster.ok(agents.Register(1, "id-n1", "n1", capacity=without))
    cluster.ok(agents.Register(1, "id-n1", "n1", capacity=with_card))
    cluster.submit(spec)
    assert cluster.round() == {}


def test_a_line_forgets_who_has_left_it(cluster: Cluster) -> None:
    """Every round of planning goes through all it remembers, and on a busy cluster a line never ends."""
    cluster.submit()
    for _ in range(50):
        cluster.ok(tasks.Cancel(cluster.submit()))
    [line] = cluster.board.lines.values()
    assert len(line.order) < 25


def test_nothing_of_a_cancelled_array_is_placed_any_more(cluster: Cluster) -> None:
    """A thousand of its tasks end at a time, and the others must not begin meanwhile."""
    name = cluster.submit(count=1_000, more=True)
    cluster.ok(tasks.Extend(name, count=500))
    cluster.ok(tasks.Cancel(name))
    cluster.node("n1", cores=2)
    assert cluster.round() == {}
    cluster.do(*cluster.due())
    cluster.ok(tasks.Retry(f"{name}.7"))
    assert cluster.round() == {"n1": [f"{name}.7"]}


def test_what_is_retried_waits_for_nobody(cluster: Cluster) -> None:
    """Its submission waited for another one, and nobody will say any more that this has ended."""
    cluster.node("n1", cores=4)
    first = cluster.submit()
    cluster.round()
    second = cluster.submit(count=2, after=(first,))
    cluster.ok(tasks.Cancel(f"{second}.1"))
    cluster.ok(tasks.Retry(f"{second}.1"))
    assert f"{second}.1" in cluster.round()["n1"]


def test_a_group_is_not_starved_by_single_tasks(cluster: Cluster) -> None:
    """Both nodes are kept free for it, and not only the one that lacks least."""
    for node in ("n1", "n2"):
        cluster.node(node, cores=1)
    first = cluster.submit(count=2)
    cluster.round()
    group = cluster.submit(count=2, together=2)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    cluster.submit(count=9)
    for node, number in (("n1", 1), ("n2", 2)):
        assert cluster.round() == {}
        cluster.end(node, f"{first}.{number}", exit_code=0)
    assert sorted(chain(*cluster.round().values())) == [f"{group}.1", f"{group}.2"]


def test_a_group_that_never_fits_says_so_and_keeps_no_node_free(cluster: Cluster) -> None:
    """Each of its tasks would find a node, and all of them together do not."""
    for node in ("n1", "n2"):
        cluster.node(node, cores=1)
    group = cluster.submit(count=3, together=3)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    cluster.submit(count=2)
    why = (int(group), "capacity for 3 tasks together; there is capacity for 2")
    assert placement.explain(cluster.board, cluster.now_ms) == [why]
    assert len(cluster.round()) == 2


def test_what_ended_with_its_group_is_not_placed_again(cluster: Cluster) -> None:
    """A machine had no room for the first one, and the second failed: both are told together."""
    cluster.node("n1", cores=3)
    name = cluster.submit(count=3, together=3)
    cluster.round()
    first, second = (task_of(f"{name}.{number}") for number in (1, 2))
    endings = (Ending("n1", first, 1, started=False), Ending("n1", second, 1, 1))
    cluster.ok(tasks.Finish(endings))
    assert placement.plan(cluster.board, cluster.now_ms) == []


def test_what_a_node_can_never_start_is_taken_back(cluster: Cluster) -> None:
    """It stood behind another one for a card, and the machine came back without any."""
    cluster.ok(agents.Register(1, "id-n1", "n1", capacity={"cpu": 8_000, "gpu": 1}))
    name = cluster.submit(Spec(("true",), needs={"gpu": 1}), count=2)
    cluster.round()
    cluster.ok(agents.Register(1, "id-n1", "n1", capacity={"cpu": 8_000}))
    assert stealing.plan(cluster.board, cluster.now_ms) == [(task_of(f"{name}.2"), 1)]


def test_a_retry_does_not_wait_for_another_node(cluster: Cluster) -> None:
    """The other one is busy, for hours perhaps, and this one would be kept free meanwhile."""
    cluster.node("n1")
    name = cluster.submit(Spec(("false",), retries=1))
    cluster.round()
    cluster.node("n2", cores=1)
    cluster.submit(Spec(("true",), where={"node": "n2"}))
    cluster.round()
    cluster.end("n1", name, exit_code=1)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    other = cluster.submit()
    assert cluster.round() == {"n1": [name, other]}


def test_a_node_that_could_not_start_a_task_is_left_to_others(cluster: Cluster) -> None:
    """That one waits for another node, and needs none to be kept free that it does not want."""
    cluster.node("n1", cores=1)
    name = cluster.submit()
    cluster.round()
    cluster.node("n2", cores=1)
    cluster.submit(Spec(("true",), where={"node": "n2"}))
    cluster.round()
    cluster.end("n1", name, started=False, reason="its disk is full")
    cluster.now_ms += placement.RESERVE_AFTER_MS
    other = cluster.submit()
    assert cluster.round() == {"n1": [other]}


def test_a_round_does_not_look_at_every_queued_submission(cluster, monkeypatch):
    class Counting(dict):
        lookups = 0

        def __getitem__(self, key):
            self.lookups += 1
            return super().__getitem__(key)

    monkeypatch.setattr(placement, "MOST_PLACED", 10)
    names = [cluster.submit() for _ in range(60)]
    cluster.node("n1", cores=5)
    queues = cluster.board.queues = Counting(cluster.board.queues)
    started, *_ = placement.plan(cluster.board, cluster.now_ms)
    assert list(started.tasks) == [task_of(name) for name in names[:5]]
    assert queues.lookups < 30
