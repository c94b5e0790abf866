"""Flows repeat only what they must."""

import json
from pathlib import Path

import pytest

from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.daemons import running_cluster
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), pytest.mark.usefixtures("project")]

FLOW = """
[steps.parts]
each = "in/*.txt"
access = "none"
command = '''
echo {} >> HERE/ran; echo did {}
grep -v bad {} > $RAFTOS_RESULT || cp HERE/gate $RAFTOS_RESULT'''
[steps.total]
after = "parts"
script = "total.sh"
access = "none"
"""
SPLIT = """
[steps.split]
command = "cp list $RAFTOS_RESULT; cd $RAFTOS_OUTPUT; mkdir e; echo 'echo \\"$1\\"' > tool; chmod +x tool"
inputs = "list"
[steps.parts]
after = "split"
each = { result = "split" }
command = "set -e; [ -d steps/split/e ]; steps/split/tool {} > $RAFTOS_RESULT"
[steps.total]
after = "parts"
command = "cp steps/parts.json $RAFTOS_RESULT"
"""


@pytest.fixture
def flow(node, project):
    """Runs `raftos flow`, and returns the run and the items that were started."""
    total = 'cp steps/parts.json $RAFTOS_RESULT; cp steps/parts.json "$RAFTOS_OUTPUT"'
    write({"flow.toml": FLOW.replace("HERE", str(Path.cwd())), "total.sh": total})
    write({"in/a.txt": "1", "in/b.txt": "2", "in/c.txt": "3"})

    def run(*arguments):
        write({"ran": ""})
        ran = node.cli("flow", *arguments, "-o", "json")
        assert ran.stdout, ran.stderr
        return json.loads(ran.stdout), sorted(Path("ran").read_text().split())

    return run


def test_retry_runs_only_the_failed_item(node, flow):
    write({"in/b.txt": "bad"})
    failed, _ = flow("run", "flow.toml")
    assert f"{failed['id']} flow failed" in " ".join(node.cli("flow", "ls").stdout.split())
    write({"gate": "9"})
    done, started = flow("retry", failed["id"])
    assert done["steps"][1]["result"] == [1, 9, 3]
    assert started == ["in/b.txt"]
    assert f"{failed['id']} flow succeeded" in " ".join(node.cli("flow", "ls").stdout.split())
    assert node.cli("flow", "logs", done["id"]).stdout == "did in/a.txt\ndid in/b.txt\ndid in/c.txt\n"
    assert node.cli("flow", "logs", done["id"], "typo").exit_code == 3


def test_reuse_runs_only_what_changed_or_failed(node, flow):
    write({"in/b.txt": "bad"})
    run, _ = flow("run", "flow.toml")
    write({"in/b.txt": "5", "in/0.txt": "0"})
    run, started = flow("run", "flow.toml", "--reuse", run["id"])
    assert run["steps"][1]["result"] == [0, 1, 5, 3]
    assert started == ["in/0.txt", "in/b.txt"]

    before = node.cli("task", "ls", "-o", "name").stdout
    write({"flow.toml": Path("flow.toml").read_text() + "retries = 2"})
    run, _ = flow("run", "flow.toml", "--reuse", run["id"], "--output-dir", "out")
    assert run["state"] == "succeeded"
    assert run["steps"][1]["result"] == [0, 1, 5, 3]
    assert (node.cli("task", "ls", "-o", "name").stdout, read("out")) == (
        before,
        {"total/parts.json": "[0, 1, 5, 3]"},
    )
    assert node.cli("flow", "logs", run["id"], "parts").stdout.split()[1::2] == [
        f"in/{n}.txt" for n in "0abc"
    ]

    Path("in/a.txt").unlink()
    run, started = flow("run", "flow.toml", "--reuse", run["id"])
    assert run["steps"][1]["result"] == [0, 5, 3]
    assert started == []
    write({"total.sh": "wc -c < steps/parts.json > $RAFTOS_RESULT"})
    run, started = flow("run", "flow.toml", "--reuse", run["id"])
    assert run["steps"][1]["result"] == 9
    assert started == []
    assert node.cli("flow", "run", "flow.toml", "--reuse", "typo").exit_code == 3


@pytest.mark.parametrize(("variable", "repeated"), [("INDEX", "bc"), ("COUNT", "abc")])
def test_reuse_gives_the_index_and_count_of_a_complete_run(flow, variable, repeated):
    command = f"echo {{}} >> {Path.cwd()}/ran; echo $RAFTOS_TASK_{variable} > $RAFTOS_RESULT"
    text = f"""
        steps.parts = {{ each = "in/[abc].txt", command = "{command}" }}
        steps.total = {{ after = "parts", script = "total.sh" }}
    """
    write({"flow.toml": text.replace("abc", "ac")})
    run, _ = flow("run", "flow.toml")
    write({"flow.toml": text})
    run, started = flow("run", "flow.toml", "--reuse", run["id"])
    assert run["steps"][1]["result"] == ([0, 1, 2] if variable == "INDEX" else [3, 3, 3])
    assert started == [f"in/{name}.txt" for name in repeated]


