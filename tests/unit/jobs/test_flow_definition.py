import hashlib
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
    assert b.name == "b"
    assert b.count == 2
    assert a.count is None
    assert a.arguments["needs"] == {"cpu": 500, "memory": 1 << 20}


@pytest.mark.parametrize(
    ("keys", "same"),
    [
        ('memory = "1GiB"', "memory_mib = 1024"),
        ('time-limit = "5m"\nlost_after = "1.5s"', "time_limit_s = 300\nlost_after_s = 1.5"),
        ('cpu = "500m"\nresource = ["x=2"]', "cpu = 0.5\nresources = { x = 2 }\ngpu = 0"),
        ('label = "a=b"\nnode = "n"', 'labels = { a = "b", node = "n" }'),
        ("each = [1, 2]\nenv = {N = 1}", 'each = ["1", "2"]\nenv = {N = "1"}'),
        ('time-limit = "1H"', "time_limit_s = 3600"),
        ('secret = "s"\nport = "p"', 'secrets = ["s"]\nports = ["p"]'),
        ('input = "steps"\nkeep-logs = true', 'inputs = ["steps"]\nkeep_logs = true'),
    ],
)
def test_step_accepts_the_keys_of_apply(keys, same):
    assert plan(A + keys) == plan(A + same) != plan(A)


@pytest.mark.parametrize(
    ("pattern", "items"), [("in/[^k]*", '["in/t1"]'), ("in/*[[:digit:]]", '["in/k1", "in/t1"]')]
)
def test_each_is_a_shell_pattern_that_skips_dot_files(pattern, items):
    write({"in/k1": "", "in/t1": "", "in/.env1": ""})
    assert plan(f'{A}each = "{pattern}"') == plan(f'{A}each = {items}\ninput = "{{}}"')


def test_after_may_name_one_step():
    assert plan(f'{A}after = "b"{B}') == plan(f'{A}after = ["b"]{B}')


def test_shared_input_is_hashed_once(monkeypatch):
    hashed, file_digest = [], hashlib.file_digest
    monkeypatch.setattr(hashlib, "file_digest", lambda *args: hashed.append(args) or file_digest(*args))
    assert len(plan(f'{A}inputs = "steps"{B}inputs = "steps"')) == 2
    assert len(hashed) == 1


def test_project_lacks_only_the_flow_itself():
    text = 'project = ".."\n[steps.a]\ncommand = "true"'
    write({"ci/main.toml": text, "main.toml": "a = 1", "lib/ci/main.toml": "a = 2"})
    contents = plan_flow(Path("ci/main.toml"), "/.jobs/a/staged").contents
    sent = {each.relative_to(Path.cwd()).as_posix() for each in contents.values() if isinstance(each, Path)}
    assert sent == {"main.toml", "lib/ci/main.toml"}


def test_step_has_an_output_limit():
    assert plan(f'{A}output-limit = "1GiB"')[0].arguments["output_limit_bytes"] == 1 << 30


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
        (f'{A}keep_logs = "yes"', "`keep_logs` must be true or false"),
        (f"{A}each = []", "`each` has 0 items"),
        (f"{A}each = [1.10]", "`each` as a string in quotes"),
        (f'{A}time_limit_s = "5m"', "`time-limit` takes a unit"),
        ("steps = 1", r"\[steps.NAME\]"),
        (f"nmae = 1\n{A}", "did you mean 'name'"),
        pytest.param(f"{A}retries = {'9' * 5000}", "flow.toml.*digits", id="long-decimal"),
        pytest.param(f"{A}retries = 0x{'9' * 5000}", "steps.a.retries.*digits", id="long-hexadecimal"),
        pytest.param(f"{'a.' * 200_000}a = 1", "nested", id="long-key"),
        (f"{A}cpu = nan", "cpu"),
        (f'{A}port = "http=80"', "step a.*only a service"),
        (f"{A}cpu = 0.0001", "cpu"),
        (f"{A}memory = 512", "`memory`.*add a unit"),
        (f'{A}memory = "1GiB"\nmemory_mib = 5', "`memory` and `memory_mib`"),
        (f'{A}time_limit_s = 5\ntime-limit = "5s"', "`time_limit_s` and `time-limit`"),
        (f'{A}output-limit = "1MiB"', "output_limit_bytes"),
        (f'{A}image = "redis"\nsecret-file = "key=relative"', "absolute in a container"),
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


@pytest.mark.parametrize(
    "variable",
    ['PGPASSWORD = "x"', 'hf_token = "x"', 'AWS_SECRET_ACCESS_KEY = "x"', 'DB = "postgres://ann:x@db/shop"'],
)
def test_credential_in_env_is_rejected(variable):
    with pytest.raises(InvalidInput, match="`secrets`"):
        plan(f"{A}env = {{ {variable} }}")


@pytest.mark.parametrize(
    "variable",
    ["MAX_TOKENS = 9", 'PASSWORD_FILE = "p"', 'SORT_KEY = "a"', 'HF_TOKEN = ""', 'DB = "pg://ann@db:1/a@b"'],
)
def test_ordinary_variable_is_accepted(variable):
    assert plan(f"{A}env = {{ {variable} }}")[0].arguments["env"]
