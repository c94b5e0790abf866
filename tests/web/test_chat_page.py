"""The dashboard's chat: pending posts, drafts, unread messages, search and changes to messages."""

import asyncio
import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from raftos import AsyncClient
from raftos.common.mentions import mention_pattern
from raftos.testing import Cluster
from tests.unit.cli.terminal import RAFTOS, Terminal
from tests.waiting import wait_until
from tests.web.pages import OVERFLOWS, Axe, chromium, press, set_visibility, sign_in, visit
from tests.web.test_chat import TEXTS, cli, say, user
from tools import browser

__all__ = ["chromium"]  # An imported fixture.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

POSTS = "**/v1/chat/post"
IN_VIEW = """view => {
    const { top, bottom } = view.getBoundingClientRect();
    return [...view.querySelectorAll("li")]
        .filter(row => row.getBoundingClientRect().top >= top - 1)
        .filter(row => row.getBoundingClientRect().bottom <= bottom + 1)
        .map(row => Number(row.querySelector(".number").textContent.split("#")[1]));
}"""


@pytest.fixture(scope="module")
def team():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def chat(team):
    return team.client(timeout_s=30).chat


@pytest.fixture(scope="module")
def ann(team):
    return user("ann", team.endpoints)


@pytest.fixture
def open_room(chromium):
    """Opens a room in a new browser profile. A question or an uncaught error fails the test."""
    problems = []
    contexts = []

    def open_as(login, room):
        contexts.append(chromium.new_context(viewport={"width": 1366, "height": 650}))
        page = contexts[-1].new_page()
        page.set_default_timeout(browser.TIMEOUT_MS)
        page.on("pageerror", lambda error: problems.append(error.stack or str(error)))
        page.on("dialog", answer)
        page.goto(cli("dashboard --print", login).stdout.strip())
        page.get_by_role("link", name="Chat", exact=True).wait_for()
        visit(page, f"chat/{room}")
        page.locator("#say").wait_for()
        return page

    def answer(dialog):
        if "Permanently erase" not in dialog.message:
            problems.append(dialog.message)
        dialog.accept()

    yield open_as
    for context in contexts:
        context.close()
    assert not problems, "\n".join(problems)


def fill(team, room, count):
    """Post `count` messages concurrently, in a thread because Playwright has an event loop in this one."""

    async def post():
        async with AsyncClient(endpoints=team.endpoints, token=team.token, timeout_s=30) as client:
            await asyncio.gather(*(client.chat.send(room, f"line {n}", sender="bot") for n in range(count)))

    with ThreadPoolExecutor() as threads:
        threads.submit(asyncio.run, post()).result()


def texts(chat, room):
    return [message.text for message in chat.history(room)]


def marker(chat, room):
    return next((each.sequence for each in chat.readers(room).items if each.reader == "ann"), 0)


def in_view(page):
    return page.get_by_role("log").evaluate(IN_VIEW)


def lose_responses(page, pattern=POSTS):
    page.route(pattern, lambda route: (route.fetch(), route.abort()))


def check_sizes(page, screenshot):
    for width, height in ((390, 844), (1366, 650)):
        page.set_viewport_size({"width": width, "height": height})
        page.screenshot(path=f"{screenshot}-{width}.png")
        assert not page.evaluate(OVERFLOWS)
        assert not Axe().run(page).response["violations"]


def test_pending_posts_and_drafts_survive_a_reload_and_another_room(chat, ann, open_room):
    chat.create("reload")
    chat.create("constructor")
    page = open_room(ann, "reload")
    lose_responses(page)
    say(page, "one")
    say(page, "two")
    page.fill("#say", "half a thought")
    visit(page, "chat/constructor")
    expect(page.locator("#say")).to_have_value("")
    visit(page, "chat/reload")
    expect(page.locator("#say")).to_have_value("half a thought")
    page.reload()
    expect(page.locator(".outbox p")).to_have_text(["one", "two"])
    expect(page.locator("#say")).to_have_value("half a thought")
    page.unroute_all(behavior="wait")
    expect(page.locator(".outbox li")).to_have_count(0)
    assert texts(chat, "reload") == ["one", "two"]


def test_post_with_an_expired_id_waits_for_the_user(chat, ann, open_room):
    chat.create("late")
    page = open_room(ann, "late")
    page.route(POSTS, lambda route: route.abort())
    say(page, "attempted")
    say(page, "queued")
    expect(page.locator(".outbox")).to_contain_text("did not respond")
    page.evaluate("""async () => {
        const { outbox } = await import("/page/pages/chat-outbox.js");
        outbox.value = outbox.value.map(post => ({ ...post, id: `00000000${post.id.slice(8)}` }));
    }""")
    page.unroute_all(behavior="wait")
    expect(page.locator(".outbox")).to_contain_text("may have been posted")
    assert texts(chat, "late") == []
    press(page, "Retry")
    expect(page.locator(TEXTS)).to_have_text(["attempted", "queued"])


