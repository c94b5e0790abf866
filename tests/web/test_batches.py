"""Batches in the dashboard: their copies, their retries and their items."""

import json

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, chromium, fact, press, submit, tab, visit

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

SCRIPT = """#!/bin/sh
grep -q bad "$1" && echo "<b>$1</b> is bad" >&2 && exit 1
echo "$(cat "$1")$2" > "$RAFTOS_OUTPUT/${1##*/}.out"
"""


def put(home, **texts_by_path):
    commands = [f"echo {text} | raftos fs put - {path}" for path, text in texts_by_path.items()]
    printed(" && ".join(commands), home)


def run_batch(home, folder, options=""):
    """Run the script on the files in a folder, and return the job's id once it has ended."""
    (home / "tag.sh").write_text(SCRIPT)
    where = f"--each-file '{folder}/in/*' --output-to {folder}/out"
    job = printed(f"raftos run tag.sh {where} {options} --detach -- {{}} 2>/dev/null", home)
    printed(f"raftos task wait {job} || true", home)
    return job


def run_form(tab, home):
    """Press Run, and return the new task's id once it has ended."""
    with tab.expect_response("**/tasks/submit") as sent:
        press(tab, "Run")
    made = sent.value.json()["id"]
    printed(f"raftos task wait {made}", home)
    return made


def test_copy_of_a_batch_reads_todays_inputs(tab, home):
    put(home, **{"/copy/in/a": "old", "/copy/in/skip.tmp": "bad"})
    first = run_batch(home, "/copy", "--exclude '*.tmp'")
    put(home, **{"/copy/in/a": "new", "/copy/in/b": "added"})
    visit(tab, f"tasks/{first}")
    tab.get_by_role("link", name="Run another like it").click()
    run_form(tab, home)
    assert printed("raftos fs cat /copy/out/a.out", home) == "new"
    assert printed("raftos fs cat /copy/out/b.out", home) == "added"
    expect(fact(tab, "Items")).to_have_text("2 up to date")
    update = "--each-file '/copy/in/*' --output-to /copy/out --exclude '*.tmp' --update --dry-run -o json"
    assert json.loads(printed(f"raftos run tag.sh {update} -- {{}}", home))["due"] == []


def test_copy_of_a_batch_takes_other_arguments_or_rejects_them(tab, home):
    put(home, **{"/edit/in/a": "text"})
    visit(tab, f"tasks/{run_batch(home, '/edit')}/copy")
    options = tab.get_by_label("Other options")
    original = options.input_value()
    options.fill(json.dumps({"spec": {"argv": ["true"]}}))
    press(tab, "Run")
    expect(tab.get_by_role("status")).to_contain_text("spec.argv")
    options.fill(original)
    command = tab.locator("[name=line]")
    command.press("Control+End")
    command.press_sequentially(" -edited")
    run_form(tab, home)
    assert printed("raftos fs cat /edit/out/a.out", home) == "text-edited"


def test_edited_command_does_not_execute_items(tab, home):
    array = submit(tab, "echo", "{}", items=["$(echo executed)"])
    visit(tab, f"tasks/{array}/copy")
    expect(tab.locator("[name=count]")).to_be_disabled()
    tab.locator("[name=line]").fill("echo got {} | cat")
    assert "got $(echo executed)" in printed(f"raftos logs {run_form(tab, home)}.1", home)


def test_batch_shows_its_places_and_its_retry_names_the_old_inputs(tab, home):
    put(home, **{"/show/in/a": "good", "/show/in/b": "bad"})
    printed("raftos chat create ops", home)
    job = run_batch(home, "/show", "--notify ops")
    visit(tab, f"tasks/{job}")
    expect(tab.locator(".pane")).to_contain_text("A retry reads the old inputs")
    expect(fact(tab, "Each file")).to_have_text("/show/in/*")
    expect(fact(tab, "Output to").get_by_role("link")).to_have_attribute("href", "#/files/show/out")
    expect(fact(tab, "Notify").get_by_role("link")).to_have_attribute("href", "#/chat/ops")
    expect(fact(tab, "Items")).to_have_text("1 up to date, 1 failed")
    put(home, **{"/show/in/a": "changed"})
    expect(fact(tab, "Items")).to_have_text("0 up to date, 1 failed, 1 out of date")
    visit(tab, f"tasks/{job}.1")
    expect(fact(tab, "Input").get_by_role("link")).to_have_attribute("href", "#/files/show/in/a")
    tab.get_by_role("link", name="/show/out/a.out").click()
    expect(fact(tab, "Input")).to_have_text("/show/in/a (version 1)")


