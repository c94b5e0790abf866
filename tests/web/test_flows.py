"""Flows in the dashboard, and what an ordinary user of a team sees there."""

import pytest
from playwright.sync_api import expect

from tests.cluster.harness.agents import client_of_token, needs_root
from tests.cluster.harness.team import team_cluster
from tests.trees import write
from tests.waiting import wait_until
from tests.web.conftest import printed
from tests.web.pages import visit
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

FLOW = """
name = "<b>daily</b>"
steps.fetch = { command = "true", count = 2 }
steps.clean = { command = "true", after = ["fetch"] }
steps.check = { command = "echo broken; false", after = ["fetch"] }
steps.report = { command = "true", after = ["fetch", "clean", "check"] }
"""


def test_flow_is_drawn_with_its_states_and_links_to_tasks(home):
    (home / "flow.toml").write_text(FLOW)
    printed("raftos kv put .flows/other/bad '[1]' && raftos flow run flow.toml --detach", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        page.get_by_role("link", name="Flows", exact=True).click()
        page.get_by_role("link", name="<b>daily</b>").click()
        states = ["fetch: succeeded", "clean: succeeded", "check: failed", "report: skipped"]
        expect(page.locator(".flow title")).to_have_text(states, timeout=60_000)
        expect(page.locator(".flow path")).to_have_count(5)
        expect(page.locator(".list li")).to_contain_text("failed")
        page.set_viewport_size({"width": 390, "height": 800})
        expect(page.locator(".pane .problem")).to_contain_text("Step check failed")
        expect(page.get_by_text("raftos flow retry")).to_be_visible()
        page.locator(".flow .failed").click()
        expect(page.get_by_role("log")).to_contain_text("broken", timeout=60_000)


RETRIED = """
[steps.a]
access = "user"
each = ["x", "y", "z"]
command = "[ {} != y ] || raftos kv get ann/gate"
[steps.b]
after = "a"
secret-files = ["ann/key=key"]
command = "cp key $RAFTOS_RESULT"
"""


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    with team_cluster(tmp_path_factory.mktemp("team")) as made:
        yield made


@pytest.fixture
def ann(team, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with client_of_token(*team) as client:
        yield client


@pytest.fixture
def page(team):
    errors = []
    with browser.page() as opened:
        opened.on("pageerror", lambda error: errors.append(str(error)))
        opened.on("dialog", lambda dialog: dialog.accept())
        opened.goto(team[0].members[0].endpoint)
        opened.get_by_role("button", name="With a token").click()
        opened.get_by_label("A token").fill(team[1])
        opened.get_by_role("button", name="Sign in").click()
        opened.get_by_role("heading", name="Nodes").wait_for()
        yield opened
    assert not errors


@needs_root
@pytest.mark.parametrize("is_step_retried", [False, True])
def test_failed_flow_is_reported_and_retried_as_a_whole(ann, page, is_step_retried):
    write({"daily.toml": RETRIED})
    ann.secrets.set("ann/key", "1234567890123456789")
    failed = ann.flows.wait(ann.flows.submit("daily.toml").id)
    ann.kv.put("ann/gate", "open")
    if is_step_retried:
        ann.tasks.wait(ann.tasks.retry(failed.steps[0].task).id)
        page.reload()
    page.get_by_label("Needs attention").get_by_role("link", name="daily").click()
    expect(page.locator(".flow a").first).to_contain_text("succeeded" if is_step_retried else "1 of 3 failed")
    page.get_by_role("button", name="Retry").click()
    expect(page.locator(".flow title")).to_have_text(["a: succeeded", "b: succeeded"], timeout=60_000)
    ann.kv.delete("ann/gate")
    assert ann.flows.show(failed.id).steps[0].task == failed.steps[0].task  # So it keeps its checkpoints.
    page.locator(".flow a").last.click()
    expect(page.locator(".result")).to_have_text("1234567890123456789")
    page.get_by_role("link", name="Open the flow").click()
    expect(page.get_by_role("heading", name="daily")).to_be_visible()


@needs_root
def test_retry_takes_no_variable_name_from_the_record(ann, page):
    write({"altered.toml": 'steps.a.command = "false"'})
    run = ann.flows.wait(ann.flows.submit("altered.toml").id)
    driver = {"secrets": {"PYTHONPATH": "ann/missing"}, "secret_files": {"json.py": "ann/missing"}}
    ann.kv.put_json(key := f".flows/ann/{run.id}", {**ann.kv.get_json(key), "driver": driver})
    visit(page, f"flows/ann%2F{run.id}")
    page.route("**/tasks/submit*", lambda route: route.abort())
    with page.expect_request("**/tasks/submit*") as sent:
        page.get_by_role("button", name="Retry").click()
    ann.kv.delete(key)
    spec = sent.value.post_data_json["spec"]
    assert spec["secrets"] == spec["secret_files"] == {"FLOW_SECRET_0": "ann/missing"}


@needs_root
def test_flow_is_cancelled_as_a_whole(ann, page):
    text = """
        steps.a.command = "sleep 999"
        steps.b = { command = "true", after = "a" }
        steps.c = { command = "true", after = "a", each = { result = "a" } }
    """
    write({"long.toml": text})
    run = ann.flows.submit("long.toml")
    visit(page, f"flows/ann%2F{run.id}")
    page.get_by_role("button", name="Cancel").click()
    states = ["a: cancelled", "b: cancelled", "c: cancelled"]
    expect(page.locator(".flow title")).to_have_text(states, timeout=60_000)
    assert ann.flows.show(run.id).steps[-1].state == "cancelled"
    assert [each.state for each in ann.tasks.submissions(name=f"flow-{run.id}")] == ["cancelled"]


@needs_root
def test_solved_dismissed_and_foreign_problems_are_not_listed(team, ann, page):
    team[0].cli("trigger", "add", "other", "--cron", "@yearly", "--", "false")
    team[0].cli("trigger", "fire", "other")
    wait_until("the alarm is raised", lambda: "TRIGGER_FAILED" in team[0].cli("status").output, 60)
    for name in ("solved", "dismissed", "open"):
        ann.tasks.wait(ann.tasks.submit(["false"], name=name).id)
    problems = page.get_by_label("Needs attention").locator(".alarm")
    expect(problems).to_have_count(3, timeout=30_000)
    expect(page.locator(".feed .bad", has_text="dismissed")).to_be_visible()
    ann.tasks.wait(ann.tasks.submit(["true"], name="solved").id)
    problems.filter(has_text="dismissed").get_by_role("button", name="Dismiss").click()
    expect(problems.locator("strong")).to_have_text(["Task open"], timeout=30_000)
    page.reload()
    expect(problems.locator("strong")).to_have_text(["Task open"], timeout=30_000)
    expect(page.get_by_role("heading", name="Cluster healthy")).to_be_visible()


@needs_root
def test_first_upload_creates_the_home(ann, page):
    write({"notes.txt": "hello"})
    visit(page, "files")
    page.get_by_role("link", name="/home/ann").click()
    expect(page.locator(".trail")).to_contain_text("ann")
    page.locator("input[type=file]").set_input_files("notes.txt")
    expect(page.locator(".rows")).to_contain_text("notes.txt")
    assert ann.files.cat("/home/ann/notes.txt") == b"hello"


@needs_root
def test_filters_survive_a_reload(ann, page):
    for name in ("wanted", "other"):
        ann.tasks.wait(ann.tasks.submit(["true"], name=name).id)
    visit(page, "tasks")
    page.get_by_label("Filter by name").fill("wanted")
    expect(page.locator(".list a b")).to_have_text(["wanted"])
    page.locator(".list td a").click()
    page.reload()
    expect(page.locator(".list a b")).to_have_text(["wanted"])
    expect(page.get_by_label("Filter by name")).to_have_value("wanted")
    visit(page, "events")
    page.wait_for_url(lambda url: "wanted" not in url)


@needs_root
def test_member_retries_and_copies_work_as_its_team(team, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    flow = """
        steps.a = { command = "raftos kv get lab/gate", access = "user" }
        steps.b = { command = "true", after = "a" }
    """
    write({"shared.toml": flow, "job.sh": "#!/bin/sh\n"})
    with team[0].client() as admin, browser.page() as page:
        admin.access.put_user("bob", "user", password="a long password")
        admin.teams.create("lab", owners=["bob"])
        run = admin.flows.wait(admin.flows.submit("shared.toml", team="lab").id)
        job = admin.jobs.submit("job.sh", team="lab")
        admin.kv.put("lab/gate", "open")
        page.goto(team[0].members[0].endpoint)
        page.get_by_label("Name", exact=True).fill("bob")
        page.get_by_label("Password").fill("a long password")
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("heading", name="Nodes").wait_for()

        visit(page, f"flows/lab%2F{run.id}")
        page.get_by_role("button", name="Retry").click()
        expect(page.locator(".flow title")).to_have_text(["a: succeeded", "b: succeeded"], timeout=60_000)
        assert {each.owner for each in admin.tasks.submissions(name=f"flow-{run.id}")} == {"lab"}

        visit(page, f"tasks/{job.id}")
        page.get_by_role("link", name="Run another like it").click()
        with page.expect_response("**/tasks/submit") as sent:
            page.get_by_role("button", name="Run", exact=True).click()
        copy = admin.tasks.wait(sent.value.json()["id"])
        assert (copy.owner, copy.state) == ("lab", "succeeded")
