"""Tasks of many sizes keep the stated order, and a round's work is bounded. Steps are counted, not timed."""

import math
import sys
from collections import Counter
from contextlib import contextmanager
from functools import partial
from itertools import islice
from random import Random

import pytest

from raftos.levels import LEVEL
from raftos.scheduler import index, loading, metrics, placement, waiting
from raftos.scheduler.bitmaps import Column
from raftos.scheduler.fleet import Fleet
from raftos.scheduler.search import Budget
from raftos.state.domains import access, agents, tasks
from raftos.state.domains.tasks import CORE, Spec, name_of, task_of
from tests.order_rules import Outcome
from tests.unit.scheduler.planned import explain, loaded_cache
from tests.varied_work import draw_jobs, draw_node

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 7))]


class Lab:
    def __init__(self, cluster, seed, *, nodes, owners=4, impossible=0.05):
        self.cluster, self.random = cluster, Random(seed)
        self.jobs = draw_jobs(self.random, owners, impossible=impossible)
        cluster.do(*(access.PutUser(f"u{number}", "user") for number in range(owners)))
        for number in range(nodes):
            self.register(f"n{number}")

    def limit(self, cpu):
        self.cluster.ok(access.SetPolicy("lab", write=("tasks",)))
        self.cluster.ok(access.AttachPolicy("lab", "user:u0"))
        self.cluster.ok(access.SetLimits("lab", access.PolicyLimits(cpu=cpu)))

    def register(self, name):
        capacity, labels = draw_node(self.random)
        self.cluster.ok(agents.Register(1, name, name, capacity=capacity, labels=labels, level=LEVEL))

    def submit(self, count):
        jobs = islice(self.jobs, count)
        self.cluster.do(*(job.command(origin=access.Origin(f"user:u{job.owner}")) for job in jobs))

    def end(self, count):
        locations = self.cluster.cache.locations
        for task in self.random.sample(sorted(locations), min(count, len(locations))):
            self.cluster.end(locations[task].node, name_of(task), locations[task].attempt, exit_code=0)

    def disturb(self):
        cluster, random = self.cluster, self.random
        cluster.now_ms += random.choice((10, 1_000, 20_000))
        self.end(random.choice((1, 1, 8)))
        self.submit(random.choice((0, 1, 10)))
        node = random.choice(sorted(cluster.cache.nodes))
        random.choices(
            [
                partial(cluster.ok, tasks.Cancel(str(random.choice(sorted(cluster.cache.queues))))),
                partial(self.register, node),
                partial(self.register, f"new-{cluster.machine.revision}"),
                cluster.change_leader,
            ],
            [30, 2, 1, 1],
        )[0]()

    def plan(self, steps=math.inf):
        cluster, budget = self.cluster, Budget(steps)
        cluster.read(
            partial(cluster.cache.shares.read_policies, changes=cluster.machine.tallies[access.CHANGES])
        )
        assignments = placement.plan(cluster.cache, cluster.now_ms, budget=budget)
        return assignments, budget

    def settle(self, steps=placement.ROUND_STEPS):
        """Run rounds until one is complete; return their steps."""
        spent = []
        while len(spent) < 5_000:
            assignments, budget = self.plan(steps)
            spent.append(budget.steps)
            if assignments:
                self.cluster.ok(tasks.Assign(1, tuple(assignments)))
            elif not (budget.is_spent or self.cluster.cache.ready.changed):
                return spent
        raise AssertionError("the rounds do not end")


@contextmanager
def counted_calls():
    """Count the calls of all functions, so that work outside the budget is counted too."""
    calls = [0]

    def count(_frame, event, _argument):
        calls[0] += event in {"call", "c_call"}

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(index, "PAGE_ROWS", 16)
    monkeypatch.setattr(index, "MIN_RECLAIMED", 1)
    monkeypatch.setattr(index, "MAX_REFRESHED", 10_000)


def test_column_compares_as_its_numbers_do():
    random, column = Random(0), Column()
    values = [random.getrandbits(random.choice((0, 3, 62))) for _ in range(50)]
    for row, value in enumerate(values):
        column.set(1 << row, value)
    for bound in [value + step for value in (*values, 2**63) for step in (-1, 0, 1)]:
        rows = random.sample(range(50), 20)
        bitmap = sum(1 << row for row in rows)
        assert column.at_most(bitmap, bound) == sum(1 << row for row in rows if values[row] <= bound)
        assert values[column.lowest(bitmap)] == min(values[row] for row in rows)