def test_signing_out_removes_drafts_and_pending_posts(team, chat, ann, open_room):
    chat.create("shared")
    page = open_room(ann, "shared")
    page.route(POSTS, lambda route: route.abort())
    say(page, "private post")
    page.fill("#say", "private draft")
    press(page, "Sign out")
    page.get_by_role("heading", name="Sign in").wait_for()
    assert "private" not in page.evaluate("JSON.stringify([{...sessionStorage}, {...localStorage}])")
    page.unroute_all(behavior="wait")
    with page.expect_event("load"):
        sign_in(page, user("eve", team.endpoints)["RAFTOS_TOKEN"])
    expect(page.locator("#say")).to_have_value("")
    say(page, "from eve")
    expect(page.locator(TEXTS)).to_have_text(["from eve"])


def test_pending_post_is_not_sent_with_a_replaced_login(team, chat, ann, open_room):
    chat.create("replaced")
    page = open_room(ann, "replaced")
    page.route(POSTS, lambda route: route.abort())
    say(page, "from ann")
    # As if another tab had signed in, and this one had not noticed yet.
    token = user("max", team.endpoints)["RAFTOS_TOKEN"]
    with page.expect_event("load"):
        page.evaluate("token => localStorage.setItem('raftos-token', token)", token)
        page.unroute_all(behavior="wait")
    say(page, "from max")
    expect(page.locator(TEXTS)).to_have_text(["from max"])


def test_post_from_a_link_is_not_sent(chat, ann, open_room):
    chat.create("linked")
    page = open_room(ann, "linked")
    post = {"room": "linked", "sender": "ann", "text": "forged", "key": "1"}
    values = quote(json.dumps({"owner": "ann", "values": {"posts": [post]}}), safe="")
    tab = page.context.new_page()
    tab.goto(f"{page.evaluate('location.origin')}/#enter=none&kept={values}/chat/linked")
    expect(tab.locator(".outbox")).to_contain_text("only if you wrote it")
    assert texts(chat, "linked") == []


@pytest.mark.parametrize("draft", ["", "from an earlier visit"])
def test_failover_with_an_expired_code_adds_its_post_to_a_visited_member(chat, ann, open_room, draft):
    room = f"visited-{len(draft)}"
    chat.create(room)
    page = open_room(ann, room)
    page.fill("#say", draft)
    origin = page.evaluate("location.origin")
    post = {"room": room, "sender": "ann", "text": "in the outage", "key": "1"}
    values = quote(json.dumps({"owner": "ann", "values": {"posts": [post], "drafts": []}}), safe="")
    page.goto(f"{origin}/?resume=user:ann#enter=none&kept={values}/chat/{room}")
    expect(page.locator(".outbox")).to_contain_text("in the outage")
    expect(page.locator("#say")).to_have_value(draft)
    assert texts(chat, room) == []


def test_pending_post_is_not_sent_to_another_cluster(team, chat, ann, open_room):
    """A tunnel's port leads to another cluster, where the user has the same name."""
    chat.create("tunnel")
    page = open_room(ann, "tunnel")
    page.route(POSTS, lambda route: route.abort())
    say(page, "for the first cluster")
    expect(page.locator(".outbox")).to_contain_text("did not respond")
    page.route(
        "**/v1/whoami", lambda route: route.fulfill(json=route.fetch().json() | {"cluster_id": "other"})
    )
    page.reload()
    page.unroute(POSTS)
    expect(page.locator(".outbox")).to_contain_text("another cluster")
    assert texts(chat, "tunnel") == []
    press(page, "Retry")
    expect(page.locator(TEXTS)).to_have_text(["for the first cluster"])
    page.unroute_all(behavior="ignoreErrors")


def test_malformed_values_from_a_link_are_ignored(chat, ann, open_room):
    chat.create("malformed")
    page = open_room(ann, "malformed")
    uploads = {"/a": {"count": 1}, "/b": {"count": 1, "failures": [{"path": "/b/f", "message": "lost"}]}}
    values = quote(json.dumps({"owner": "ann", "values": {"uploads": uploads}}), safe="")
    tab = page.context.new_page()
    tab.goto(f"{page.evaluate('location.origin')}/#enter=none&kept={values}/files")
    expect(tab.get_by_label("Failed uploads")).to_have_text("/b/f: lost")
    assert tab.url.endswith("/#/files")


def test_post_over_the_limit_stays_in_the_form_below_its_error(chat, ann, open_room):
    chat.create("long")
    page = open_room(ann, "long")
    say(page, "long text " * 7000)
    expect(page.get_by_role("alert")).to_contain_text("65,536")
    expect(page.get_by_role("alert")).to_be_in_viewport()
    assert len(page.input_value("#say")) == 70_000


