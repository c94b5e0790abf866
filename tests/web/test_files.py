"""Uploading folders, and renaming, previewing and deleting on the dashboard's page of files."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import answer, check_layouts, drop, page, visit
from tools import console

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def open_empty_folder(page, home, name):
    printed(f"raftos fs mkdir /{name}", home)
    visit(page, f"files/{name}")
    expect(page.get_by_role("button", name="Delete the folder")).to_be_visible()


def test_dropped_folder_is_uploaded_and_each_failure_is_listed(page, home, tmp_path):
    # A browser lists a folder in batches of 100.
    names = ["first", *(f"tree/many/{number}" for number in range(105)), "tree/a #?%é", "last"]
    blocked = ["tree/blocked/one", "tree/blocked/two"]
    local = tmp_path / "local"
    for name in names + blocked:
        (local / name).parent.mkdir(parents=True, exist_ok=True)
        (local / name).write_text(name)
    (local / "tree/empty").mkdir()
    (local / "tree/latin1-\udce9").mkdir()
    open_empty_folder(page, home, "drop")
    printed("echo file | raftos fs put - /drop/tree/blocked", home)

    drop(page, local / "first", local / "tree", local / "last")
    expect(page.get_by_role("status")).to_contain_text("108 files are stored", timeout=90_000)
    failures = page.get_by_label("Failed uploads").locator("li b")
    assert sorted(failures.all_text_contents()) == ["/drop/tree/", *(f"/drop/{name}" for name in blocked)]
    expect(page.get_by_label("Failed uploads")).to_contain_text("a name in this folder is not valid UTF-8")
    check_layouts(page, tmp_path / "upload")
    printed(f"raftos fs get -r /drop {tmp_path}/back", home)
    assert [(tmp_path / "back" / name).read_text() for name in names] == names
    assert (tmp_path / "back/tree/empty").is_dir()

    (local / "first").write_text("changed")
    (local / "new").write_text("new")
    answer(page, lambda: drop(page, local / "first", local / "new", local / "last"), accept=False)
    expect(page.get_by_role("status")).to_contain_text("2 skipped")
    assert printed("raftos fs cat /drop/first && raftos fs cat /drop/new", home) == "firstnew"


def test_upload_shows_progress_and_asks_before_it_is_stopped(page, home, tmp_path):
    (tmp_path / "slow").write_bytes(bytes(4 << 20))
    open_empty_folder(page, home, "slow")
    network = {"offline": False, "latency": 0, "downloadThroughput": -1, "uploadThroughput": 100_000}
    session = page.context.new_cdp_session(page)
    session.send("Network.enable")
    session.send("Network.emulateNetworkConditions", network)
    drop(page, tmp_path / "slow")
    expect(page.get_by_role("status")).to_contain_text("KiB of 4.0 MiB")
    answer(page, lambda: visit(page, "overview"), accept=False)
    expect(page.get_by_role("progressbar")).to_be_visible()
    with page.expect_event("requestfailed", lambda request: request.method == "PUT"):
        answer(page, lambda: visit(page, "overview"), accept=True)


def test_rename_never_replaces_another_file(page, home):
    def rename(name):
        page.once("dialog", lambda dialog: dialog.accept(name))
        page.get_by_role("button", name="Rename").click()

    printed("for name in old taken; do echo $name | raftos fs put - /names/$name; done", home)
    visit(page, "files/names/old")
    rename("taken")
    expect(page.locator(".problem")).to_contain_text("/names/taken")
    rename("new #1")
    expect(page.get_by_role("heading", level=1)).to_contain_text("new #1")
    rename("/elsewhere/moved")
    expect(page.get_by_role("heading", level=1)).to_contain_text("elsewhere / moved")
    assert printed("raftos fs cat /elsewhere/moved && raftos fs cat /names/taken", home) == "old\ntaken"


def test_previews_show_text_and_images_and_run_nothing(page, home, tmp_path):
    script = '<svg xmlns="http://www.w3.org/2000/svg" onload="alert(1)"><script>alert(2)</script></svg>'
    files = {
        "page.html": script.encode(),
        "drawing.svg": script.encode(),
        "disguised.png": script.encode(),
        "large.txt": ("a" + "é" * 100_000).encode(),  # The cut falls within a character.
        "large.png": bytes(9 << 20),
        "binary": b"\xff\xfe\x01",
        "empty": b"",
        "photo.PNG": page.screenshot(),
    }
    (tmp_path / "local").mkdir()
    for name, content in files.items():
        (tmp_path / "local" / name).write_bytes(content)
    printed(f"raftos fs put -r {tmp_path}/local /previews", home)
    preview = page.get_by_label("Preview", exact=True)
    for name, text in {
        "page.html": script,
        "binary": "not UTF-8 text",
        "drawing.svg": script,
        "disguised.png": "not a valid image",
        "empty": "is empty",
        "large.png": "larger than 8.0 MiB",
        "large.txt": "The first 64.0 KiB of 195.3 KiB",
    }.items():
        visit(page, f"files/previews/{name}")
        expect(preview).to_contain_text(text)
        expect(preview.locator("svg, script, img, iframe")).to_have_count(0)
    assert preview.locator("pre").text_content() == "a" + "é" * 32_767
    check_layouts(page, tmp_path / "text")
    printed("echo rewritten | raftos fs put - /previews/large.txt", home)
    expect(preview.locator("pre")).to_have_text("rewritten")
    visit(page, "files/previews/photo.PNG")
    expect(preview.locator("img")).to_have_js_property("naturalWidth", 1280)
    check_layouts(page, tmp_path / "image")


def test_deleting_a_folder_is_confirmed(page, home):
    questions = []
    page.on("dialog", lambda dialog: questions.append(dialog.message))
    printed("for name in kept old/a old/in/b; do echo $name | raftos fs put - /parent/$name; done", home)
    visit(page, "files/parent/old")
    delete = page.get_by_role("button", name="Delete the folder").click
    answer(page, delete, accept=False)
    assert "/parent/old with its 2 files" in questions[0]
    assert printed("raftos fs cat /parent/old/a", home) == "old/a"
    answer(page, delete, accept=True)
    expect(page.locator(".rows a span")).to_have_text(["kept"])
    code, _ = console.run("raftos fs cat /parent/old/in/b", home)
    assert code == 3


def test_deleting_a_folder_asks_again_if_it_has_changed(page, home):
    questions = []

    def respond(dialog):
        questions.append(dialog.message)
        if len(questions) == 1:
            printed("echo late | raftos fs put - /busy/late", home)
            dialog.accept()
        else:
            dialog.dismiss()

    open_empty_folder(page, home, "busy")
    page.on("dialog", respond)
    with page.expect_event("dialog", lambda dialog: "its 1 file" in dialog.message):
        page.get_by_role("button", name="Delete the folder").click()
    assert "its 0 files" in questions[0]
    assert printed("raftos fs cat /busy/late", home) == "late"