@pytest.mark.parametrize("steps", [math.inf, 25])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.usefixtures("small_pages")
def test_every_round_keeps_the_rules_of_order(cluster, seed, steps, monkeypatch):
    lab, placed, excused, reserve = Lab(cluster, seed, nodes=8), 0, set(), placement.Draft.reserve

    def noted(*given):
        excused.update(names := reserve(*given))
        return names

    monkeypatch.setattr(placement.Draft, "reserve", noted)
    lab.limit(12 * CORE)
    lab.submit(150)
    for _ in range(100 if seed else 30):
        lab.disturb()
        is_complete = False
        while not is_complete:
            excused = set(cluster.cache.placement.reserving)
            assignments, budget = lab.plan(steps)
            is_complete = not budget.is_spent
            if assignments or is_complete:
                given = {"now_ms": cluster.now_ms, "limits": {"user:u0": 12 * CORE}, "excused": excused}
                outcome = cluster.read(partial(Outcome, assignments=assignments, **given))
                assert not [
                    *outcome.misplaced(),
                    *outcome.overtaken(),
                    *(outcome.left_idle() if is_complete else ()),
                ]
                placed += len(outcome.given)
                cluster.do(tasks.Assign(1, tuple(assignments)))
    assert placed > 100
    cluster.machine.check()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.usefixtures("small_pages")
def test_remembered_searches_give_the_plan_of_fresh_ones(cluster, seed):
    """Arrays are left out, because the size of their batches is an estimate."""
    lab = Lab(cluster, seed, nodes=8)
    lab.jobs = (job._replace(tasks=job.together) for job in lab.jobs)
    lab.submit(200)
    for _ in range(200 if seed else 50):
        lab.disturb()
        cache = cluster.cache
        kept = cache.placement.searches.copy(), cache.fleet, cache.placement.reserving.copy()
        cache.placement.searches.clear()
        remembered, cache.placement.first_slots = cache.placement.first_slots, lambda *_: {}
        cache.fleet = Fleet(cache.nodes)
        fresh = lab.plan()[0], cache.placement.reservations
        cache.placement.searches, cache.fleet, cache.placement.reserving = kept
        cache.placement.first_slots = remembered
        assert (lab.plan()[0], cache.placement.reservations) == fresh
        if lab.random.random() < 0.8:  # Otherwise the command is lost.
            cluster.do(tasks.Assign(1, tuple(fresh[0])))