def test_view_stays_still_while_700_messages_arrive(team, chat, ann, open_room):
    chat.create("busy")
    fill(team, "busy", 100)
    chat.mark_read("busy", 100, reader="ann")
    page = open_room(ann, "busy")
    expect(page.locator(TEXTS)).to_have_count(100)
    page.get_by_role("log").evaluate("view => { view.scrollTop = 500; }")
    before = in_view(page)
    fill(team, "busy", 700)
    expect(page.get_by_role("button", name="700 unread messages")).to_be_visible()
    assert in_view(page) == before
    assert marker(chat, "busy") == 100
    press(page, "Latest")
    expect(page.get_by_text("#800")).to_be_in_viewport()


def test_room_opens_at_the_first_unread_message_and_marks_what_was_shown(
    team, chat, ann, open_room, tmp_path
):
    chat.create("unread")
    fill(team, "unread", 80)
    chat.mark_read("unread", 80, reader="ann")
    chat.send("unread", "@Ann, <b>look</b> at @anna", sender="bob")
    fill(team, "unread", 150)
    chat.send("unread", "@ann again", sender="bob")
    page = open_room(ann, "unread")
    expect(page.locator(".messages mark")).to_have_text(["@Ann", "@ann"])
    expect(page.get_by_text("<b>look</b>")).to_be_in_viewport()
    shown = in_view(page)
    assert shown[0] == 81
    wait_until("the shown messages are marked", lambda: marker(chat, "unread") == shown[-1], 20)
    expect(page.locator(".list [aria-current=true]")).to_have_text(f"unread@1{232 - shown[-1]} unread")

    say(page, "skipped the rest")
    expect(page.locator(TEXTS).last).to_have_text("skipped the rest")
    expect(page.locator(TEXTS).last).to_be_in_viewport()
    page.wait_for_timeout(1000)
    assert marker(chat, "unread") == shown[-1]
    page.get_by_role("button", name="unread messages").click()
    wait_until("the next screen is marked", lambda: marker(chat, "unread") > shown[-1], 20)
    visit(page, "chat/unread/81")
    check_sizes(page, tmp_path / "room")
    press(page, "Mark all read")
    expect(page.locator(".list [aria-current=true]")).to_have_text("unread")


def test_hidden_tab_marks_nothing(chat, ann, open_room):
    chat.create("hidden")
    page = open_room(ann, "hidden")
    set_visibility(page, hidden=True)
    chat.send("hidden", "news", sender="bob")
    expect(page.locator(TEXTS)).to_have_text(["news"])
    page.wait_for_timeout(1000)
    assert marker(chat, "hidden") == 0
    set_visibility(page, hidden=False)
    wait_until("the message is marked", lambda: marker(chat, "hidden") == 1, 20)


def test_chat_works_while_unread_counts_are_not_enabled(chat, ann, open_room):
    chat.create("upgrade")
    chat.send("upgrade", "hello @ann", sender="bob")
    page = open_room(ann, "upgrade")
    error = {"code": "not_enabled", "message": "needs feature level 13", "retryable": False}
    page.route("**/v1/chat/unread?*", lambda route: route.fulfill(status=409, json={"error": error}))
    page.reload()
    say(page, "hello")
    expect(page.locator(TEXTS)).to_have_text(["hello @ann", "hello"])
    expect(page.locator(".list")).to_contain_text("upgrade")
    expect(page.locator(".problem")).to_have_count(0)

    samples = ["@ann", "@ANN.", "@anna", "bob@ann.org", "@ann.b", "@ann-", "é@ann", "@anné", "@@ann", "@a.b"]
    samples += ["请@ann看", "@annさん", "@ann님", "张@ann.org", "𠮷@ann𠮷", "@annครับ"]
    cases = [(name, text) for name in ("ann", "a.b", "a(b", "é") for text in (*samples, "@a(b", "@É", "@é")]
    script = """async cases => {
        const { mentionPattern } = await import("/page/pages/chat-mentions.js");
        return cases.map(([name, text]) => mentionPattern(name).test(text));
    }"""
    assert page.evaluate(script, cases) == [bool(mention_pattern(name).search(text)) for name, text in cases]


