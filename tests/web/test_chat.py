"""Chat between the dashboard, the terminal chat and the command line."""

import re
import subprocess

import pytest
from playwright.sync_api import expect

from raftos.testing import Cluster
from tests.unit.cli.terminal import RAFTOS, Terminal
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]
expect.set_options(timeout=browser.TIMEOUT_MS)

TEXTS = ".messages li p:not(.by)"
UP, PAGE_UP = "\x1b[A", "\x1b[5~"


@pytest.fixture(scope="module")
def team():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def page():
    errors = []
    with browser.page() as opened:
        opened.on("pageerror", lambda error: errors.append(str(error)))
        yield opened
    assert not errors


def cli(line, login=None, code=0):
    done = subprocess.run(
        [*RAFTOS, *line.split()], env=login, input="", capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == code, done.stderr
    return done


def user(name, endpoints):
    token = cli(f"token create --role user --policy unrestricted --name {name}").stdout.strip()
    return {"RAFTOS_TOKEN": token, "RAFTOS_ENDPOINTS": ",".join(endpoints)}


def enter(page, room, login=None):
    page.goto(cli("dashboard --print", login).stdout.strip())
    page.get_by_role("link", name="Chat", exact=True).click()
    page.locator(".list").get_by_role("link", name=room).click()


def say(page, text):
    page.fill("#say", text)
    page.keyboard.press("Enter")


def test_room_shows_edits_replies_older_messages_and_archiving(team, page):
    chat = team.client().chat
    chat.create("plans")
    texts = [f"message {number}" for number in range(1, 621)]
    for text in texts:
        chat.send("plans", text, sender="bob")
    chat.mark_read("plans", 620, reader="admin")
    enter(page, "plans")
    for count in range(100, 700, 100):
        expect(page.locator(TEXTS)).to_have_count(count)
        page.get_by_role("button", name="Older messages").click()
    expect(page.get_by_role("button", name="Older messages")).to_have_count(0)
    say(page, "meet\n  at 3")
    expect(page.locator(TEXTS)).to_have_count(621)
    assert page.locator(TEXTS).last.inner_text() == "meet\n  at 3"
    cli("chat edit plans 621 later")
    cli("chat edit plans 620 mine", code=6)
    chat.redact("plans", 1, sender="bob")
    chat.send("plans", "fine", reply_to=621)
    expect(page.locator(TEXTS)).to_have_text(["redacted", *texts[1:], "later", "fine"])
    expect(page.get_by_text("edited #621")).to_be_visible()
    expect(page.locator("blockquote")).to_have_text("Reply to #621, admin: later")
    assert [found.sequence for found in chat.search("later")] == [621]

    eve = user("eve", team.endpoints)
    assert "ignored" in cli("chat send plans hi --as buildbot", eve).stderr
    assert not cli("chat send plans hi --as buildbot").stderr
    assert "chat reopen" in cli("chat archive plans", eve).stderr
    cli("chat reopen plans", eve, code=6)
    expect(page.locator("#say")).not_to_be_editable()
    page.get_by_role("button", name="Reopen").click()
    expect(page.locator("#say")).to_be_editable()


def test_post_survives_a_lost_response_and_a_rejection(team, page):
    chat = team.client().chat
    chat.create("lossy")
    enter(page, "lossy")
    page.route("**/v1/chat/post", lambda route: (route.fetch(), route.abort()), times=1)
    say(page, "once")
    say(page, "next")
    expect(page.locator(TEXTS)).to_have_text(["once", "next"])
    page.route("**/v1/chat/post", lambda route: (chat.archive("lossy"), route.continue_()), times=1)
    say(page, "kept")
    expect(page.locator(".outbox")).to_contain_text("archived")
    cli("chat reopen lossy")
    page.get_by_role("button", name="Retry").click()
    expect(page.locator(TEXTS)).to_have_text(["once", "next", "kept"])


def scroll_through(terminal, texts):
    """Check that every screen, from the last message to the first, shows a contiguous part of `texts`."""

    def shown(seen):
        return re.findall(r"(?:web|tty)-\d{3}(?:-fixed)?", seen)

    top = len(texts)
    while top:

        def continues(seen, top=top):
            part = shown(seen)
            start = texts.index(part[0]) if part and part[0] in texts else top
            return start < top <= start + len(part) and part == texts[start : start + len(part)]

        top = texts.index(shown(terminal.wait_until(continues, f"messages before {top}"))[0])
        terminal.type(PAGE_UP)


def test_two_users_agree_on_500_messages_while_the_leader_freezes(team, page):
    chat, leader = team.client(timeout_s=30).chat, team.leader()
    chat.create("general")
    endpoints = dict(zip(team.members, team.endpoints, strict=True))
    frozen = endpoints.pop(leader)
    ann, bob = user("ann", endpoints.values()), user("bob", [frozen, *endpoints.values()])
    enter(page, "general", ann)
    with Terminal([*RAFTOS, "chat", "tui", "general", "--timeout", "30"], bob) as terminal:
        terminal.wait_for("send a message to general")
        for number in range(250):
            if number == 100:
                team.pause(leader)
            say(page, f"web-{number:03}")
            page.keyboard.press("Enter")
            if edits := number % 50 == 0:
                page.keyboard.type("draft")
                terminal.wait_until(lambda seen, n=number: f"web-{n:03}" in seen, within_s=60)
                expect(page.locator(".outbox li")).to_have_count(0)
                expect(page.locator("#say")).to_have_value("draft")
                [found] = chat.search(f'"web {number:03}"')
                cli(f"chat edit general {found.sequence} {found.text}-fixed", ann)
            terminal.type(f"tty-{number:03}\r")
            terminal.wait_for(f"tty-{number:03}")
            if edits:
                expect(page.locator(TEXTS).last).to_have_text(f"tty-{number:03}")
                terminal.wait_until(lambda seen: "sending" not in seen and "send a message" in seen)
                terminal.type(UP)
                terminal.wait_until(lambda seen, old=terminal.seen: seen != old, "selection")
                terminal.type("e")
                terminal.wait_for("editing")
                terminal.type("-fixed\r")
                terminal.wait_for("send a message")
            if number == 150:
                team.resume(leader)
        expect(page.locator(TEXTS)).to_have_count(500)
        history = list(chat.history("general"))
        for sender, prefix in (("ann", "web"), ("bob", "tty")):
            expected = [f"{prefix}-{n:03}{'' if n % 50 else '-fixed'}" for n in range(250)]
            assert [each.text for each in history if each.sender == sender] == expected
        texts = [each.text for each in history]
        expect(page.locator(TEXTS)).to_have_text(texts)
        scroll_through(terminal, texts)


def test_post_reaches_the_page_without_a_history_query(team, page):
    chat = team.client().chat
    chat.create("pushed")
    chat.send("pushed", "first")
    enter(page, "pushed")
    expect(page.locator(TEXTS)).to_have_text(["first"])

    # A post that arrives during the periodic query is left to the history, so start just after one.
    with page.expect_event("requestfailed", lambda request: "chat/history" in request.url):
        page.route("**/chat/history*", lambda route: route.abort())
    expect(page.locator(".pane .problem")).to_be_visible()
    chat.send("pushed", "second")

    expect(page.locator(TEXTS)).to_have_text(["first", "second"])
