"""Stored files as the inputs of a restricted user's jobs, flows and triggers, and `run --reuse`."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftos.errors import Conflict, Denied, InvalidInput
from raftos.launcher.layout import NOT_KEPT
from raftos_cli.main import root
from tests.cluster.harness.agents import client_of_token, needs_root
from tests.cluster.harness.team import team_cluster
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [needs_root, pytest.mark.nightly, pytest.mark.timeout(240)]

QUOTE = 'printf \'"%s"\' "$(cat "$@")" > $RAFTOS_RESULT'
"""Returns the contents of its arguments."""
PICKY = f'grep -q bad "$1" && exit 1; cp "$1" $RAFTOS_OUTPUT; {QUOTE}'


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    with team_cluster(tmp_path_factory.mktemp("team")) as made:
        with made[0].client() as admin:
            admin.access.set_policy("nightly", write=["trigger:nightly"])
            [token] = (each for each in admin.access.tokens() if each.name == "ann")
            admin.access.attach_policy("nightly", f"token:{token.id}")
        yield made


@pytest.fixture
def ann(team, project):
    write({"quote.sh": QUOTE, "picky.sh": PICKY})
    with client_of_token(*team) as client:
        yield client


@pytest.fixture
def home(request):
    return "/home/ann/" + re.sub(r"\W", "", request.node.name)


@pytest.fixture
def cli(team, monkeypatch):
    monkeypatch.setenv("RAFTOS_TOKEN", team[1])
    monkeypatch.setenv("RAFTOS_ENDPOINTS", team[0].members[0].endpoint)
    return lambda *words: CliRunner().invoke(root, words)


def store(client, folder, contents):
    for name, text in contents.items():
        client.files.put(f"{folder}/{name}", text.encode())


def results(client, job):
    """By the last component of each item: the result, or the reason of a failure."""
    client.tasks.wait(job)
    tasks = client.tasks.show_many([task.id for task in client.tasks.list(submission=job)])
    return {(task.item or "").rpartition("/")[2]: task.result or task.reason for task in tasks}


def test_file_and_folder_appear_under_their_base_names(ann, home):
    store(ann, home, {"model": "m", "data/a/b": "b", "data/empty": "", "data/skip.tmp": "x"})
    ann.files.mkdir(f"{home}/data/folder")
    write({"job.sh": f"[ -d data/folder ] && [ ! -e data/skip.tmp ] && {QUOTE}"})
    inputs = [f"raftos://{home}/model", f"raftos://{home}/data/"]
    args = [inputs[0], f"raftos://{home}/data/a/b", "data/empty"]
    assert ann.jobs.run("job.sh", args, inputs=inputs, exclude=["*.tmp"]).result == "mb"


def test_names_of_files_stay_text(ann, home):
    names = ["a b", "$(exit 1)", "it's", "{}", "é;x", "*", "a?b#c%41"]
    store(ann, home, {name: str(at) for at, name in enumerate(names)})
    write({"job.sh": 'exec "$@"'})
    command = ["sh", "-c", 'printf \'"%s"\' "$(cat {})" > $RAFTOS_RESULT']
    job = ann.jobs.submit("job.sh", command, each_file=f"{home}/*")
    assert results(ann, job.id) == {name: str(at) for at, name in enumerate(names)}


def test_placeholders_and_excludes_apply_to_matches(ann, cli, home):
    store(ann, home, {"x/a b.txt": "1", "x/y/c.txt": "2", "skip/d.txt": "3"})
    write({"job.sh": 'cp "$1" "$RAFTOS_OUTPUT/$2"'})
    options = ("--each-file", f"raftos://{home}/**/*.txt", "--exclude", "skip", "--placeholders")
    ran = cli("run", "job.sh", *options, "--output-dir", "out", "--", "{}", "{/.}")
    assert ran.exit_code == 0, ran.stderr
    assert {path.name: path.read_text() for path in Path("out").iterdir()} == {"a b": "1", "c": "2"}


def test_task_gets_the_version_of_its_submission_unless_it_was_purged(ann, home):
    store(ann, home, {name: name for name in ("replaced", "deleted", "moved", "purged")})
    gate = ann.tasks.submit(["sh", "-c", "until raftos kv get ann/gate; do sleep 0.2; done"], access="user")
    job = ann.jobs.submit("quote.sh", ["{}"], each_file=f"{home}/*", after=[gate.id])
    ann.files.mv(f"{home}/moved", f"{home}/elsewhere")
    store(ann, home, {"replaced": "new", "moved": "new"})
    ann.files.rm(f"{home}/deleted")
    ann.files.rm(f"{home}/purged")
    ann.files.purge(f"{home}/purged")
    ann.kv.put("ann/gate", "open")
    found = results(ann, job.id)
    assert "was purged" in found.pop("purged")
    assert found == {name: name for name in ("replaced", "deleted", "moved")}


def test_missing_input_or_grant_fails_before_anything_runs(team, ann, home):
    with team[0].client() as admin:
        admin.files.put("/home/bob/secret", b"s")
    before = [row.id for row in ann.tasks.submissions()]
    for options, error in [
        ({"inputs": [f"raftos://{home}/none"]}, InvalidInput),
        ({"each_file": f"{home}/*"}, InvalidInput),
        ({"each_file": "/home/ann/*", "count": 2}, InvalidInput),
        ({"inputs": ["raftos:///home/bob/secret"]}, Denied),
        ({"inputs": ["raftos:///home"]}, Denied),
        ({"each_file": "/home/bob/*"}, Denied),
    ]:
        with pytest.raises(error):
            ann.jobs.submit("quote.sh", **options)
    with pytest.raises(Denied):
        ann.triggers.add("nightly", script="quote.sh", cron="@daily", each_file="/home/bob/*")
    with pytest.raises(InvalidInput, match="stored inputs"):
        ann.services.apply("denied", script="quote.sh", inputs=["raftos:///home/ann"])
    assert [row.id for row in ann.tasks.submissions()] == before


def test_reuse_runs_only_failed_changed_and_new_items(ann, cli, home):
    store(ann, home, {"a": "a", "b": "bad", "c": "c", "same": "same"})
    run = ("run", "picky.sh", "--each-file", f"{home}/*", "-o", "json")
    first = json.loads(cli(*run, "-d", "--", "{}").stdout)["id"]
    assert ann.tasks.wait(first).state == "failed"
    assert f"--reuse {first}" in cli("task", "retry", first).stderr
    ann.tasks.wait(first)
    write({"picky.sh": PICKY.replace("bad", "worse")})
    store(ann, home, {"c": "changed", "d": "worse", "same": "same"})
    second = ann.jobs.submit("picky.sh", ["{}"], each_file=f"{home}/*", reuse="picky.sh")
    assert second.reused == 2
    assert results(ann, second.id).keys() == {"b", "c", "d"}
    store(ann, home, {"d": "d"})
    third = ann.jobs.submit("picky.sh", ["{}"], each_file=f"{home}/*", reuse=second.id)
    assert results(ann, third.id) == {"d": "d"}
    for directory in ("out", "again"):
        ran = cli(*run[:-2], "--reuse", "picky.sh", "--output-dir", directory, "--", "{}")
        assert ran.exit_code == 0, ran.stderr
        assert "Reusing 5 of 5 tasks" in ran.stderr
        fetched = {path.name: path.read_text() for path in Path(directory).iterdir()}
        assert fetched == {"a": "a", "b": "bad", "c": "changed", "d": "d", "same": "same"}
    with pytest.raises(InvalidInput, match="reuses"):
        ann.jobs.gather(third.id, merge="list")


def test_reuse_compares_local_and_shared_inputs(ann, home):
    store(ann, home, {"model": "1"})
    write({"in/a": "a", "in/b": "b"})
    options = {"items": ["in/a", "in/b"], "inputs": ["in", f"raftos://{home}/model"]}
    first = ann.jobs.run("quote.sh", ["{}", "model"], **options)
    write({"in/b": "B"})
    second = ann.jobs.submit("quote.sh", ["{}", "model"], reuse=first.id, **options)
    assert results(ann, second.id) == {"b": "B1"}
    store(ann, home, {"model": "2"})
    third = ann.jobs.submit("quote.sh", ["{}", "model"], reuse=second.id, **options)
    assert results(ann, third.id) == {"a": "a2", "b": "B2"}
    store(ann, home, {"more": "3"})
    options["inputs"].append(f"raftos://{home}/more")
    assert not ann.jobs.submit("quote.sh", ["{}", "model"], reuse=third.id, **options).reused


def test_reuse_continues_one_output_folder(ann, home):
    write({"job.sh": "echo $1 > $RAFTOS_OUTPUT/${1%.*}"})
    first = ann.jobs.run("job.sh", ["{}"], items=["a.png"], output_to=f"{home}/one")
    clash = ann.jobs.submit(
        "job.sh", ["{}"], items=["a.png", "a.jpg"], output_to=f"{home}/one", reuse=first.id
    )
    assert "both wrote" in results(ann, clash.id)["a.jpg"]
    ann.jobs.run("job.sh", ["{}"], items=["a.png"], output_to=f"{home}/two", reuse=first.id)
    assert ann.files.cat(f"{home}/two/a") == b"a.png\n"


def test_reuse_keeps_the_indexes_of_a_count(ann):
    script = (
        '[ $RAFTOS_TASK_INDEX -lt $1 ] && echo "[$RAFTOS_TASK_INDEX,$RAFTOS_TASK_COUNT]" > $RAFTOS_RESULT'
    )
    job = None
    for limit in "123":
        write({"job.sh": script.replace("$1", limit)})
        job = ann.jobs.run("job.sh", count=3, reuse=job and job.id)
    assert results(ann, job.id) == {"": [2, 3]}
    with pytest.raises(InvalidInput, match="count of 3"):
        ann.jobs.submit("job.sh", count=4, reuse=job.id)
    waiting = ann.jobs.submit("job.sh", count=3, where={"no": "node"})
    with pytest.raises(Conflict, match="has not ended"):
        ann.jobs.submit("job.sh", count=3, reuse=waiting.id)
    ann.tasks.cancel(waiting.id)


def test_flow_reruns_only_changed_stored_files(ann, home):
    store(ann, home, {"in/a": "a", "in/b": "b", "model": "1"})
    step = f'script = "quote.sh"\nargs = ["{{}}", "model"]\ninputs = ["raftos://{home}/model"]'
    write({"flow.toml": f'[steps.each]\n{step}\neach-file = "{home}/in/*"'})
    first = ann.flows.wait(ann.flows.submit("flow.toml").id)
    assert results(ann, first.steps[0].task) == {"a": "a1", "b": "b1"}
    store(ann, home, {"in/b": "B"})
    second = ann.flows.wait(ann.flows.submit("flow.toml", reuse=first.id).id)
    assert results(ann, second.steps[0].task) == {"b": "B1"}


def test_trigger_finds_the_files_of_each_run(ann, cli, home):
    trigger = f'script = "picky.sh"\nargs = ["{{}}"]\ncron = "@yearly"\neach-file = "{home}/*"'
    write({"all.toml": f'[trigger.nightly]\n{trigger}\noutput-to = "{home}-out"'})
    applied = cli("apply", "-f", "all.toml")
    assert applied.exit_code == 0, applied.stderr

    def fire():
        return ann.tasks.wait(ann.triggers.fire("nightly").id)

    empty = fire()
    assert empty.state == "succeeded", empty.reason
    assert not ann.tasks.submissions(kind="step", name="nightly")
    store(ann, home, {"a": "a", "b": "bad"})
    assert not ann.triggers.apply(
        "nightly",
        ["{}"],
        script="picky.sh",
        cron="@yearly",
        each_file=f"{home}/*",
        output_to=f"{home}-out",
    ).changes
    failed = fire()
    assert failed.state == "failed"
    store(ann, home, {"b": "bad again"})
    ann.tasks.retry(failed.id)  # Another attempt continues the same run, with the same versions.
    assert ann.tasks.wait(failed.id).attempt == 2
    [array] = ann.tasks.submissions(kind="step", name="nightly")
    assert "RAFTOS_FLOW_AFTER" not in ann.tasks.show(array.id).env
    assert cli("logs", "nightly").exit_code == 0
    write({"picky.sh": QUOTE})
    repair = ann.jobs.submit("picky.sh", ["{}"], each_file=f"{home}/*", reuse="nightly")
    assert results(ann, repair.id) == {"b": "bad again"}
    store(ann, home, {"b": "b"})
    assert fire().state == "succeeded"
    assert [entry.name for entry in ann.files.ls(f"{home}-out")] == ["a", "b"]


def test_reuse_of_a_count_does_not_hide_a_clash(ann, home):
    write({"job.sh": "echo $RAFTOS_TASK_INDEX > $RAFTOS_OUTPUT/same"})
    job = None
    for _ in range(3):
        job = ann.jobs.submit("job.sh", count=2, output_to=home, reuse=job).id
        assert ann.tasks.wait(job).states["failed"] == 1
    assert ann.files.status(f"{home}/same").version == 1


@pytest.mark.parametrize(("count", "is_stored"), [(None, False), (2, True)])
def test_run_names_the_output_folder_only_if_a_task_has_succeeded(ann, cli, home, count, is_stored):
    work = 'touch $RAFTOS_OUTPUT/made; [ "$RAFTOS_TASK_INDEX" = 1 ] || sleep 99'
    write({"job.sh": f"trap 'exit 0' TERM; {work}"})
    array = ("--count", str(count)) if count else ()
    ran = cli("run", "job.sh", "--output-to", f"{home}/out", "--time-limit", "5s", *array)
    assert ran.exit_code != 0
    assert "--output-dir DIR" in ran.stderr
    assert (f"Stored in {home}/out;" in ran.stderr) is is_stored


def test_reuse_of_a_flow_does_not_hide_a_clash(ann, home):
    store(ann, home, {"in/a/same": "a", "in/b/same": "b"})
    step = f'script = "picky.sh"\nargs = ["{{}}"]\neach-file = "{home}/in/*/*"\noutput-to = "{home}/out"'
    write({"flow.toml": f"[steps.each]\n{step}"})
    run = None
    for _ in range(3):
        run = ann.flows.submit("flow.toml", reuse=run).id
        assert "both wrote" in ann.flows.wait(run).steps[0].reason
    assert ann.files.status(f"{home}/out/same").version == 1


def test_batch_is_shown_as_it_was_defined(ann, cli, home):
    def changes(*args, **options):
        given = {"script": "job.sh", "each_file": f"{home}/*.png", "output_to": f"{home}-out"} | options
        difference = ann.triggers.apply(
            "ann--thumbs", args or ["{}", "200"], cron="@yearly", dry_run=True, **given
        )
        return {each.field: (each.old, each.new) for each in difference.changes}

    store(ann, home, {"a.png": "a"})
    write({"job.sh": "cp $1 $RAFTOS_OUTPUT"})
    options = ("--script", "job.sh", "--each-file", f"{home}/*.png", "--output-to", f"{home}-out")
    assert (
        cli("trigger", "add", "ann--thumbs", "--cron", "@yearly", *options, "--", "{}", "200").exit_code == 0
    )
    run = ann.tasks.wait(ann.triggers.fire("ann--thumbs").id).id
    for command in (("trigger", "show", "ann--thumbs"), ("task", "show", run), ("task", "ls", run)):
        shown = cli(*command).stdout
        assert "./job.sh '{}' 200" in shown
        assert f"{home}/*.png" in shown
        assert f"{home}-out" in shown
        assert "run-scheduled" not in shown

    assert changes() == {}
    assert changes(each_file=f"{home}/*.jpg") == {"each_file": (f"{home}/*.png", f"{home}/*.jpg")}
    assert changes(output_to=f"{home}-new") == {"output_to": (f"{home}-out", f"{home}-new")}
    assert [*changes("{}", "400")] == ["argv"]
    assert [*changes(cpu=2)] == ["needs"]
    write({"job.sh": "true"})
    assert [*changes()] == ["files.job.sh"]
    ann.triggers.remove("ann--thumbs")
    created = ann.triggers.apply("ann--new", script="job.sh", each_file=f"{home}/*", cron="@yearly")
    assert [each.new for each in created.changes if each.field == "access"] == ["none"]
    ann.files.put(ann.triggers.show("ann--new").spec.job.manifest, b"damaged")
    assert "damaged" in cli("trigger", "show", "ann--new").stderr
    ann.triggers.remove("ann--new")


def test_history_of_a_service_names_its_changed_script(ann):
    write({"serve.sh": "sleep 1"})
    ann.services.run("ann--web", script="serve.sh", replicas=0)
    write({"serve.sh": "sleep 2"})
    ann.services.update("ann--web", script="serve.sh")
    assert [each.field for each in ann.services.history("ann--web").items[0].changes] == ["files.serve.sh"]
    ann.services.remove("ann--web")


def test_trigger_passes_variables_without_staging_their_values(ann, home, tmp_path):
    store(ann, home, {"in/a": "a"})
    write({"job.sh": 'echo "$KEY $COUNT" > $RAFTOS_OUTPUT/seen'})
    env = {"KEY": "private value", "COUNT": 3}
    options = {"each_file": f"{home}/in/*", "output_to": home, "env": env}
    ann.triggers.apply("nightly", script="job.sh", cron="@yearly", **options)
    assert ann.tasks.wait(ann.triggers.fire("nightly").id).state == "succeeded"
    assert ann.files.cat(f"{home}/seen") == b"private value 3\n"
    ann.files.get_tree("/.jobs/ann", tmp_path / "jobs")
    staged = [path for path in (tmp_path / "jobs").rglob("*") if path.is_file() and path.name != "seen"]
    assert staged
    assert not [path for path in staged if b"private value" in path.read_bytes()]


TWO_COPIES = "cp $1 $RAFTOS_OUTPUT; cp $1 $RAFTOS_OUTPUT/${1##*/}.bak"


def test_reuse_restores_missing_outputs(ann, home):
    store(ann, home, {"in/a": "a", "in/b": "b", "in/c": "c"})
    write({"job.sh": TWO_COPIES})
    options = {"each_file": f"{home}/in/*", "output_to": f"{home}/out"}
    first = ann.jobs.run("job.sh", ["{}"], **options)
    idle = ann.jobs.run("job.sh", ["{}"], reuse=first.id, **options)
    ann.files.rm(f"/.jobs/ann/runs/{first.id}", recursive=True)  # As after a week.
    ann.files.rm(f"{home}/out/a.bak")
    store(ann, home, {"out/b": "edited"})
    third = ann.jobs.submit("job.sh", ["{}"], reuse=idle.id, **options)
    assert results(ann, third.id) == {"a": None}
    assert ann.files.cat(f"{home}/out/a.bak") == b"a"
    assert ann.files.cat(f"{home}/out/b") == b"edited"
    ann.files.rm(f"{home}/out", recursive=True)
    assert not ann.jobs.submit("job.sh", ["{}"], reuse=third.id, **options).reused


def test_reuse_replaces_the_output_of_another_input(ann, home):
    options = {"each_file": f"{home}/in/*", "output_to": home}
    store(ann, home, {"in/a": "one"})
    first = ann.jobs.run("picky.sh", ["{}"], **options)
    for text in ("two", "one"):
        store(ann, home, {"in/a": text})
        ann.jobs.run("picky.sh", ["{}"], reuse=first.id, **options)
        assert ann.files.cat(f"{home}/a") == text.encode()


def test_reuse_of_a_count_restores_missing_outputs(ann, home):
    write({"job.sh": "cd $RAFTOS_OUTPUT; touch a$RAFTOS_TASK_INDEX b$RAFTOS_TASK_INDEX"})
    first = ann.jobs.run("job.sh", count=2, output_to=home)
    ann.files.rm(f"{home}/a1")
    assert ann.jobs.run("job.sh", count=2, output_to=home, reuse=first.id).state == "succeeded"
    assert [entry.name for entry in ann.files.ls(home)] == ["a0", "a1", "b0", "b1"]


def test_reuse_of_a_flow_restores_missing_outputs(ann, home):
    store(ann, home, {"in/a": "a", "in/b": "b"})
    step = f'script = "job.sh"\nargs = ["{{}}"]\neach-file = "{home}/in/*"\noutput-to = "{home}/out"'
    write({"job.sh": TWO_COPIES, "flow.toml": f"[steps.each]\n{step}"})
    first = ann.flows.wait(ann.flows.submit("flow.toml").id)
    ann.files.rm(f"{home}/out/b")
    second = ann.flows.wait(ann.flows.submit("flow.toml", reuse=first.id).id)
    assert ann.files.cat(f"{home}/out/b") == b"b"
    assert results(ann, second.steps[0].task) == {"b": None}


def test_task_fails_if_its_only_results_are_in_its_working_directory(ann, home):
    write({"job.sh": 'for name in $1; do eval touch "$name"; done'})
    items = ["result", "", "scratch $RAFTOS_OUTPUT/kept"]
    found = results(ann, ann.jobs.submit("job.sh", ["{}"], items=items, output_to=home).id)
    assert "'result'" in found.pop("result")
    assert found == {"": None, "kept": None}


def test_undeclared_checkpoint_is_reported_by_commands_that_show_no_log(ann, cli):
    write({"flow.toml": '[steps.a]\ncommand = "touch $RAFTOS_CHECKPOINT/state"'})
    ran = cli("flow", "run", "flow.toml", "-o", "json")
    assert NOT_KEPT in ran.stderr
    assert NOT_KEPT in cli("task", "wait", json.loads(ran.stdout)["steps"][0]["task"]).stderr


def test_steps_get_a_triggers_events_without_staging_them(ann, home, tmp_path):
    first = '[steps.a]\ncommand = "[ $RAFTOS_TASK_ATTEMPT = 2 ]"'
    second = '[steps.b]\nafter = ["a"]\ncommand = "printenv RAFTOS_TRIGGER_DATA > $RAFTOS_RESULT"'
    write({"flow.toml": f"{first}\n{second}"})
    ann.triggers.apply("nightly", flow="flow.toml", event="files.written", prefix=f"{home}/")
    known = {run.id for run in ann.flows.list()}
    store(ann, home, {"private name": ""})
    [run] = wait_until("the flow starts", lambda: {run.id for run in ann.flows.list()} - known, 60)
    wait_until("the flow fails", lambda: ann.flows.show(run).steps[1].state == "skipped", 60)
    ann.triggers.pause("nightly")
    assert "RAFTOS_TRIGGER_DATA" in ann.tasks.show(ann.flows.show(run).steps[0].task).env
    retried = ann.flows.wait(ann.flows.retry(run).id)
    assert retried.steps[1].result["events"][0]["path"] == f"{home}/private name"
    ann.triggers.remove("nightly")
    ann.files.get_tree("/.jobs/ann/staged", tmp_path / "staged")
    assert not [path for path in (tmp_path / "staged").iterdir() if b"private name" in path.read_bytes()]


def test_group_with_an_output_folder_is_not_cancelled_for_an_early_answer(ann, cli, home):
    write({"job.sh": "touch $RAFTOS_OUTPUT/$RAFTOS_TASK_INDEX"})
    run = ("run", "job.sh", "--together", "2", "--cpu", "0.1", "--output-to", home)
    before = [row.id for row in ann.tasks.submissions()]
    assert cli(*run, "--need", "1").exit_code == 2
    assert [row.id for row in ann.tasks.submissions()] == before
    job = json.loads(cli(*run, "-d", "-o", "json").stdout)["id"]
    with pytest.raises(InvalidInput, match="all its tasks"):
        ann.jobs.gather(job, need=1)
    ann.jobs.gather(job, need="all")
    assert [entry.name for entry in ann.files.ls(home)] == ["0", "1"]


def test_retry_of_a_group_does_not_suggest_reuse(ann, cli):
    write({"job.sh": "exit 1"})
    job = ann.jobs.submit("job.sh", together=2, cpu=0.1).id
    ann.tasks.wait(job)
    assert "repeat `raftos run`." in cli("task", "retry", job).stderr
    ann.tasks.wait(job)


def test_wait_for_a_retried_array_warns_that_it_was_superseded(ann, cli, home):
    write({"second.sh": '[ "$RAFTOS_TASK_ATTEMPT$(cat "$1")" != 1old ] && cp "$1" $RAFTOS_OUTPUT'})
    jobs = []
    for text in ("old", "new"):
        store(ann, f"{home}/in", {"a": text})
        jobs.append(
            ann.jobs.submit("second.sh", ["{}"], each_file=f"{home}/in/*", output_to=f"{home}/out").id
        )
        ann.tasks.wait(jobs[-1])
    ann.tasks.retry(jobs[0])
    waited = cli("task", "wait", jobs[0])
    assert waited.exit_code == 0
    assert "superseded" in waited.stderr
