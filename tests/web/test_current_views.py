"""Open objects follow their changes, lists are whole, and filters match the text that is shown."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, check_layouts, chromium, drop, press, submit, tab, visit

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_open_key_follows_changes_outside_the_listed_folder(tab, home):
    printed("raftos kv put here/key old", home)
    visit(tab, "keys/here/key")
    expect(tab.get_by_label("Value")).to_have_value("old")
    tab.get_by_label("Key prefix").fill("elsewhere/")
    printed("raftos kv put here/key new", home)
    expect(tab.get_by_label("Value")).to_have_value("new")


def test_open_file_disappears_when_it_is_moved(tab, home):
    printed("echo text | raftos fs put - /open/file", home)
    visit(tab, "files/open/file")
    expect(tab.get_by_role("button", name="Rename")).to_be_visible()
    printed("raftos fs mv /open/file /open/moved", home)
    expect(tab.get_by_role("button", name="Rename")).to_have_count(0)


def test_versions_have_pages_and_are_restored_once(tab, home, tmp_path):
    printed("echo text | raftos fs put - /versions", home)
    for _ in range(59):
        call(tab, "command", "files/copy", path="/versions", to="/versions")
    visit(tab, "files/versions")
    press(tab, "Next page")
    expect(tab.locator(".kept")).to_have_count(10)
    tab.get_by_role("button", name="Restore").last.dblclick(delay=100)
    press(tab, "Previous page")
    expect(tab.locator(".kept").first).to_contain_text("Version 61:")
    check_layouts(tab, tmp_path / "versions")
    assert call(tab, "query", "files/stat", path="/versions", consistency="linearizable")["version"] == 61


def test_outputs_have_pages_and_an_array_links_to_them(tab, home):
    (home / "many.sh").write_text("for n in $(seq 130); do echo $n > $RAFTOS_OUTPUT/$n; done")
    array = printed("raftos run many.sh --count 1 --detach", home)
    printed(f"raftos task wait {array}", home)
    visit(tab, f"tasks/{array}.1")
    press(tab, "Next page")
    expect(tab.locator(".outputs li")).to_have_count(30)
    visit(tab, f"tasks/{array}")
    expect(tab.get_by_label("Tasks of the array")).to_be_visible()
    tab.get_by_role("link", name="Output files").click()
    expect(tab.locator(".rows a span")).to_have_text([f"{array}.1"])


def test_log_search_ignores_colours(tab):
    task = submit(tab, "printf", r"\033[31mERROR\033[0m: disk\nother\n")
    visit(tab, f"tasks/{task}")
    expect(tab.get_by_role("log")).to_contain_text("other")
    tab.get_by_label("Search the output").fill("ERROR: disk")
    expect(tab.get_by_role("log")).to_have_text("ERROR: disk")
    tab.get_by_label("Search the output").fill("31m")
    expect(tab.get_by_role("log")).to_have_text("No line matches")


def test_event_filter_matches_the_shown_text(tab):
    call(tab, "command", "chat/create", room="lobby")
    visit(tab, "events")
    tab.get_by_label("Filter events").fill("Room lobby opened")
    expect(tab.locator(".feed li")).to_contain_text(["room lobby opened"])
    tab.get_by_label("Filter events").fill("time_ms")
    expect(tab.get_by_text("No event matches")).to_be_visible()


def test_deleted_files_have_a_filter_and_a_folder_keeps_its_own(tab, home):
    printed("echo text | raftos fs put - /bin/kept", home)
    for number in range(210):
        call(tab, "command", "files/copy", path="/bin/kept", to=f"/bin/old/{number:03}")
    printed("raftos fs rm -r /bin/old", home)
    visit(tab, "files/bin")
    press(tab, "Show")
    tab.locator("li.deleted").nth(199).get_by_role("button").click()
    expect(tab.get_by_text("Restored /bin/old/199")).to_be_in_viewport()
    tab.get_by_label("Part of the path").fill("209")
    expect(tab.locator("li.deleted span")).to_have_text(["/bin/old/209"])
    tab.get_by_label("Part of the name").fill("ke")
    tab.get_by_role("link", name="kept").click()
    tab.get_by_role("button", name="Rename").wait_for()
    tab.go_back()
    expect(tab.get_by_label("Part of the name")).to_have_value("ke")


def test_file_can_be_dropped_beside_the_listing(tab, home, tmp_path):
    (tmp_path / "beside").write_text("text")
    printed("raftos fs mkdir /blank", home)
    visit(tab, "files/blank")
    tab.get_by_text("Nothing here").wait_for()
    drop(tab, tmp_path / "beside", at={"x": 700, "y": 630})
    expect(tab.get_by_role("status")).to_contain_text("1 file is stored")


def test_laptop_shows_all_instances(tab, home, tmp_path):
    printed("raftos service run four --replicas 4 --cpu 0.01 --drain 0 --min-healthy 0 -- sleep 99", home)
    visit(tab, "services/four")
    expect(tab.get_by_role("cell", name="healthy", exact=True)).to_have_count(4)
    tab.screenshot(path=tmp_path / "laptop.png")
    expect(tab.locator("tbody tr").last).to_be_in_viewport(ratio=0.9)
    check_layouts(tab, tmp_path / "service")
    printed("raftos service rm four --no-wait", home)


def test_restart_explains_zero_replicas(tab, home):
    printed("raftos service run none --cpu 0.01 --drain 0 -- sleep 99 && raftos service scale none 0", home)
    visit(tab, "services/none")
    press(tab, "Restart")
    expect(tab.get_by_role("status")).to_contain_text("Scale it up")
