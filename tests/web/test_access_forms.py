"""The forms for policies, users and tokens report what the command line reports, and overwrite nothing."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, check_layouts, chromium, new_token, press, sign_in, tab, visit

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def send(tab, button, role=None, **fields):
    for name, value in fields.items():
        tab.locator(f"form [name={name}]").fill(value)
    if role:
        tab.get_by_label("Role").select_option(role)
    press(tab, button)


def stored(tab, kind, name):
    items = call(tab, "query", f"access/{kind}", consistency="linearizable")["items"]
    return next(each for each in items if each["name"] == name)


def test_saving_a_changed_policy_is_a_conflict(tab, home):
    printed("raftos policy set team --write kv:a/ --write kv:b/", home)
    visit(tab, "policies/team")
    tab.locator("[name=write]").fill("kv:a/\nkv:b/\nkv:c/")
    printed("raftos policy set team --write kv:a/", home)
    press(tab, "Save")
    expect(tab.get_by_role("status")).to_contain_text("changed meanwhile")
    assert stored(tab, "policies", "team")["write"] == ["kv:a/"]
    press(tab, "Take theirs")
    expect(tab.locator("[name=write]")).to_have_value("kv:a/")


def test_saving_a_changed_user_is_a_conflict(tab, home):
    printed("echo hunter2 | raftos user put demoted --role admin", home)
    visit(tab, "users/demoted")
    tab.get_by_label("Role").select_option("operator")
    printed("raftos user put demoted --role viewer --keep", home)
    press(tab, "Save")
    expect(tab.get_by_role("status")).to_contain_text("changed meanwhile")
    assert stored(tab, "users", "demoted")["role"] == "viewer"
    press(tab, "Keep mine")
    press(tab, "Save")
    expect(tab.get_by_role("status")).to_contain_text("Saved")
    assert stored(tab, "users", "demoted")["role"] == "operator"


@pytest.mark.parametrize("kind", ["users", "tokens"])
def test_operator_with_a_policy_is_explained(tab, kind):
    visit(tab, kind)
    button, fields = ("Save", {"password": "hunter2"}) if kind == "users" else ("Create", {})
    send(tab, button, "operator", name=f"op-{kind}", policies="personal", **fields)
    expect(tab.get_by_role("status")).to_contain_text("Operators cannot be restricted")
    expect(tab.get_by_role("row", name=f"op-{kind}")).to_contain_text("only secrets and rate")


def test_reused_name_warns_of_withheld_grants(tab, home):
    printed("echo hunter2 | raftos user put reused --role user --policy personal", home)
    printed("raftos kv put reused/left 1", home)
    call(tab, "command", "access/remove_user", name="reused")
    visit(tab, "users")
    send(tab, "Save", name="reused", password="hunter2", policies="personal")
    expect(tab.get_by_role("status")).to_contain_text("left kv:reused/")


def test_logins_are_told_from_their_token(tab, home, tmp_path):
    token = new_token(home, "--role admin --name deputy")
    new_token(home, "--role user --name limited --policy personal")
    press(tab, "Sign out")
    sign_in(tab, token)
    tab.get_by_title("deputy, admin").wait_for()
    visit(tab, "tokens")
    kinds = tab.get_by_role("row", name="deputy").locator("[data-title=Kind]")
    expect(kinds).to_contain_text(["browser login (this one)", "token"])
    expect(tab.get_by_role("row", name="limited")).to_contain_text("personal")
    check_layouts(tab, tmp_path / "tokens")


def test_each_line_is_one_grant(tab):
    visit(tab, "policies")
    send(tab, "Save", name="line", write="files:/a\n kv:a/\n\ntasks\nkv:x, y")
    expect(tab.get_by_role("status")).to_contain_text("Saved")
    assert stored(tab, "policies", "line")["write"] == ["files:/a", "kv:a/", "tasks", "kv:x, y"]


def test_second_user_gets_the_default_role(tab):
    visit(tab, "users")
    for name in ("first", "second"):
        send(tab, "Save", name=name, password="hunter2")
        expect(tab.get_by_role("status")).to_contain_text(f"Saved the user {name}")
        assert stored(tab, "users", name)["role"] == "user"


def test_failed_token_shows_no_earlier_value(tab):
    visit(tab, "tokens")
    send(tab, "Create", name="good", policies="monitor")
    expect(tab.get_by_label("The new token")).to_be_visible()
    send(tab, "Create", name="bad", policies="absent")
    expect(tab.get_by_role("status")).to_contain_text("no policy")
    expect(tab.get_by_label("The new token")).to_have_count(0)


def test_fresh_link_signs_in_an_open_tab(tab, home):
    token = new_token(home, "--role viewer --name linked")
    tab.goto(printed(f"RAFTOS_TOKEN={token} raftos dashboard --print --endpoint n1", home))
    expect(tab.get_by_title("linked, viewer")).to_be_visible()


def test_controls_follow_the_role(tab, home):
    printed("echo hunter2 | raftos user put rising --role viewer", home)
    press(tab, "Sign out")
    tab.get_by_label("Name").fill("rising")
    tab.get_by_label("Password").fill("hunter2")
    press(tab, "Sign in")
    tab.get_by_title("rising, viewer").wait_for()
    printed("raftos user put rising --role admin --keep", home)
    expect(tab.get_by_role("link", name="Policies")).to_be_visible()