def expire_first_step(node, run):
    """Give the step's stored files the id of a task that the cluster does not have."""
    old, new, runs = run["steps"][0]["task"], f"999999{run['steps'][0]['task']}", "/.jobs/admin/runs"
    with node.client() as client:
        for each in list(client.files.ls(f"{runs}/{old}")):
            client.files.mv(f"{runs}/{old}/{each.name}", f"{runs}/{new}/{each.name.replace(old, new, 1)}")
        record = client.kv.get_json(key := f".flows/admin/{run['id']}")
        record["steps"][0]["task"] = new
        client.kv.put_json(key, record)


def test_retry_runs_only_the_failed_item_after_the_tasks_have_expired(node, flow):
    write({"in/b.txt": "bad"})
    failed, _ = flow("run", "flow.toml")
    expire_first_step(node, failed)
    assert flow("retry", failed["id"])[1] == ["in/b.txt"]
    write({"gate": "9"})
    done, started = flow("retry", failed["id"])
    assert done["steps"][1]["result"] == [1, 9, 3]
    assert started == ["in/b.txt"]


def test_step_that_exits_0_at_its_time_limit_is_not_reused_after_it_has_expired(node, flow):
    text = '''[steps.a]\ncommand = "trap 'exit 0' TERM; sleep 200 & wait"\ntime-limit = "5s"'''
    write({"flow.toml": text})
    failed, _ = flow("run", "flow.toml")
    expire_first_step(node, failed)
    again, _ = flow("run", "flow.toml", "--reuse", failed["id"])
    assert failed["state"] == "failed"
    assert again["state"] == "failed"


@pytest.mark.parametrize(("items", "results"), [([7, '"a; b"'], [7, "a; b"]), ([], [])])
def test_items_come_from_a_result(node, flow, items, results):
    write({"flow.toml": SPLIT, "list": json.dumps(items)})
    run, _ = flow("run", "flow.toml")
    assert run["state"] == "succeeded"
    assert run["steps"][2]["result"] == results
    again, _ = flow("run", "flow.toml", "--reuse", run["id"], "--detach")
    assert [(step["task"], step["state"]) for step in again["steps"]] == [(None, "succeeded")] * 3


def test_result_that_is_not_a_list_is_an_error(node, flow):
    write({"flow.toml": SPLIT, "list": "{}"})
    ran = node.cli("flow", "run", "flow.toml", "--detach")
    assert "flow resume" in ran.stderr
    ran = node.cli("flow", "resume", ran.stdout.strip())
    assert ran.exit_code == 2
    assert "result of split" in ran.stderr


def test_steps_run_in_the_project_and_an_edit_of_the_flow_keeps_them(flow):
    text = 'project = "."\nexclude = "ran"\n[steps.a]\nmodule = "pkg.a"\n'
    write({"flow.toml": text, "pkg/a.py": "import os; open(os.environ['RAFTOS_RESULT'], 'w').write('4')"})
    run, _ = flow("run", "flow.toml")
    write({"flow.toml": text + '[steps.b]\ncommand = "cp in/a.txt $RAFTOS_RESULT"'})
    run, _ = flow("run", "flow.toml", "--reuse", run["id"])
    assert [(step["reason"], step["result"]) for step in run["steps"]] == [("reused", 4), (None, 1)]


@needs_root
@pytest.mark.parametrize("access", ["user", "none"])
def test_personal_policy_allows_projects_checkpoints_and_reuse(tmp_path, monkeypatch, access):
    script = "cd $RAFTOS_CHECKPOINT; cp n $RAFTOS_RESULT || { cp $OLDPWD/data n; raftos-checkpoint; exit 1; }"
    steps = f"""
        [steps.a]
        project = "p"
        script = "p/a.sh"
        retries = 1
        access = "{access}"
        [steps.b]
        after = "a"
        command = "cp steps/a.json $RAFTOS_RESULT"
        access = "{access}"
    """
    write({"p/a.sh": script, "p/data": "7", "flow.toml": steps})
    with running_cluster(tmp_path, 1) as made:
        made.configure(made.members[0], task_user="nobody", task_uid_base=200_000)
        made.start()
        with made.client() as client:
            wait_until("the node can run tasks", lambda: any(client.machines.list()))
        made.settle()
        token = made.cli("token", "create", "--role", "user", "--name", "ann", "--policy", "personal")
        monkeypatch.setenv("RAFTOS_TOKEN", token.stdout.strip())
        assert made.cli("fs", "put", "flow.toml", "/elsewhere").exit_code == 6
        first = made.cli("flow", "run", "flow.toml", "-o", "json")
        assert first.exit_code == 0, first.output
        write({"flow.toml": steps.replace("cp ", "mv ")})
        again = made.cli("flow", "run", "flow.toml", "--reuse", json.loads(first.stdout)["id"], "-o", "json")
    assert again.exit_code == 0, again.output
    run = json.loads(again.stdout)
    assert [(step["reason"], step["result"]) for step in run["steps"]] == [("reused", 7), (None, 7)]
