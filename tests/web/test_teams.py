"""Teams in the dashboard: who manages one, and what its members and former members are shown and offered."""

from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect

from tests.web.pages import call, check_layouts, chromium, fact, press, tab, visit
from tests.web.people import add_team, add_user, open_as

__all__ = ["chromium", "open_as", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

LEAVING_MS = 2_000
"""How long a page may still show a team that its user has left."""


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def test_admin_creates_a_team_and_its_owner_manages_the_members(tab, open_as, tmp_path):
    add_user(tab, "ann")
    add_user(tab, "<b>ob")
    visit(tab, "teams")
    tab.locator("[name=name]").fill("lab")
    tab.get_by_label("Owners").fill("ann")
    check_layouts(tab, tmp_path / "teams")
    press(tab, "Create")
    expect(tab.get_by_role("row", name="ann")).to_contain_text("owner")

    ann = open_as("ann", "teams")
    ann.get_by_role("link", name="lab", exact=True).wait_for()
    expect(button(ann, "Create")).to_have_count(0)
    ann.get_by_role("link", name="lab", exact=True).click()
    ann.locator("[name=user]").fill("<b>ob")
    ann.locator("[name=rank]").select_option("reader")
    press(ann, "Save")
    expect(ann.get_by_role("row", name="<b>ob")).to_contain_text("reader")
    check_layouts(ann, tmp_path / "team")

    bob = open_as("<b>ob", "teams/lab")
    expect(bob.get_by_role("row", name="ann")).to_be_visible()
    expect(bob.locator("main button")).to_have_count(0)

    press(ann, "Remove ann")
    expect(ann.get_by_role("status")).to_contain_text("only owner")
    press(ann, "Remove <b>ob")
    expect(ann.get_by_role("row", name="<b>ob")).to_have_count(0)


@pytest.mark.parametrize("kind", ["files", "keys", "chat", "tasks", "events"])
def test_page_shows_nothing_of_a_team_that_its_user_has_left(tab, open_as, kind):
    team = f"left-{kind}"
    user = f"leaver-{kind}"
    add_team(tab, team, {user: "member"})
    call(tab, "command", "files/mkdir", path=f"/{team}/classified")
    call(tab, "command", "kv/put", key=f"{team}/k", value="classified")
    call(tab, "command", "chat/create", room=f"{team}--classified")
    spec = {"argv": ["echo", "classified"]}
    task = call(tab, "command", "tasks/submit", spec=spec, team=team)["id"]
    places = {"files": team, "keys": f"{team}/k", "chat": f"{team}--classified", "tasks": task, "events": ""}
    page = open_as(user, f"{kind}/{places[kind]}")
    if kind == "keys":
        expect(page.get_by_label("Value")).to_have_value("classified")
        page.get_by_label("Value").fill("classified, with an unsaved edit")
        secret = page.get_by_label("Value")
    else:
        secret = page.locator("main :is(li, code, dd, .log)").filter(has_text="classified")
    expect(secret.first).to_be_visible()

    call(tab, "command", "access/remove_member", team=team, user=user)
    expect(secret).to_have_count(0, timeout=LEAVING_MS)


def test_pages_open_on_own_names_and_offer_only_what_is_granted(tab, open_as, tmp_path):
    add_team(tab, "seen", {"rita": "reader"})
    call(tab, "command", "files/mkdir", path="/seen/folder")
    call(tab, "command", "kv/put", key="seen/k", value="1")
    call(tab, "command", "chat/create", room="seen")
    page = open_as("rita", "files")
    expect(page.locator(".rows a")).to_have_text(["/home/rita", "/seenread-only"])
    check_layouts(page, tmp_path / "files")
    page.get_by_role("link", name="/home/rita").click()
    expect(page.get_by_text("Upload", exact=True)).to_be_visible()
    for folder, entry in (("seen", "folder"), ("", "/seen")):
        visit(page, f"files/{folder}")
        page.get_by_role("link", name=entry).wait_for()
        expect(page.locator("main :is(button, .button)")).to_have_text(["Show"])

    visit(page, "keys")
    expect(page.locator(".rows button")).to_have_text(["rita/", "seen/"])
    page.get_by_role("link", name="New").click()
    expect(page.get_by_label("Key", exact=True)).to_have_value("rita/")
    check_layouts(page, tmp_path / "keys")
    visit(page, "keys/seen/k")
    expect(page.get_by_text("read-only")).to_be_visible()
    expect(button(page, "Save")).to_have_count(0)

    visit(page, "chat/seen")
    expect(page.get_by_text("You may only read this room")).to_be_visible()
    check_layouts(page, tmp_path / "chat")
    press(page, "Start the room rita")
    expect(page.get_by_placeholder("Post to rita")).to_be_visible()


def test_open_key_loses_save_with_its_write_grant(tab, open_as):
    call(tab, "command", "access/set_policy", name="only-keys", write=["kv:app/"])
    add_user(tab, "keyed", policies=["only-keys"])
    page = open_as("keyed", "files")
    expect(page.get_by_text("You have no folder")).to_be_visible()
    visit(page, "keys/app/k")
    page.get_by_label("Value").fill("unsaved")
    call(tab, "command", "access/set_policy", name="only-keys", read=["kv:app/"])
    expect(button(page, "Save")).to_have_count(0)
    expect(page.get_by_label("Value")).to_have_value("unsaved")


def test_owner_creates_a_token_for_the_team(tab, open_as, tmp_path):
    add_team(tab, "tokened", {"olga": "owner"})
    page = open_as("olga", "tokens")
    page.locator("[name=name]").fill("ci")
    page.locator("[name=team]").select_option("tokened")
    expect(page.locator("[name=role] option")).to_have_text(["viewer", "user"])
    check_layouts(page, tmp_path / "token")
    press(page, "Create")
    token = page.get_by_label("The new token").input_value()
    whoami = page.request.get(urljoin(tab.url, "/v1/whoami"), headers={"Authorization": f"Bearer {token}"})
    assert whoami.json()["works_as"] == "tokened"
    visit(tab, "tokens")
    expect(tab.get_by_role("row", name="tokened--ci")).to_contain_text("only the team tokened")
    visit(page, "teams/tokened")
    press(page, "Revoke tokened--ci")
    expect(page.get_by_role("row", name="tokened--ci")).to_have_count(0)


def test_admin_submits_a_task_for_any_team(tab):
    add_team(tab, "night", {})
    visit(tab, "tasks/")
    tab.locator("[name=line]").fill("true")
    tab.locator("[name=team]").select_option("night")
    press(tab, "Run")
    expect(fact(tab, "Submitted")).to_contain_text("by night")


def test_task_for_a_team_that_its_user_has_left_is_rejected(tab, open_as):
    add_team(tab, "former", {"fred": "member"})
    page = open_as("fred", "tasks/")
    page.locator("[name=line]").fill("true")
    page.locator("[name=team]").select_option("former")
    call(tab, "command", "access/remove_member", team="former", user="fred")
    page.wait_for_function("async () => (await import('/page/live.js')).me.value.teams.length === 0")
    press(page, "Run")
    expect(page.locator("form .problem")).to_contain_text("former")
