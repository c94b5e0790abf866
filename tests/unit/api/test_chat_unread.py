"""Unread counts, mentions, search filters, and the name under which a client chats."""

import asyncio
from datetime import datetime

import pytest

from raftos.client import chat
from raftos.common.mentions import mention_pattern
from raftos.errors import Conflict, Denied
from raftos.state.domains.chat import queries
from tests.unit.api.restricted import client_of, restricted_token, run


@pytest.fixture(autouse=True)
def account(monkeypatch):
    monkeypatch.delenv("RAFTOS_USER", raising=False)
    monkeypatch.setattr(chat, "account_name", lambda: "unix")


@pytest.mark.parametrize("text", ["@ann", "@Ann, look", "(cc @ann).", "x\n@ANN: y", "@bob @ann's"])
def test_mention(text):
    assert mention_pattern("ann").search(text)


@pytest.mark.parametrize("text", ["请@ann看一下", "@annさん", "@ann님", "ユーザー@annへ", "@ann.请看"])
def test_mention_beside_a_script_without_spaces(text):
    assert mention_pattern("ann").search(text)


@pytest.mark.parametrize(
    "text", ["ann", "张@ann.org", "@anna", "bob@ann", "@ann.lee", "@ann-bot", "@annä", "@ann@x.org"]
)
def test_no_mention(text):
    assert not mention_pattern("ann").search(text)


async def counts(client, **options):
    return {each.room: (each.unread, each.mentions) for each in await client.chat.unread_counts(**options)}


def test_counts_follow_markers_edits_redactions_and_retention(tmp_path):
    async def scenario(api, admin):
        await admin.chat.create("ops", keep_messages=5)
        await admin.chat.create("quiet")
        for text in ("@ann 1", "@ann 2", "@ann 3", "plain", "a@ann.org"):
            await admin.chat.send("ops", text, sender="bob")
        assert await counts(admin, reader="ann") == {"ops": (5, 3)}
        assert await counts(admin, reader="bob") == {"ops": (5, 0)}
        await admin.chat.send("ops", "I am @ann", sender="ann")
        for command in await api.member.reads.due(api.consensus.cluster_time_ms()):
            await api.member.submit_own(command, asyncio.get_running_loop().time() + 1e9)
        assert await counts(admin, reader="ann") == {"ops": (5, 2)}
        await admin.chat.redact("ops", 2, sender="bob")
        await admin.chat.edit("ops", 3, "nobody", sender="bob")
        await admin.chat.edit("ops", 4, "@ann, after all", sender="bob")
        assert await counts(admin, reader="ann") == {"ops": (4, 1)}
        assert [each.sequence async for each in admin.chat.unread(reader="ann")] == [3, 4, 5, 6]
        assert [each.sequence async for each in admin.chat.unread(reader="ann", mentions=True)] == [4]
        await admin.chat.mark_read("ops", 4, reader="ann")
        assert await counts(admin, reader="ann") == {"ops": (2, 0)}

    run(tmp_path, scenario)


async def missed(client, **options):
    return [each.sequence async for each in client.chat.unread(reader="ann", **options)]


async def read_room(admin, *texts):
    await admin.chat.create("ops")
    await admin.chat.send_many("ops", texts, sender="bob")
    await admin.chat.mark_read("ops", len(texts), reader="ann")


@pytest.mark.parametrize("old", ["plain", "@anna", "@annä", "bob@ann.org"])
def test_mention_that_is_edited_into_a_read_message_is_unread(tmp_path, old):
    async def scenario(_api, admin):
        await read_room(admin, old, "later")
        await admin.chat.edit("ops", 1, f"{old} 请@Ann看", sender="bob")
        assert await counts(admin, reader="ann") == {"ops": (1, 1)}
        await admin.chat.send("ops", "new", sender="bob")
        assert await missed(admin) == [1, 3]
        assert await missed(admin, mentions=True) == [1]
        await admin.chat.mark_read("ops", 3, reader="ann")
        assert await missed(admin, mark=True) == [1]
        assert await counts(admin, reader="ann") == {}

    run(tmp_path, scenario)


def test_read_message_stays_read_unless_it_has_a_new_mention_now(tmp_path):
    async def scenario(_api, admin):
        await read_room(admin, "@ann typo", "2", "3", "4", "5")
        await admin.chat.edit("ops", 1, "@ann fixed", sender="bob")
        await admin.chat.edit("ops", 2, "@anna", sender="bob")
        for sequence in (3, 4, 5):
            await admin.chat.edit("ops", sequence, "@ann", sender="bob")
        await admin.chat.redact("ops", 3, sender="bob")
        await admin.chat.edit("ops", 4, "nobody", sender="bob")
        assert await missed(admin) == [5]
        await admin.chat.mark_read("ops", 5, reader="ann")
        assert await counts(admin, reader="ann") == {}

    run(tmp_path, scenario)


