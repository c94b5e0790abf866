"""A form does what it shows, also if its subject has changed or is gone."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, check_layouts, chromium, press, tab, visit
from tests.web.people import add_team, add_user, open_as
from tests.web.test_access_forms import send

__all__ = ["chromium", "open_as", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def names(page, kind):
    items = call(page, "query", f"access/{kind}", consistency="linearizable")["items"]
    return [each["name"] for each in items]


def post(page, room, text, sender="admin", **fields):
    call(page, "command", "chat/post", room=room, sender=sender, text=text, **fields)


def start_edit(page, room):
    call(page, "command", "chat/create", room=room)
    visit(page, f"chat/{room}")
    page.fill("#say", "hunter2")
    press(page, "Send")
    page.locator(".messages li").hover()
    press(page, "Edit #1")
    expect(page.locator("#say")).to_have_value("hunter2")


def test_redacting_a_message_closes_its_edit(tab):
    start_edit(tab, "redacted")
    tab.locator(".messages li").hover()
    press(tab, "Redact #1")
    expect(tab.locator("#say")).to_have_value("")
    assert "hunter2" not in tab.evaluate("JSON.stringify({...sessionStorage})")


def test_edit_is_dropped_if_the_page_missed_the_redaction(tab, home):
    start_edit(tab, "missed")
    address = tab.url
    sender = call(tab, "query", "chat/history", room="missed")["items"][0]["sender"]
    tab.goto("about:blank")
    printed(f"raftos chat redact missed 1 --as {sender}", home)
    printed("for n in $(seq 50); do echo $n; done | raftos chat send missed - --lines", home)
    tab.goto(address)
    expect(tab.locator("#say")).to_have_value("")
    assert "hunter2" not in tab.evaluate("JSON.stringify({...sessionStorage})")


def test_failover_carries_a_draft_outside_the_url(tab):
    text = 'half a "thought" </head> & é\nin two lines'
    call(tab, "command", "chat/create", room="moved")
    visit(tab, "chat/moved")
    tab.fill("#say", text)
    origin = tab.evaluate("location.origin")
    addresses = []
    tab.on("framenavigated", lambda frame: addresses.append(frame.url))
    with tab.expect_event("load", timeout=60_000):
        tab.route(f"{origin}/**", lambda route: route.abort())
    expect(tab.locator("#say")).to_have_value(text)
    assert not tab.url.startswith(origin)
    assert not [each for each in addresses if "thought" in each]

    tab.fill("#say", "")
    tab.reload()
    expect(tab.get_by_placeholder("Post to moved")).to_have_value("")


def test_edit_of_a_removed_user_does_not_create_it_again(tab):
    add_user(tab, "gone")
    visit(tab, "users/gone")
    tab.get_by_role("heading", name="Change gone").wait_for()
    tab.get_by_label("Role").select_option("viewer")
    call(tab, "command", "access/remove_user", name="gone")
    expect(tab.get_by_role("alert")).to_contain_text("removed")
    expect(tab.get_by_role("button", name="Keep mine")).to_have_count(0)
    press(tab, "Save")
    expect(tab.get_by_role("status")).to_have_class("problem")
    assert "gone" not in names(tab, "users")


def test_two_grants_on_one_line_are_rejected(tab):
    visit(tab, "policies")
    send(tab, "Save", name="line", write="kv:a/ tasks")
    expect(tab.get_by_role("status")).to_contain_text("several grants")
    assert "line" not in names(tab, "policies")


def test_user_without_a_policy_is_shown_without_access(tab):
    add_user(tab, "cleared", policies=["personal"])
    add_user(tab, "boss", "admin")
    visit(tab, "users/cleared")
    expect(tab.locator("[name=policies]")).to_have_value("personal")
    send(tab, "Save", policies="")
    cell = tab.get_by_role("row", name="cleared").locator("[data-title=Policies]")
    expect(cell).to_have_text("no access")
    expect(tab.get_by_role("row", name="boss").locator("[data-title=Policies]")).to_have_text("everything")
    call(tab, "command", "access/create_team", name="joined", owners=["cleared"])
    expect(cell).to_have_text("only the team joined")


def test_restoring_a_version_conflicts_with_a_concurrent_write(tab, home):
    def write_first(route):
        printed("echo theirs | raftos fs put - /restored", home)
        route.continue_()

    printed("for text in one two; do echo $text | raftos fs put - /restored; done", home)
    visit(tab, "files/restored")
    tab.route("**/v1/files/{restore,copy}", write_first, times=1)
    press(tab, "Restore")
    expect(tab.get_by_role("status")).to_contain_text("another client")
    assert printed("raftos fs cat /restored", home) == "theirs"
    tab.locator(".version", has_text="Version 3").wait_for()
    tab.locator(".version", has_text="Version 1").get_by_role("button", name="Restore").click()
    expect(tab.get_by_label("Preview")).to_contain_text("one")


def test_revoked_token_is_no_longer_offered_and_a_policy_can_be_detached(tab, tmp_path):
    visit(tab, "tokens")
    send(tab, "Create", name="brief", policies="monitor")
    expect(tab.get_by_label("The new token")).to_be_visible()
    tab.get_by_role("button", name="Detach monitor").wait_for()
    check_layouts(tab, tmp_path / "tokens")
    press(tab, "Detach monitor from brief")
    expect(tab.get_by_role("row", name="brief")).to_contain_text("no access")
    expect(tab.get_by_label("The new token")).to_be_visible()
    press(tab, "Revoke brief")
    expect(tab.get_by_label("The new token")).to_have_count(0)


def test_conflict_of_a_key_names_no_revisions(tab):
    call(tab, "command", "kv/put", key="raced", value="1")
    visit(tab, "keys/raced")
    expect(tab.get_by_label("Value")).to_have_value("1")
    tab.get_by_label("Value").fill("mine")
    call(tab, "command", "kv/put", key="raced", value="2")
    press(tab, "Save")
    expect(tab.get_by_role("alert")).to_contain_text("version 2")
    expect(tab.get_by_role("status")).to_have_text("Nothing was changed, because another client was first.")


def test_mention_and_distant_reply_lead_to_their_messages(tab, home, open_as, tmp_path):
    add_team(tab, "talk", {"tess": "member"})
    call(tab, "command", "chat/create", room="talk")
    printed("(echo the question; seq 599; echo hello @tess; seq 100) | raftos chat send talk - --lines", home)
    post(tab, "talk", "the answer", reply_to=1)
    page = open_as("tess", "chat/talk")
    rejected = []
    page.on("response", lambda response: response.status == 400 and rejected.append(response.url))
    page.reload()
    press(page, "Go to the mention in #601")
    expect(page.get_by_text("hello @tess")).to_be_in_viewport()
    press(page, "Latest")
    expect(page.locator("blockquote")).to_contain_text("the question")
    check_layouts(page, tmp_path / "reply")
    page.get_by_role("link", name="#1", exact=True).click()
    expect(page.locator("li.found")).to_contain_text("the question")
    assert not rejected