def test_reply_edit_and_redact(chat, ann, open_room):
    chat.create("changes")
    chat.send("changes", "who is on it?", sender="bob")
    page = open_room(ann, "changes")

    def act(name, sequence):
        page.locator(".messages li").nth(sequence - 1).hover()
        press(page, f"{name} #{sequence}")

    act("Reply", 1)
    say(page, "me")
    expect(page.locator("blockquote")).to_have_text("Reply to #1, bob: who is on it?")
    expect(page.get_by_role("button", name=re.compile("(Edit|Redact) #1"))).to_have_count(0)
    page.fill("#say", "a draft")
    act("Edit", 2)
    expect(page.locator("#say")).to_have_value("me")
    chat.edit("changes", 2, "from elsewhere", sender="ann")
    say(page, "I am")
    expect(page.locator(".problem")).to_contain_text("changed meanwhile")
    press(page, "Save")
    expect(page.locator(TEXTS).last).to_have_text("I am")
    expect(page.locator("#say")).to_have_value("a draft")
    act("Redact", 2)
    expect(page.locator(TEXTS).last).to_have_text("redacted")


def test_search_filters_pages_and_opens_a_result(team, chat, ann, open_room, tmp_path):
    chat.create("found")
    chat.send("found", "the <i>volume</i> is full, @ann", sender="bob")
    for number in range(24):
        chat.send("found", f"volume {number}", sender="cy")
    fill(team, "found", 200)
    chat.mark_read("found", 225, reader="ann")
    page = open_room(ann, "found")
    press(page, "Search messages")

    def search(label, value):
        page.get_by_label(label, exact=True).fill(value)
        press(page, "Search")

    search("Words", "volume")
    expect(page.locator(TEXTS)).to_have_count(20)
    press(page, "Older results")
    expect(page.locator(TEXTS)).to_have_count(5)
    check_sizes(page, tmp_path / "search")
    tomorrow = time.strftime("%Y-%m-%dT%H:%M", time.localtime(time.time() + 86_400))
    search("From", tomorrow)
    expect(page.get_by_text("No message matches")).to_be_visible()
    search("From", "")
    search("Before", tomorrow)
    search("Sender", "bob")
    expect(page.locator(TEXTS)).to_have_text(["the <i>volume</i> is full, @ann"])
    page.get_by_role("link", name="found #1").click()
    expect(page.locator("li.found")).to_be_in_viewport()


def test_three_users_work_through_an_incident_while_the_leader_is_killed(team, chat, open_room):
    """The leader serves the dashboard, and has applied one of its pending posts without confirming it."""
    leader = team.leader()
    endpoints = dict(zip(team.members, team.endpoints, strict=True))
    doomed = endpoints.pop(leader)
    dee, bob, cy = (user(name, [doomed, *endpoints.values()]) for name in ("dee", "bob", "cy"))
    chat.create("incident")
    cli("chat send incident leaving", cy)
    for room in chat.rooms():
        chat.mark_read(room.room, room.last, reader="cy")
    page = open_room({**dee, "RAFTOS_ENDPOINTS": doomed}, "incident")
    web = [f"web-{number}" for number in range(9)] + ["@cy the disk is full"]
    tty = [f"tty-{number}" for number in range(9)] + ["ask @cy about it"]
    with Terminal([*RAFTOS, "chat", "tui", "incident", "--timeout", "30"], bob) as terminal:
        terminal.wait_for("send a message to incident")
        terminal.type(f"{tty[0]}\r")
        expect(page.locator(TEXTS).last).to_have_text(tty[0])
        lose_responses(page, f"{doomed}/v1/chat/post")
        for text in web:
            say(page, text)
        page.fill("#say", "next step")
        terminal.wait_for(web[0])
        page.unroute_all(behavior="wait")
        page.route(f"{doomed}/v1/chat/post", lambda route: route.abort())
        team.kill(leader)
        for text in tty[1:]:
            terminal.type(f"{text}\r")
        page.wait_for_url(lambda url: not url.startswith(doomed), timeout=60_000)
        expect(page.locator(TEXTS)).to_have_count(21, timeout=60_000)
        expect(page.locator("#say")).to_have_value("next step")
        terminal.wait_for("the disk is full")
    fill(team, "incident", 280)

    history = list(chat.history("incident"))
    assert [each.text for each in history if each.sender == "dee"] == web
    assert [each.text for each in history if each.sender == "bob"] == tty
    mentions = cli("chat unread --mentions", cy).stdout
    assert mentions.count("@cy") == 2
    assert "tty-" not in mentions
    team.restart(leader)


def test_mention_in_an_edited_message_is_offered_until_it_is_opened(chat, ann, open_room):
    chat.create("edits")
    chat.send_many("edits", ["first", "second"], sender="bob")
    chat.mark_read("edits", 2, reader="ann")
    page = open_room(ann, "edits")
    chat.edit("edits", 1, "请@ann看", sender="bob")
    expect(page.locator(".messages mark")).to_have_text("@ann")
    offer = page.get_by_role("button", name="An edit of #1 mentions you")
    offer.click()
    expect(offer).to_have_count(0)
    assert "edits" not in [each.room for each in chat.unread_counts(reader="ann")]
