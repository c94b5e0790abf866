"""The dashboard's key editor, and its form for an edited copy of a job."""

import json

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import answer, call, check_layouts, page, visit

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

SCRIPT = """import os, sys
print("ran", open("data.txt").read(), sys.argv[1:], os.environ.get("RAFTOS_GIT_COMMIT"))
"""
COMMIT = "git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm first"


def test_key_editor_asks_before_it_discards_an_edit(page, home):
    printed("raftos kv put ask/one 1 && raftos kv put ask/two 2", home)
    visit(page, "keys/ask/one")
    value = page.get_by_label("Value")
    expect(value).to_have_value("1")
    value.fill("unsaved")
    other_key = page.get_by_role("link", name="two")
    for leave in (
        other_key.click,
        lambda: page.evaluate("history.back()"),
        page.get_by_role("button", name="Sign out").click,
        lambda: page.evaluate("location.reload()"),
    ):
        answer(page, leave, accept=False)
        page.wait_for_url("**/keys/ask/one")
        expect(value).to_have_value("unsaved")
    answer(page, other_key.click, accept=True)
    expect(value).to_have_value("2")
    value.fill("saved")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("status")).to_contain_text("Saved")
    page.get_by_role("link", name="one").click()
    expect(value).to_have_value("1")


def test_key_list_keeps_its_length_after_a_write(page):
    for start in (0, 125):
        keys = [f"long/{number:03}" for number in range(start, start + 125)]
        call(page, "command", "kv/txn", writes=[{"op": "put", "key": key, "value": "1"} for key in keys])
    visit(page, "keys/long/000")
    rows = page.locator(".list .rows a")
    page.get_by_role("button", name="Show more").click()
    expect(rows).to_have_count(200)
    call(page, "command", "kv/put", key="long/000", value="2")
    expect(rows.first).to_contain_text("v2")
    assert rows.count() == 200


def test_recreated_key_is_overwritten_only_after_keep_mine(page, home):
    printed("raftos kv put again first", home)
    visit(page, "keys/again")
    expect(page.get_by_label("Value")).to_have_value("first")
    page.get_by_label("Value").fill("mine")
    printed("raftos kv rm again && raftos kv put again theirs", home)
    expect(page.get_by_text("Another client wrote version 1")).to_be_visible()
    save = page.get_by_role("button", name="Save").click
    delete = page.get_by_role("button", name="Delete").click
    for path, action in (("put", save), ("delete", lambda: answer(page, delete, accept=True))):
        with page.expect_response(f"**/kv/{path}") as sent:
            action()
        assert sent.value.json()["error"]["code"] == "conflict"
    assert printed("raftos kv get again", home) == "theirs"
    page.get_by_role("button", name="Keep mine").click()
    save()
    expect(page.get_by_role("status")).to_contain_text("Saved")
    assert printed("raftos kv get again", home) == "mine"


@pytest.mark.parametrize("options", ["", "--project .", "--together 2 --cpu 0.1"])
def test_edited_copy_of_a_job_runs(page, home, tmp_path, options):
    folder = tmp_path / "job"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (folder / "data.txt").write_text("input")
    commit = printed(f"cd {folder} && {COMMIT} && git rev-parse HEAD", home)
    printed(
        f"cd {folder} && touch -d yesterday data.txt && raftos run {options} --input data.txt train.py", home
    )
    original = json.loads(printed("raftos task ls -o jsonl", home).splitlines()[0])["id"].partition(".")[0]
    visit(page, f"tasks/{original}")
    page.get_by_role("link", name="Run another like it").click()
    command = page.get_by_label("Command")
    assert "raftos-job" not in command.input_value()
    command.fill(command.input_value() + " --lr 0.1")
    check_layouts(page, tmp_path / "copy")
    with page.expect_response("**/tasks/submit") as sent:
        page.get_by_role("button", name="Run", exact=True).click()
    copy = sent.value.json()["id"]
    output = printed(f"raftos task wait {copy} && raftos logs {copy}", home)
    assert "ran input ['--lr', '0.1']" in output
    before, after = (call(page, "query", "tasks/definition", id=each) for each in (original, copy))
    assert after["env"] == before["env"]
    assert after["spec"].get("env") == before["spec"].get("env")
    if "--project" in options:
        assert commit[:7] in output
        assert "RAFTOS_JOB_ORDER" in after["spec"]["env"]