@pytest.mark.parametrize("was_read", [True, False])
def test_marking_leaves_what_changed_after_the_listing(tmp_path, was_read):
    async def scenario(_api, admin):
        await read_room(admin, "1")
        await admin.chat.send("ops", "2", sender="bob")
        if not was_read:
            await admin.chat.mark_read("ops", 0, reader="ann")
        async for message in admin.chat.unread(reader="ann", mark=True):
            if message.sequence == 2:
                await admin.chat.edit("ops", 1, "@ann", sender="bob")
                await admin.chat.edit("ops", 2, "@ann", sender="bob")
                await admin.chat.send("ops", "3", sender="bob")
        assert await missed(admin) == [1, 2, 3]

    run(tmp_path, scenario)


def test_marking_does_not_reach_a_new_room_of_the_same_name(tmp_path):
    async def scenario(_api, admin):
        await admin.chat.create("ops")
        await admin.chat.send("ops", "old")
        async for _ in admin.chat.unread(reader="ann", mark=True):
            await admin.chat.delete("ops")
            await admin.chat.create("ops")
            await admin.chat.send("ops", "new")
        assert await missed(admin) == [1]

    run(tmp_path, scenario)


def test_mentions_span_pages_and_only_readable_rooms(tmp_path, monkeypatch):
    monkeypatch.setattr(chat, "MAX_ROWS", 2)

    async def scenario(api, admin):
        for room in ("own", "secret"):
            await admin.chat.create(room)
            for number in range(5):
                await admin.chat.send(room, f"@bot {number}")
        token = await restricted_token(admin, read=["chat:own"])
        async with client_of(api, token.token) as bot:
            assert await counts(bot, reader="unix") == {"own": (5, 5)}
            found = [(each.room, each.sequence) async for each in bot.chat.unread(mentions=True)]
        assert found == [("own", number) for number in range(1, 6)]

    run(tmp_path, scenario)


def test_counts_do_not_reveal_which_write_was_in_a_hidden_room(tmp_path):
    async def scenario(api, admin):
        for room in ("own", "secret"):
            await admin.chat.create(room)
        await admin.chat.send("own", "hello")
        token = await restricted_token(admin, read=["chat:own"])
        hidden = await admin.chat.send("secret", "hello")
        await admin.kv.put("other", "write")
        async with client_of(api, token.token) as bot:
            [own] = await bot.chat.unread_counts()
        assert own.revision > hidden.revision

    run(tmp_path, scenario)


def test_search_filters_reach_past_the_first_candidates(tmp_path, monkeypatch):
    monkeypatch.setattr(queries, "MAX_ROWS", 3)

    async def scenario(_api, admin):
        async def found(**filters):
            page = await admin.chat.search("disk", limit=2, **filters)
            rest = await found(**filters | {"cursor": page.cursor}) if page.more else []
            return [each.sequence for each in page] + rest

        await admin.chat.create("ops")
        for number in range(1, 13):
            await admin.chat.send("ops", "disk full", sender="ann" if number < 4 else "bob")
            await asyncio.sleep(0.003)
        times = [datetime.fromisoformat(each.sent_at) async for each in admin.chat.history("ops")]
        second_ms, fifth_ms = (round(times[at].timestamp() * 1000) for at in (1, 4))
        assert await found(sender="ann") == [3, 2, 1]
        assert await found(since_ms=second_ms, until_ms=fifth_ms) == [4, 3, 2]
        assert await found(sender="bob", until_ms=fifth_ms) == [4]
        assert await found(until_ms=0) == []

    run(tmp_path, scenario)


def test_operator_chats_under_a_personal_login_and_a_shared_token_under_the_account(tmp_path):
    async def scenario(api, admin):
        await admin.chat.create("ops")
        await admin.access.put_user("olga", role="operator", password="correct horse battery")
        login = await admin.access.login("olga", "correct horse battery")
        async with client_of(api, login.token) as olga:
            await olga.chat.send("ops", "mine")
            assert (await olga.chat.mark_read("ops", 1)).reader == "olga"
            await olga.chat.send("ops", "chosen", sender="pager")
        await admin.chat.send("ops", "shared")
        assert [each.sender async for each in admin.chat.history("ops")] == ["olga", "pager", "unix"]
        with pytest.raises(Denied):
            await admin.chat.edit("ops", 1, "not mine")

    run(tmp_path, scenario)


def test_only_one_of_two_concurrent_edits_replaces_the_expected_text(tmp_path):
    async def scenario(_api, admin):
        await admin.chat.create("ops")
        await admin.chat.send("ops", "first\nline")
        edits = (admin.chat.edit("ops", 1, text, expect="first\nline") for text in ("left", "right"))
        results = dict(
            zip(("left", "right"), await asyncio.gather(*edits, return_exceptions=True), strict=True)
        )
        stored = [text for text, result in results.items() if not isinstance(result, Conflict)]
        assert [each.text async for each in admin.chat.history("ops")] == stored

    run(tmp_path, scenario)