@pytest.mark.parametrize(
    "count", [3_000, pytest.param(50_000, marks=[pytest.mark.nightly, pytest.mark.timeout(600)])]
)
def test_work_follows_what_changed(cluster, count):
    lab = Lab(cluster, 1, nodes=20, owners=4)
    for _ in range(count // 500):
        lab.submit(500)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    assert max(lab.settle()) < placement.ROUND_STEPS + 160
    assert lab.settle() == [0]
    for _ in range(10):
        lab.end(1)
        with counted_calls() as calls:
            lab.plan()
        assert calls[0] < 20_000 + count
        lab.settle()
    assert max(waiting.Explanation(cluster.cache, cluster.now_ms).slices()) < 2 * waiting.SLICE_STEPS
    with counted_calls() as calls:
        list(metrics._waiting_for_capacity(cluster.cache))
    assert calls[0] < 1_000


@pytest.mark.slow
def test_task_starts_behind_thousands_that_never_fit(cluster):
    lab = Lab(cluster, 2, nodes=5, owners=1, impossible=1)
    lab.submit(2_000)
    cluster.do(*(tasks.Submit(Spec(("true",), needs={f"r{n}": 1}, where={f"l{n}": "x"})) for n in range(200)))
    lab.limit(70 * CORE)
    cluster.now_ms += 3_600_000
    lab.settle(steps=5)
    for _ in range(8):
        name = cluster.submit(priority=0, origin=access.Origin("user:u0"))
        assert sum(lab.settle()) < 100
        assert cluster.ask(tasks.Show(name)).state == "running"
    assert len(cluster.cache.locations) == 8
    assert len(list(cluster.cache.ready.pages())) == 2


@pytest.mark.slow
def test_explanations_settle_and_reach_every_owner(cluster, monkeypatch):
    monkeypatch.setattr(waiting, "MAX_OBSTRUCTED", 40)
    monkeypatch.setattr(waiting, "MAX_POSITION", 40)
    lab = Lab(cluster, 3, nodes=1, owners=2, impossible=0.5)
    for _ in range(2):
        lab.submit(200)
        late = cluster.submit(Spec(("true",), needs={"tape": 1}), priority=0)
        lab.settle()
        cluster.now_ms += waiting.EXPLAIN_AFTER_MS
        for _ in range(2):
            cluster.do(tasks.Explain(1, changes := tuple(explain(cluster.cache, cluster.now_ms))))
            cluster.cache.note_explained(changes)
        assert explain(cluster.cache, cluster.now_ms) == []
        assert "1 tape" in cluster.ask(tasks.Show(late)).waits_for
        reasons = [cluster.ask(tasks.Show(str(number))).waits_for for number in cluster.cache.queues]
        assert Counter("position" in each for each in reasons if each) == {True: 40, False: 40}


@pytest.mark.parametrize("seed", SEEDS)
def test_queue_that_changes_while_it_is_loaded_is_complete(cluster, seed, monkeypatch):
    def contents(cache):
        queues = {
            number: (each.waits, set(each.waiting), each.placed_count)
            for number, each in cache.queues.items()
        }
        return queues, cache.delayed, set(cache.locations)

    monkeypatch.setattr(loading, "LOADED_SUBMISSIONS", 10)
    monkeypatch.setattr(loading, "LOADED_TASKS", 10)
    lab = Lab(cluster, seed, nodes=3)
    lab.submit(80)
    lab.settle()
    names, choice = [str(number) for number in cluster.cache.queues], lab.random.choice
    names += [cluster.submit(count=2, more=True, after=(choice(names),)) for _ in range(20)]
    cluster.cache = cache = cluster.new_cache()
    list(loading.load_placed(cache, cluster.read(loading.read_placed), cluster.now_ms))
    for _ in loading.load_queue(cache, cluster.read, cluster.now_ms):
        lab.end(1)
        lab.submit(1)
        cluster.round()
        cluster.do(
            tasks.Cancel(choice(names)), tasks.Retry(choice(names)), tasks.Extend(choice(names), count=1)
        )
        cluster.do(*cluster.due())
    assert contents(cache) == contents(loaded_cache(cluster.read, cluster.now_ms))


def test_group_is_not_placed_while_it_is_being_loaded(cluster, monkeypatch):
    monkeypatch.setattr(loading, "LOADED_TASKS", 2)
    cluster.node("n1", cores=8)
    cluster.submit()
    cluster.submit(count=4, together=4)
    cluster.cache = cache = cluster.new_cache()
    list(loading.load_placed(cache, cluster.read(loading.read_placed), cluster.now_ms))
    parts = loading.load_queue(cache, cluster.read, cluster.now_ms)
    assert [len(cluster.round().get("n1", ())) for _ in parts] == [1, 0, 4]


@pytest.mark.parametrize("parts_before", range(4))
def test_array_that_grows_while_it_is_loaded_keeps_its_order(cluster, monkeypatch, parts_before):
    monkeypatch.setattr(loading, "LOADED_TASKS", 2)
    array = cluster.submit(count=3, more=True)
    cluster.submit(count=3)
    cluster.now_ms += 1_000
    cluster.cache = cache = cluster.new_cache()
    list(loading.load_placed(cache, cluster.read(loading.read_placed), cluster.now_ms))
    parts = loading.load_queue(cache, cluster.read, cluster.now_ms)
    list(islice(parts, parts_before))
    cluster.ok(tasks.Extend(array, at=3, count=1))
    cluster.round()
    list(parts)
    cluster.node("n1", cores=4)
    assert cluster.round() == {"n1": [f"{array}.{number}" for number in range(1, 5)]}


def test_array_that_is_retried_before_it_is_loaded_keeps_its_turn(cluster):
    array = cluster.submit(count=2)
    cluster.ok(tasks.Cancel(f"{array}.1"))
    cluster.submit()
    cluster.now_ms += 1_000
    cluster.cache = cache = cluster.new_cache()
    list(loading.load_placed(cache, cluster.read(loading.read_placed), cluster.now_ms))
    cluster.ok(tasks.Retry(array))
    cluster.round()
    list(loading.load_queue(cache, cluster.read, cluster.now_ms))
    cluster.node("n1", cores=1)
    assert cluster.round() == {"n1": [f"{array}.1"]}


def test_higher_priority_takes_the_next_free_core(cluster):
    cluster.node("n1", cores=4)
    low = [cluster.submit(priority=1) for _ in range(12)]
    cluster.round()
    high = cluster.submit(priority=99)
    cluster.round()
    cluster.end("n1", low[0], exit_code=0)
    assert cluster.round() == {"n1": [high]}


def test_large_task_waits_pending_and_starts_with_its_first_attempt(cluster):
    cluster.node("n1", cores=4)
    cluster.submit()
    cluster.round()
    large = cluster.submit(Spec(("true",), needs={"cpu": 4 * CORE}), priority=90)
    small = cluster.submit(count=60, priority=10)
    while cluster.round() != {"n1": [large]}:
        cluster.now_ms += 2_500
        cluster.end("n1", name_of(min(cluster.cache.locations)), exit_code=0)
    assert cluster.ask(tasks.Show(small)).states == {"succeeded": 4, "pending": 56}
    assert cluster.cache.locations[task_of(large)].attempt == 1


def test_long_search_ends_although_tasks_keep_ending(cluster, monkeypatch):
    monkeypatch.setattr(index, "PAGE_ROWS", 1)
    lab = Lab(cluster, 0, nodes=0)
    cluster.node("n1", cores=64)
    cluster.submit(count=64)
    lab.settle()
    cluster.do(*[tasks.Submit(Spec(("true",), needs={"cpu": 64 * CORE}))] * 50)
    small = cluster.submit()
    for _ in range(20):
        lab.end(1)
        cluster.do(tasks.Assign(1, tuple(lab.plan(steps=10)[0])))
    assert cluster.ask(tasks.Show(small)).state != "pending"
