"""The dashboard's uploads in bundles, drops on a file's page, and renaming a folder."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, chromium, drop, press, tab, visit
from tests.web.people import add_team, open_as

__all__ = ["chromium", "open_as", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_member_of_a_team_uploads_small_files_in_bundles(tab, open_as, home, tmp_path):
    contents = {f"{number:03}": bytes([number]) * number for number in range(150)}
    contents["large"] = bytes(range(256)) * 400
    tree = tmp_path / "tree"
    tree.mkdir()
    for name, content in contents.items():
        (tree / name).write_bytes(content)
    (tree / "tab\tname").write_text("invalid")
    add_team(tab, "lab", {"ann": "member"})
    page = open_as("ann", "files/lab")
    page.evaluate("delete Crypto.prototype.subtle")  # As on plain HTTP, outside localhost.
    single = []
    page.on("request", lambda request: request.method == "PUT" and single.append(request.url))

    drop(page, tree)
    expect(page.get_by_role("status")).to_contain_text("151 files are stored")
    expect(page.get_by_label("Failed uploads").locator("li")).to_contain_text(["control character"])
    assert [url.rpartition("/")[2] for url in single] == ["large"]
    printed(f"raftos fs get -r /lab/tree {tmp_path}/back", home)
    assert {path.name: path.read_bytes() for path in (tmp_path / "back").iterdir()} == contents


def test_file_that_appears_after_the_check_is_not_replaced(tab, home, tmp_path):
    def write_first(route):
        printed("echo theirs | raftos fs put - /raced/taken", home)
        route.continue_()

    for name in ("free", "taken"):
        (tmp_path / name).write_text("mine")
    call(tab, "command", "files/mkdir", path="/raced")
    visit(tab, "files/raced")
    tab.route("**/v1/files/put_many", write_first)
    drop(tab, tmp_path / "free", tmp_path / "taken")
    expect(tab.get_by_role("status")).to_contain_text("1 file is stored")
    expect(tab.get_by_label("Failed uploads").locator("b")).to_have_text(["/raced/taken"])
    assert printed("raftos fs cat /raced/taken", home) == "theirs"


def test_drop_on_a_files_page_replaces_it_and_its_folder_is_renamed(tab, home, tmp_path):
    printed("echo old | raftos fs put - /before/note", home)
    (tmp_path / "note").write_text("new")
    visit(tab, "files/before/note")
    expect(tab.get_by_label("Preview")).to_contain_text("old")
    drop(tab, tmp_path / "note", at=tab.get_by_label("Preview").bounding_box())
    expect(tab.get_by_label("Preview")).to_contain_text("new")
    expect(tab.get_by_role("status")).to_contain_text("1 file is stored")

    visit(tab, "files/before")
    tab.get_by_role("link", name="note").wait_for()
    tab.evaluate("() => { window.prompt = () => 'after'; }")
    press(tab, "Rename")
    expect(tab.get_by_role("heading", level=1)).to_contain_text("after")
    expect(tab.locator(".rows a span")).to_have_text(["note"])


def test_failover_names_the_upload_that_it_would_stop(tab, tmp_path):
    (tmp_path / "held").write_text("held")
    call(tab, "command", "files/mkdir", path="/held")
    visit(tab, "files/held")
    origin = tab.evaluate("location.origin")
    tab.evaluate("() => { window.confirm = (text) => { window.asked = text; return false; }; }")
    tab.route("**/v1/files/put_many", lambda _route: None)  # It gets no response.
    drop(tab, tmp_path / "held")
    expect(tab.get_by_role("status")).to_contain_text("Uploading")
    tab.route(f"{origin}/**", lambda route: route.abort())
    expect(tab.get_by_text("then open another page")).to_be_visible(timeout=60_000)
    assert "stop the upload to /held?" in tab.evaluate("window.asked")
    tab.unroute_all(behavior="ignoreErrors")
