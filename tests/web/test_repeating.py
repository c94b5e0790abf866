"""Running tasks and flows again, and submitting copies of them."""

import json

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, chromium, new_token, press, submit, tab, visit

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

FLOW = """
[steps.first]
script = "first.sh"

[steps.later]
script = "later.sh"
after = ["first"]
"""
RECORD_STATES = """() => {
    window.states = new Set();
    const record = () => states.add(document.querySelector(".flow a:last-of-type")?.getAttribute("class"));
    new MutationObserver(record).observe(document.body, { subtree: true, attributes: true });
}"""


def copy(tab, home, task, edit=lambda: None):
    """Submit a copy. Return its id and its output."""
    visit(tab, f"tasks/{task}/copy")
    edit()
    with tab.expect_response("**/tasks/submit") as sent:
        press(tab, "Run")
    made = sent.value.json()["id"]
    printed(f"raftos task wait {made}", home)
    return made, printed(f"raftos logs {made}", home)


def test_run_again_retries_a_whole_array(tab, home):
    array = printed("raftos task submit --count 2500 --label pool=absent -- true", home).splitlines()[-1]
    printed(f"raftos task cancel {array}", home)
    visit(tab, f"tasks/{array}")
    expect(tab.locator(".pane")).to_contain_text("2,500 cancelled")
    tab.get_by_role("button", name="Next page").wait_for()  # The list moves the buttons when it arrives.
    with tab.expect_response("**/tasks/retry") as sent:
        press(tab, "Run again")
    assert sent.value.ok, sent.value.text()
    expect(tab.locator(".pane")).to_contain_text("2,500 pending")
    printed(f"raftos task cancel {array}", home)


def test_copy_keeps_the_index(tab, home):
    array = submit(tab, "sh", "-c", "echo index $RAFTOS_TASK_INDEX of $RAFTOS_TASK_COUNT", count=3)
    _, output = copy(tab, home, f"{array}.3")
    assert "index 2 of 3" in output


def test_copy_keeps_the_name(tab, home):
    made, _ = copy(tab, home, submit(tab, "true", name="nightly"))
    assert call(tab, "query", "tasks/show", id=made)["name"] == "nightly"


def test_copy_keeps_checkpoint_options_and_empty_variables(tab, home):
    (home / "saves.sh").write_text('echo "auto $RAFTOS_AUTO_CHECKPOINT, empty ${EMPTY-unset}."')
    job = printed("raftos run saves.sh --auto-checkpoint --env EMPTY= --detach", home)
    _, output = copy(tab, home, job)
    assert "auto true, empty ." in output


def test_copy_of_a_triggers_run_has_its_variables(tab, home):
    printed("raftos trigger add yearly --cron @yearly -- printenv RAFTOS_TRIGGER_NAME", home)
    call(tab, "command", "triggers/fire", name="yearly")
    [run] = call(tab, "query", "triggers/show", name="yearly", consistency="linearizable")["runs"]
    _, output = copy(tab, home, run["task"])
    assert output == "yearly"


def test_copy_of_another_users_job_has_its_own_outputs(tab, home):
    token = new_token(home, "--role user --name ann")
    (home / "hers.sh").write_text("cat data.txt > $RAFTOS_OUTPUT/out")
    (home / "data.txt").write_text("input")
    job = printed(f"RAFTOS_TOKEN={token} raftos run hers.sh --input data.txt --detach", home)

    def allow_any_node():
        """A user's job needs an isolated node, which a development cluster does not have."""
        field = tab.get_by_label("Other options")
        options = json.loads(field.input_value())
        del options["spec"]["where"]["isolated"]
        field.fill(json.dumps(options))

    made, _ = copy(tab, home, job, allow_any_node)
    assert printed(f"raftos fs cat /.jobs/admin/runs/{made}/{made}/1/output/out", home) == "input"


def test_later_step_is_never_failed_or_expired_during_a_retry(tab, home):
    (home / "flow.toml").write_text(FLOW)
    (home / "first.sh").write_text('test "$RAFTOS_TASK_ATTEMPT" -gt 1 && sleep 2')
    (home / "later.sh").write_text("echo later")
    printed("raftos flow run flow.toml || true", home)
    path = printed("raftos kv ls .flows/ -o name", home).removeprefix(".flows/")
    visit(tab, f"flows/{path.replace('/', '%2F')}")
    later = tab.locator(".flow a").last
    expect(later).to_have_class("skipped")
    tab.evaluate(RECORD_STATES)
    printed(f"raftos flow retry {path.partition('/')[2]}", home)
    expect(later).to_have_class("succeeded", timeout=60_000)
    assert not {"failed", "expired"} & set(tab.evaluate("[...states]"))
    _, output = copy(tab, home, later.get_attribute("href").rpartition("/")[2])
    assert output == "later"


def test_form_trims_the_node_and_explains_bad_input(tab, home):
    visit(tab, f"tasks/{submit(tab, 'true')}/copy")
    options = tab.get_by_label("Other options")
    options.fill("null")
    press(tab, "Run")
    expect(tab.get_by_role("status")).to_contain_text("must be a JSON object")
    options.fill(json.dumps({"spec": {"needs": {"memory": "0.125GiB"}}}))
    tab.locator("[name=line]").fill("  ")
    press(tab, "Run")
    expect(tab.get_by_role("status")).to_contain_text("Enter a command")
    tab.locator("[name=line]").fill("true")
    tab.locator("[name=node]").fill(" n2 ")
    with tab.expect_response("**/tasks/submit") as sent:
        press(tab, "Run")
    task = call(tab, "query", "tasks/show", id=sent.value.json()["id"], consistency="linearizable")
    assert task["where"] == {"node": "n2"}
    assert task["needs"]["memory"] == 128 << 20
