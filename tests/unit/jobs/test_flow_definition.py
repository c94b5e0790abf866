from pathlib import Path

import pytest

from raftos.client.flows.definition import plan_flow
from raftos.errors import InvalidInput
from tests.trees import write

pytestmark = pytest.mark.usefixtures("project")

A, B = '[steps.a]\ncommand = "true"\n', '\n[steps.b]\ncommand = "true"\n'


def plan(text):
    write({"flow.toml": text, "steps/a.json": ""})
    return plan_flow(Path("flow.toml"), "/.jobs/ann/staged")[0].steps


def test_steps_follow_their_dependencies():
    b, a = plan(f'\ufeff{A}after = ["b"]\ncpu = 0.5\nmemory_mib = 1{B}together = 2')
    assert (b.name, b.count, a.count, a.arguments["needs"]) == ("b", 2, None, {"cpu": 500, "memory": 1 << 20})


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "0 steps"),
        ("[steps.a\n", "line 1"),
        (f'{A}after = ["b"]{B}after = ["a"]', "cycle: a -> b -> a"),
        (f'{A}after = ["c"]', "step a.*'c'"),
        (f"{A}retry = 1", "step a.*retry"),
        (f'{A}inputs = ["gone"]', "step a.*gone"),
        (f'{A}script = "x"', "step a.*either"),
        (f"{A}{B}priority = 101", "step b.*priority"),
        (f"{A}cpu = nan", "cpu"),
        (f"{A}count = 3\ntogether = 2", "multiple"),
        (f'{A}secrets = ["=x"]', "step a.*secret"),
        (f'{A}{B}after = ["a"]\ninputs = ["steps"]', "steps/a.json"),
        ('[steps."../a"]', "letters"),
        pytest.param("".join(f"[steps.s{n}]\n" for n in range(1001)), "1,001 steps", id="too-many"),
    ],
)
def test_bad_flow_names_its_cause(text, cause):
    with pytest.raises(InvalidInput, match=cause):
        plan(text)
