"""A team's results in the dashboard, as its members and readers see them."""

import os
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.team import team_cluster
from tests.trees import write
from tests.web.pages import check_layouts, chromium, fact, press, visit
from tests.web.people import PASSWORD
from tools import browser

__all__ = ["chromium"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), needs_root]

RUN_MS = 60_000
"""A trigger's run starts two programs, one after the other."""
SCRIPT = """#!/bin/sh
grep -qv '^[0-9]*$' "$1" && echo "<b>not a number</b> in $1" >&2 && exit 1
awk '{ sum += $1 } END { print sum }' "$1" > "$RAFTOS_OUTPUT/${1##*/}.sum"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with team_cluster(tmp_path_factory.mktemp("team")) as (made, _):
        with made.client() as admin:
            for name, role in {"ada": "admin", "bob": "user", "rita": "user"}.items():
                admin.access.put_user(name, role, password=PASSWORD)
        yield made


@pytest.fixture
def admin(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with cluster.client() as client:
        yield client


@pytest.fixture
def signed_in(chromium, cluster):
    @contextmanager
    def open_as(user):
        errors = []
        with chromium.new_context(viewport={"width": 1280, "height": 844}) as context:
            context.set_default_timeout(browser.TIMEOUT_MS)
            page = context.new_page()
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.on("dialog", lambda dialog: dialog.accept())
            page.goto(cluster.members[0].endpoint)
            page.get_by_label("Name", exact=True).fill(user)
            page.get_by_label("Password").fill(PASSWORD)
            press(page, "Sign in")
            page.get_by_role("heading", name="Nodes").wait_for()
            yield page
        assert not errors

    return open_as


def follow(page, name):
    page.get_by_role("link", name=name, exact=True).first.click()


def upload(page, texts_by_name):
    write(texts_by_name)
    page.locator("input[type=file]").set_input_files([*texts_by_name])
    expect(page.locator(".upload .fine")).to_contain_text("stored")


def create_lab(page):
    follow(page, "Teams")
    page.locator("[name=name]").fill("lab")
    page.get_by_label("Owners").fill("ada")
    press(page, "Create")
    page.locator("[name=user]").fill("bob")
    press(page, "Save")
    expect(page.get_by_role("row", name="bob")).to_contain_text("member")


def test_member_repairs_a_failed_item_and_sees_the_result_with_its_origin(admin, signed_in, tmp_path):
    shots = Path(os.environ.get("RAFTOS_TEST_SCREENSHOTS", tmp_path))
    with signed_in("ada") as page:
        create_lab(page)
        check_layouts(page, shots / "results-team")
    # A script is a local file, so only a client can define the trigger.
    write({"sum.sh": SCRIPT})
    admin.chat.create("lab")
    admin.files.mkdir("/lab/inbox")
    work = {"each_file": "/lab/inbox/*.txt", "output_to": "/lab/sums", "notify": "lab"}
    admin.triggers.add("lab--sums", ["{}"], script="sum.sh", watch=True, **work)

    with signed_in("bob") as page:
        follow(page, "Triggers")
        follow(page, "lab--sums")
        expect(fact(page, "When")).to_have_text("watch /lab/inbox/*.txt")
        expect(fact(page, "Script")).to_have_text("/bin/sh ./sum.sh '{}'")
        expect(fact(page, "Output to")).to_have_text("/lab/sums")
        expect(fact(page, "Notify")).to_have_text("lab")
        follow(page, "/lab/inbox/*.txt")
        upload(page, {"a.txt": "1\n2\n", "b.txt": "3\nfour\n", "c.txt": "5\n"})
        page.go_back()
        expect(fact(page, "Items")).to_have_text("2 up to date, 1 failed", timeout=RUN_MS)
        failed = page.get_by_role("row", name="/lab/inbox/b.txt").first
        expect(failed).to_contain_text("<b>not a number</b> in lab/inbox/b.txt")
        check_layouts(page, shots / "results-trigger")

        failed.get_by_role("link", name="failed").click()
        expect(page.get_by_role("log")).to_contain_text("<b>not a number</b>")
        check_layouts(page, shots / "results-item")
        fact(page, "Array").get_by_role("link").click()
        expect(fact(page, "Items")).to_have_text("2 up to date, 1 failed")
        check_layouts(page, shots / "results-batch")
        follow(page, "Run another like it")
        expect(page.get_by_label("Team")).to_have_value("lab")
        check_layouts(page, shots / "results-copy")
        page.go_back()
        page.go_back()
        fact(page, "Input").get_by_role("link").click()
        expect(page.get_by_label("Preview")).to_contain_text("four")
        follow(page, "inbox")
        upload(page, {"b.txt": "3\n4\n"})

        follow(page, "Triggers")
        follow(page, "lab--sums")
        expect(fact(page, "Items")).to_have_text("3 up to date", timeout=RUN_MS)
        follow(page, "b.txt.sum")
        expect(page.get_by_label("Preview").locator("pre")).to_have_text("7")
        expect(fact(page, "Made by")).to_contain_text("trigger lab--sums of lab")
        expect(fact(page, "Input")).to_have_text("/lab/inbox/b.txt (version 2)")
        check_layouts(page, shots / "results-origin")


def test_form_runs_a_task_as_a_team_that_a_reader_can_only_watch(admin, signed_in):
    admin.teams.create("ops", owners=["bob"])
    admin.teams.add("ops", "rita", rank="reader")
    admin.triggers.add("ops--yearly", ["true"], cron="@yearly")
    with signed_in("bob") as page:
        visit(page, "tasks/")
        page.locator("[name=line]").fill("false")
        page.get_by_label("Team").select_option("ops")
        press(page, "Run")
        expect(fact(page, "Submitted")).to_contain_text("by ops")
        expect(page.get_by_role("button", name="Run again")).to_be_visible()
        task = page.url.rpartition("/")[2]

    with signed_in("rita") as page:
        visit(page, "triggers/ops--yearly")
        expect(fact(page, "Owner")).to_have_text("ops")
        expect(page.locator("main").get_by_role("button")).to_have_count(0)
        visit(page, f"tasks/{task}")
        expect(fact(page, "Exit code")).to_have_text("1")
        expect(page.get_by_role("button", name="Run again")).to_have_count(0)
        admin.teams.remove("ops", "rita")
        expect(page.locator("main")).not_to_contain_text("false")


def test_member_copies_a_teams_update_which_runs_only_what_has_changed(admin, signed_in):
    admin.teams.create("sums", owners=["bob"])
    write({"sum.sh": SCRIPT})
    for name in "ab":
        admin.files.put(f"/sums/in/{name}", b"1\n")
    work = {"each_file": "/sums/in/*", "output_to": "/sums/out", "update": True, "team": "sums"}
    job = admin.jobs.run("sum.sh", ["{}"], **work)
    with signed_in("bob") as page:
        visit(page, f"tasks/{job.id}/copy")
        press(page, "Run")
        expect(page.get_by_role("status")).to_contain_text("nothing was submitted")
        admin.files.put("/sums/in/b", b"1\n1\n")
        with page.expect_response("**/tasks/submit") as sent:
            press(page, "Run")
        copy = admin.tasks.wait(sent.value.json()["id"])
    assert copy.owner == "sums"
    assert copy.count == 1
    assert admin.files.cat("/sums/out/b.sum") == b"2\n"
