"""Each random test sends every command of its domain, or says why not. A new command fails here first.

The check reads the tests' source, so it depends on no seed and also covers nightly models.
"""

import ast
import inspect
from functools import reduce

import pytest

from raftos.state.domains.table import DOMAINS
from tests.unit.state import (
    files,
    files_model,
    test_chat_model,
    test_inodes,
    test_ledger,
    test_model,
    test_tasks_model,
    test_write_behind,
)

DUE = "the test applies it when the domain reports it as due"
WRITE_BEHIND = [test_write_behind.any_command, test_write_behind.any_chat_command]
MODELS = [
    ("kv", WRITE_BEHIND, {"Expire MoveValues": DUE}),
    ("chat", WRITE_BEHIND, {"Index Sweep": DUE, "PostMany": "it repeats Post; see test_chat_lines.py"}),
    ("chat", [test_chat_model], {"Index Sweep": DUE, "PostMany": "it repeats Post; see test_chat_lines.py"}),
    (
        "kv",
        [test_model],
        {
            "Increment": "this model runs at an early level; test_write_behind.py draws it",
            "MoveValues": "it follows an upgrade, which test_large_values.py has",
            "Lock Renew Unlock": "the model has no locks; test_write_behind.py draws them",
        },
    ),
    (
        "tasks",
        [test_tasks_model],
        {
            "Extend Settle RestartGroup": "the model has no arrays, groups or dependencies",
            "AssignNew SetDefaults": "they affect only new tasks, and the model's exist from the start",
            "CancelRevoked": "the model's tasks have no owner to revoke",
            "Preempt": "the model's tasks are not preemptible; the system simulation draws such tasks",
            "Evict": "the model's nodes are never drained; it only preempts and cancels",
            "Notify": "the model's tasks have no room to notify",
            "PostNotice": "the model's tasks have no room to notify",
            "Archive": "the model's tasks have no keys or names",
            "BeginRun ClaimItems ExpireRecords": "the model has no output folders; see tests/unit/results",
            "Trim": "it deletes the tasks whose attempts the model checks",
        },
    ),
    (
        "files",
        [files_model, files],
        {
            "Expire Replicate": DUE,
            "Enroll Withdraw Place ClaimStored Drop": "they concern replicas, and the model has no members",
            "CopyMany": "test_files_copy_many.py compares it with Copy",
            "RestoreMany": "it has its own model, in test_files_restore_model.py",
            "SetRules ExpireFile": "the model does not know the ages of its files",
        },
    ),
    (
        "inodes",
        [test_inodes.test_random_commands_keep_the_invariants_and_leak_nothing],
        {"LockInode": "it does not change the tree"},
    ),
    (
        "ledger",
        [test_ledger.test_random_groups_holds_and_retries_follow_the_model],
        {
            "OpenAccount ChownAccount": "the model has fixed accounts, which an admin uses",
            "ExpireHold": "the model has no clock; it shares its apply function with ReleaseHold",
            "StoreContract RecordCall": "their fields come from the contract interpreter",
        },
    ),
]
"""A domain, the code that draws its commands, and the reason for each one that this code does not create."""


def called_by(source):
    for node in ast.walk(ast.parse(inspect.getsource(source))):
        if isinstance(node, ast.Call):
            names = ast.unparse(node.func).split(".")
            yield reduce(lambda found, name: getattr(found, name, None), names, inspect.getmodule(source))


@pytest.mark.parametrize(("name", "sources", "exceptions"), MODELS)
def test_model_draws_every_command(name, sources, exceptions):
    [domain] = [each for each in DOMAINS if each.name == name]
    drawn = [each for source in sources for each in called_by(source)]
    missing = {each.__name__ for each in domain.commands if each not in drawn}
    assert missing == set(" ".join(exceptions).split())


def test_every_buffered_domain_is_compared_with_its_unbuffered_form():
    compared = {name for name, sources, _ in MODELS if sources is WRITE_BEHIND}
    assert {each.name for each in DOMAINS if each.buffered} == compared
