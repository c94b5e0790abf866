"""Five common problems are each found and explained, from the dashboard alone and from the CLI alone."""

import json
import os
import shutil
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from tests.cluster.harness.disks import mounted
from tests.waiting import wait_until
from tests.web.conftest import printed
from tests.web.pages import page, visit
from tools import console

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

FLOW = """
name = "nightly"
steps.parse = { command = ["sh", "-c", "test $0 != b.csv || { echo bad header >&2; exit 4; }", "{}"], each = ["a.csv", "b.csv"] }
steps.skipped = { command = "true", after = ["parse"] }
"""  # noqa: E501
LABEL = "a node with gpu=a100"


@pytest.fixture(scope="module")
def home():
    """One member on a disk of 256 MiB, with all five problems."""
    if os.geteuid():
        pytest.skip("mounting a small disk needs root")
    with ExitStack() as stack:
        folder = stack.enter_context(console.temporary_home())
        stack.enter_context(mounted(disk := folder / "disk", "size=256m"))
        stack.callback(console.run, "raftos dev stop", folder)
        (folder / "flow.toml").write_text(FLOW)
        for command in (
            "dev start --nodes 1 --data-dir disk/data --detach",
            "service run worker --cpu 0.1 -- sh -c 'echo no database >&2; exit 3'",
            "trigger add report --cron @yearly --label pool=batch -- true",
            "trigger fire report",
            "task submit --name train --label gpu=a100 -- true",
            "flow run flow.toml || test $? = 1",
        ):
            printed(f"raftos {command}", folder)
        with (disk / "ballast").open("wb") as ballast:
            while "DISK_LOW" not in printed("raftos status", folder):
                assert shutil.disk_usage(disk).free > 32 << 20
                os.posix_fallocate(ballast.fileno(), 0, os.fstat(ballast.fileno()).st_size + (16 << 20))
        wait_until("the wait is explained", lambda: LABEL in printed("raftos task ls", folder), 60)
        yield folder


def test_doctor_names_each_problem_and_its_next_command_explains_it(home):
    code, output = console.run("raftos doctor -o json", home)
    findings = {each["subject"]: each for each in json.loads(output)["items"]}
    assert code == 1
    assert "step skipped" not in findings
    assert "raftos fs purge" in findings["DISK_LOW n1"]["remedy"]
    for subject, cause in {
        "service worker": "no database",
        "trigger report": "a node with pool=batch",
        "task train": LABEL,
        "flow nightly": "b.csv",
    }.items():
        assert cause in printed(findings[subject]["remedy"].split("`")[1], home)


def test_logs_explain_each_kind_of_work_by_name(home):
    for name, text in {
        "worker": "no database",
        "worker --previous": "no database",
        "nightly": "bad header",
        "parse": "b.csv",
        "report": "pool=batch",
        "train": LABEL,
    }.items():
        assert text in printed(f"raftos logs {name}", home)


def test_overview_names_each_problem_and_links_to_its_cause(page):
    attention = page.get_by_label("Needs attention")
    expect(attention).to_contain_text("raftos fs purge")
    expect(attention).to_contain_text("Flow nightly")
    expect(attention).not_to_contain_text("skipped")
    for name, cause in {
        "worker": "no database",
        "report": "a node with pool=batch",
        "train": LABEL,
        "parse": "b.csv",
        "n1": "free of 256.0 MiB",
    }.items():
        visit(page, "overview")
        attention.get_by_role("link", name=name, exact=True).first.click()
        expect(attention).to_have_count(0)
        expect(page.locator("main")).to_contain_text(cause)


def test_search_reaches_work_by_name(page):
    for name, place in {"worker": "services/worker", "nightly": "flows/", "train": "tasks/"}.items():
        page.keyboard.press("Control+k")
        page.get_by_role("textbox", name="Go to").fill(name)
        expect(page.locator(".palette li").first).to_contain_text(name)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**/#/{place}**")
