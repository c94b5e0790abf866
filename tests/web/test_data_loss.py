"""The dashboard neither overwrites, deletes nor discards data without asking."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import answer, call, page, submit, visit

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_replacing_and_deleting_a_file_are_confirmed_and_conditional(page, home):
    def upload(text):
        page.locator("input[type=file]").set_input_files({"name": "f", "mimeType": "", "buffer": text})

    def write_elsewhere():
        printed("echo theirs | raftos fs put - /d/f", home)

    printed("raftos fs mkdir /d", home)
    visit(page, "files/d")
    expect(page.get_by_text("Nothing here")).to_be_visible()
    upload(b"first")
    expect(page.get_by_role("status")).to_contain_text("1 file is stored")
    answer(page, lambda: upload(b"second"), accept=False)
    expect(page.get_by_role("status")).to_contain_text("1 skipped")
    assert printed("raftos fs cat /d/f", home) == "first"
    answer(page, lambda: upload(b"third"), accept=True, meanwhile=write_elsewhere)
    expect(page.get_by_role("status")).to_contain_text("changed this file meanwhile")
    assert printed("raftos fs cat /d/f", home) == "theirs"
    answer(page, lambda: upload(b"fourth"), accept=True)
    expect(page.get_by_role("status")).to_contain_text("1 file is stored")
    assert printed("raftos fs cat /d/f", home) == "fourth"

    visit(page, "files/d/f")
    delete = page.get_by_role("button", name="Delete the file").click
    answer(page, delete, accept=False)
    answer(page, delete, accept=True, meanwhile=write_elsewhere)
    expect(page.locator(".problem")).to_contain_text("version")
    expect(page.locator(".kept")).to_have_count(4)
    answer(page, delete, accept=True)
    expect(page.get_by_text("Nothing here")).to_be_visible()


def test_deleted_files_are_listed_and_restored(page, home):
    printed("for name in one in/two; do echo $name | raftos fs put - /gone/$name; done", home)
    printed("raftos fs rm /gone/one && raftos fs rm -r /gone", home)
    printed("raftos fs mkdir /gone/one", home)
    visit(page, "files/gone")
    page.get_by_role("button", name="Show", exact=True).click()
    rows = page.locator("li.deleted")
    expect(rows).to_contain_text(["/gone/in/two", "/gone/one"])
    expect(rows.first).to_contain_text("retained until")
    rows.first.get_by_role("button", name="Restore").click()
    expect(rows).to_have_count(1)
    assert printed("raftos fs cat /gone/in/two", home) == "in/two"
    rows.get_by_role("button", name="Restore").click()
    expect(page.locator(".problem")).to_contain_text("in its way")


def test_saving_a_key_keeps_its_expiry_and_line_endings(page):
    call(page, "command", "kv/put", key="k", value="a\r\nb\nc\r\n", ttl_ms=7_200_000)
    before = call(page, "query", "kv/get", key="k", consistency="linearizable")
    visit(page, "keys/k")
    expect(page.get_by_label("Value")).to_have_value("a\nb\nc\n")
    page.get_by_label("Value").press("Control+Home")
    page.keyboard.type("x\ny")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("status")).to_contain_text("version 2")
    after = call(page, "query", "kv/get", key="k")
    assert after["value"] == "x\r\nya\r\nb\nc\r\n"
    assert after["expires_ms"] == pytest.approx(before["expires_ms"], abs=5_000)


def test_cancelling_a_task_is_confirmed(page):
    task = submit(page, "true", spec={"where": {"pool": "absent"}})
    visit(page, f"tasks/{task}")
    cancel = page.get_by_role("button", name="Cancel")
    answer(page, cancel.click, accept=False)
    assert call(page, "query", "tasks/show", id=task, consistency="linearizable")["state"] == "pending"
    answer(page, cancel.click, accept=True)
    expect(cancel).to_have_count(0)


def test_failover_asks_before_discarding_an_edit(page, home):
    call(page, "command", "kv/put", key="draft", value="stored")
    visit(page, "keys/draft")
    expect(page.get_by_label("Value")).to_have_value("stored")
    page.get_by_label("Value").fill("unsaved")
    origin = page.evaluate("location.origin")
    [serving] = [
        node
        for node in call(page, "query", "status", consistency=None)["nodes"]
        if node["endpoint"] == origin
    ]
    answer(page, lambda: printed(f"raftos dev kill {serving['name'][1:]}", home), accept=False)
    expect(page.get_by_text("Copy your unsaved input").first).to_be_visible()
    expect(page.get_by_label("Value")).to_have_value("unsaved")
    answer(page, lambda: visit(page, "overview"), accept=True)
    page.wait_for_url(lambda url: not url.startswith(origin))
    expect(page.get_by_role("heading", name="Nodes")).to_be_visible()