def test_running_array_retries_its_failures_together(tab, home):
    script = '[ "$RAFTOS_TASK_INDEX" = 2 ] && exec sleep 200; [ "$RAFTOS_TASK_ATTEMPT" -gt 1 ]'
    array = submit(tab, "sh", "-c", script, count=3, spec={"needs": {"cpu": 0}})
    visit(tab, f"tasks/{array}")
    expect(tab.locator(".pane")).to_contain_text("2 failed")
    press(tab, "Run the failed tasks again")
    expect(tab.locator(".pane")).to_contain_text("2 succeeded")
    call(tab, "command", "tasks/cancel", id=array)


def test_back_returns_to_the_page_of_an_array(tab):
    array = submit(tab, "true", count=502, spec={"where": {"pool": "absent"}})
    call(tab, "command", "tasks/cancel", id=array)
    visit(tab, f"tasks/{array}")
    press(tab, "Next page")
    rows = tab.locator(".pane .tasks a")
    expect(rows).to_have_count(2)
    rows.first.click()
    expect(tab.get_by_role("log")).to_have_text("It never started")
    tab.go_back()
    expect(rows).to_have_count(2)


def test_task_that_ran_once_shows_no_attempt(tab):
    def as_if_recalled(route):
        """An assignment that is recalled before it starts uses up a number."""
        task = route.fetch().json()
        attempts = [{**each, "attempt": 2} for each in task["attempts"]]
        route.fulfill(json={**task, "attempt": 2, "attempts": attempts})

    tab.route("**/tasks/show*", as_if_recalled)
    visit(tab, f"tasks/{submit(tab, 'true')}")
    expect(fact(tab, "Exit code")).to_have_text("0")
    expect(fact(tab, "Attempt")).to_have_count(0)
    tab.unroute_all(behavior="ignoreErrors")


def test_stream_filter_keeps_the_range(tab):
    visit(tab, f"tasks/{submit(tab, 'sh', '-c', 'seq 5000; echo done >&2')}")
    log = tab.get_by_role("log")
    expect(log).to_contain_text("done")
    tab.get_by_label("Stream").select_option("stdout")
    expect(log).not_to_contain_text("done")
    expect(log).to_contain_text("5000")
    assert log.inner_text().split() == [str(number) for number in range(4001, 5001)]


def test_flows_show_a_cancellation_and_the_reasons_of_failed_items(tab, home):
    stopped = """
        steps.a.command = "sleep 200"
        steps.b = { command = "true", after = "a", count = 2 }
    """
    (home / "stopped.toml").write_text(stopped)
    (home / "broken.toml").write_text('steps.a = { command = "echo no {} >&2; false", each = ["x"] }')
    run = json.loads(printed("raftos flow run stopped.toml --detach -o json 2>/dev/null", home))
    printed(f"raftos task cancel {run['steps'][0]['task']}; raftos flow run broken.toml || true", home)
    visit(tab, "flows")
    expect(tab.locator(".list li", has_text="stopped")).to_contain_text("cancelled")
    assert "cancelled" in printed("raftos flow ls | grep stopped", home)
    tab.get_by_role("link", name="broken").click()
    expect(tab.locator(".pane .problem")).to_have_text("Step a failed: x: no x")


def test_log_names_the_node_that_is_not_responding(tab, home):
    task = submit(tab, "sleep", "200", spec={"where": {"node": "n3"}})
    visit(tab, f"tasks/{task}")
    expect(tab.get_by_role("log")).to_have_text("No output yet")
    printed("raftos dev kill 3", home)
    try:
        problem = tab.locator(".log + .problem")
        expect(problem).to_contain_text("n3")
        assert "is the cluster running" not in problem.inner_text()
    finally:
        printed("raftos dev restart 3", home)
