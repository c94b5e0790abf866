"""The ledger against a simple model, its export, and budgets."""

import hashlib
import json
import random
import re

import msgspec
import pytest

from raftos.errors import RaftosError
from raftos.ledger.verify import verify_lines
from raftos.levels import SAME_REQUEST_SINCE
from raftos.state.command import Ok
from raftos.state.domains import ledger, quota, tasks, usage
from raftos.state.domains.access import Origin, PutUser, RemoveUser
from raftos.state.domains.ledger import (
    EXPORT_FORMAT,
    OpenAccount,
    PlaceHold,
    PostTransfers,
    ReleaseHold,
    SettleHold,
    Transfer,
)
from raftos.state.domains.usage.apply import MeterTasks
from raftos.state.limits import MAX_INTEGER
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import assigned, rejection_code, settle

ADMIN, USER = Origin("cluster"), Origin("user:dev")
FLOORS = {"mint": -MAX_INTEGER, "a": 0, "b": -50, "c": 10}


@pytest.fixture
def state(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    feeder.do(
        PutUser("dev", "user"),
        *(OpenAccount(name, floor=floor, origin=ADMIN) for name, floor in FLOORS.items()),
    )
    yield feeder
    feeder.machine.check()


def move(debit, credit, amount, name="t", origin=ADMIN):
    return PostTransfers((Transfer(debit, credit, amount, name),), origin)


def export(state):
    head, blocks = state.ask(ledger.GetHead()), []
    while page := state.ask(ledger.ListBlocks(len(blocks))).items:
        blocks += page
    return [
        msgspec.json.encode(each).decode()
        for each in ({"format": EXPORT_FORMAT, **msgspec.to_builtins(head)}, *blocks)
    ]


@pytest.mark.parametrize("seed", range(4))
def test_random_groups_holds_and_retries_follow_the_model(state, seed):
    rng, balances, holds, done = random.Random(seed), dict.fromkeys(FLOORS, 0), {}, []
    released = set()

    def covers(current, transfer):
        held = sum(each.amount for each in holds.values() if each.debit == transfer.debit)
        return current[transfer.debit] - held - transfer.amount >= FLOORS[transfer.debit]

    for step in range(300):
        group = [
            Transfer(*rng.sample(list(FLOORS), 2), rng.randint(1, 80), f"{step}/{n}")
            for n in range(rng.randint(1, 3))
        ]
        after, fits, action = dict(balances), True, rng.choice(["group", "group", "hold", "end", "retry"])
        if action == "retry" and done:
            repeat = rng.choice(done)
            if isinstance(repeat, PlaceHold) and repeat.transfer.id in released:
                assert rejection_code(state, repeat) == "conflict"
            else:
                assert state.ok(repeat)["repeated"]
            continue
        if action == "hold":
            command, fits = PlaceHold(group[0], origin=ADMIN), covers(after, group[0])
            holds |= {group[0].id: group[0]} if fits else {}
        elif action == "end" and holds:
            hold = holds.pop(rng.choice(list(holds)))
            amount = rng.choice([0, rng.randint(1, hold.amount)])
            command = (
                SettleHold(hold.debit, hold.id, amount, ADMIN)
                if amount
                else ReleaseHold(hold.debit, hold.id, ADMIN)
            )
            if not amount:
                released.add(hold.id)
            after[hold.debit] -= amount
            after[hold.credit] += amount
        else:
            command = PostTransfers(tuple(group), ADMIN)
            for each in group:
                fits &= covers(after, each)
                after[each.debit] -= each.amount
                after[each.credit] += each.amount
        assert isinstance(state.do(command)[0], Ok) == fits
        if fits:
            balances = after
            done.append(command)
    assert {each.name: each.balance for each in state.ask(ledger.ListAccounts()).items} == balances
    assert verify_lines(export(state)).balances == balances
    assert sum(each.change for each in state.ask(ledger.GetHistory("a", 1000)).items) == balances["a"]
    for hold in holds.values():
        state.ok(ReleaseHold(hold.debit, hold.id, ADMIN))
    for account in state.ask(ledger.ListAccounts()).items:
        assert account.available == balances[account.name] - FLOORS[account.name]


def test_refusals_write_nothing(state):
    state.do(
        OpenAccount("euros", "eur", origin=ADMIN),
        OpenAccount("own", origin=USER),
        move("mint", "a", MAX_INTEGER),
    )
    state.do(RemoveUser("dev"), PutUser("dev", "user"))
    head = state.ask(ledger.GetHead())
    for command, code in (
        (move("a", "euros", 1), "invalid"),
        (move("a", "b", 0), "invalid"),
        (move("a", "b", MAX_INTEGER + 1), "invalid"),
        (move("b", "a", 1), "invalid"),
        (move("mint", "a", 1), "conflict"),
        (move("a", "nowhere", 1), "not_found"),
        (move("a", "b", 1, origin=USER), "denied"),
        (move("own", "b", 1), "denied"),
        (move("own", "b", 1, origin=USER), "denied"),
        (move("a", "b", 1, origin=Origin("cluster", "admin", "jwt")), "denied"),
        (OpenAccount("bank", floor=-1, origin=USER), "denied"),
        (
            PostTransfers((Transfer("mint", "a", MAX_INTEGER, "t"), Transfer("a", "b", 1, "new")), ADMIN),
            "conflict",
        ),
    ):
        assert rejection_code(state, command) == code, command
    assert state.ask(ledger.GetHead()) == head


def test_hold_expires_also_in_a_full_ledger(state):
    state.do(PlaceHold(Transfer("b", "a", 50, "h"), 1000, ADMIN), quota.Set(ledger.ENTRIES, 1, force=True))
    assert rejection_code(state, move("mint", "a", 1)) == "limit_reached"
    state.now_ms += 1000
    assert rejection_code(state, SettleHold("b", "h", origin=ADMIN)) == "conflict"
    settle(state)
    assert state.ask(ledger.GetAccount("b")).available == 50


def test_repeated_hold_is_a_conflict_from_its_timeout(state):
    hold = PlaceHold(Transfer("b", "a", 50, "h"), 1000, ADMIN)
    state.ok(hold)
    state.now_ms += 1000
    assert rejection_code(state, hold) == "conflict"
    settle(state)
    assert rejection_code(state, hold) == "conflict"


def test_earlier_level_replays_the_repeat_of_a_released_hold(feeder):
    enabled(feeder.machine, SAME_REQUEST_SINCE - 1)
    hold = PlaceHold(Transfer("b", "a", 50, "h"), 1000, ADMIN)
    feeder.do(OpenAccount("a", origin=ADMIN), OpenAccount("b", floor=-50, origin=ADMIN))
    feeder.do(hold, ReleaseHold("b", "h", ADMIN))
    assert feeder.ok(hold)["ended"]


def test_export_is_valid_for_the_heads_up_to_its_own(state):
    heads, exports = [], []
    for name in "xyz":
        state.ok(move("mint", "a", 1, name))
        heads.append(state.ask(ledger.GetHead()))
        exports.append(export(state))
    for count, lines in enumerate(exports, 1):
        for head in heads[:count]:
            assert verify_lines(lines, head).balances["a"] == count
        for head in heads[count:]:
            with pytest.raises(RaftosError, match="missing: the recorded head"):
                verify_lines(lines, head)


def test_verify_names_the_block_of_any_changed_digit_and_of_a_truncation(state):
    state.do(move("mint", "a", 123), move("a", "b", 45))
    lines = export(state)
    for digit in re.finditer("[0-9]", lines[5]):
        changed = f"{lines[5][: digit.start()]}{(int(digit[0]) + 1) % 10}{lines[5][digit.end() :]}"
        with pytest.raises(RaftosError, match="block 5 is invalid"):
            verify_lines([*lines[:5], changed, *lines[6:]])
    with pytest.raises(RaftosError, match="block 6 is missing"):
        verify_lines(lines[:-1])
    with pytest.raises(RaftosError, match="block 3 is invalid"):
        verify_lines(lines, ledger.LedgerHead(3, "0" * 64))
    with pytest.raises(RaftosError, match="block 0 is invalid"):
        verify_lines(lines, ledger.LedgerHead(0, "1" * 64))


def test_hashes_follow_the_documented_layout_across_pages(state):
    for group in range(12):
        state.ok(
            PostTransfers(tuple(Transfer("mint", "a", 1, f"{group}/{n}", "Grüße") for n in range(100)), ADMIN)
        )
    previous, fields = (
        "0" * 64,
        ["kind", "id", "debit", "credit", "amount", "unit", "memo", "timeout_ms", "proof"],
    )
    for block in map(json.loads, export(state)[1:]):
        rows = [["raftos-block-1", previous, block["height"], block["time_ms"]]]
        rows += [
            [({"timeout_ms": 0} | entry).get(field, "") for field in fields] for entry in block["entries"]
        ]
        previous = hashlib.sha256(
            "".join("\t".join(map(str, row)) + "\n" for row in rows).encode()
        ).hexdigest()
    assert state.ask(ledger.GetHead()) == ledger.LedgerHead(16, previous)


@pytest.mark.slow
def test_budget_carries_fractions_posts_hourly_and_refuses_work_when_exhausted(state):
    state.do(move("mint", "a", 20), usage.SetPrices("c", cpu=10, memory=1), usage.SetBudget("dev", "a"))
    submit = tasks.Submit(tasks.Spec(("x",), needs={"cpu": 500, "memory": 2 << 30}), owner="dev", origin=USER)
    task = state.ok(submit)["id"]
    assigned(state, task, start=True)
    for _ in range(179):
        state.now_ms += 60_000
        settle(state)
    assert rejection_code(state, submit) == "denied"
    state.now_ms += 55_000
    state.ok(tasks.Cancel(task))
    state.now_ms += 5_000
    ending = tasks.Ending("n1", tasks.task_of(task), 1, 143, usage=tasks.Usage(3 * 3_600_000, 1_800_000))
    state.do(tasks.Finish((ending,)), tasks.Finish((ending,)))
    settle(state)
    assert state.ask(usage.GetUsage()).items == [usage.UsageRow("dev", "user:dev", 1, 1.5, 0.5, 6, 0, 0, 21)]
    assert [each.change for each in state.ask(ledger.GetHistory("c")).items] == [1, 6, 7, 7, 0]
    assert verify_lines(export(state)).balances["a"] == -1
    state.ok(move("mint", "a", 2, "more"))
    state.ok(submit)


@pytest.mark.parametrize(
    ("used_cpu", "cpu", "cost"), [(False, 1, 0), (True, 1, 10), (True, 500, 10), (True, 2_000, 20)]
)
def test_price_option_charges_the_greater_of_reserved_and_used_cpu(state, used_cpu, cpu, cost):
    state.do(move("mint", "a", 90), usage.SetPrices("c", used_cpu=used_cpu), usage.SetBudget("dev", "a"))
    state.ok(usage.SetPrices("c", cpu=7_200))  # As a released client sends it, without the option.
    assert state.ask(usage.ListBudgets()).prices.used_cpu == used_cpu
    task = state.ok(tasks.Submit(tasks.Spec(("x",), needs={"cpu": cpu}), owner="dev", origin=USER))["id"]
    assigned(state, task, start=True)
    state.now_ms += 2_000
    state.ok(MeterTasks((tasks.task_of(task),)))
    state.now_ms += 3_000
    state.ok(tasks.Finish((tasks.Ending("n1", tasks.task_of(task), 1, 0, usage=tasks.Usage(5_000, 5_000)),)))
    assert state.ask(usage.GetUsage()).items[0].cost == cost


def test_lost_and_running_tasks_count_without_a_budget_or_log_entries(state):
    array = state.ok(tasks.Submit(tasks.Spec(("x",)), count=2, owner="dev", origin=USER))["id"]
    for number in (1, 2):
        assigned(state, f"{array}.{number}", f"n{number}", start=True)
    state.now_ms += 1_800_000
    assert state.due() == []
    state.ok(tasks.Lose(1, "n1", ((tasks.task_of(f"{array}.1"), 1),)))
    rows = state.ask(usage.GetUsage("node", now_ms=state.now_ms)).items
    assert [(row.name, row.attempts, row.reserved_core_hours) for row in rows] == [
        ("n1", 1, 0.5),
        ("n2", 0, 0.5),
    ]
