"""Chat with prose: posts and history against puts and listings of keys, and search against SQLite."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing

from bench.harness.figures import Row
from bench.harness.team import USER
from bench.survey.lab import IN_FLIGHT, Lab, concurrently, returns
from bench.survey.timing import Stopwatch, Trial, expect

WORDS = [f"word{number}" for number in range(5_000)]
MENTION_EVERY = 10
PAGE = 20
SEARCHES = 20


def prose(count: int) -> list[str]:
    """Return messages of a dozen words. Each contains `said` once, and some mention the user."""
    chooser = random.Random(count)
    texts = [" ".join(["said", *chooser.choices(WORDS, k=11)]) for _ in range(count)]
    texts[::MENTION_EVERY] = [f"{text} @{USER}" for text in texts[::MENTION_EVERY]]
    return texts


def new_room(lab: Lab) -> str:
    room = lab.label()
    lab.client.chat.create(room)
    return room


def posts(lab: Lab) -> Iterator[Row]:
    chat = lab.client.chat
    few = prose(lab.size(500))
    many = prose(lab.size(5_000))
    lines = [f"step {number} of the build has finished" for number in range(lab.size(20_000))]

    def expect_posted(room: str, texts: list[str]) -> None:
        expect(sorted(message.text for message in chat.history(room)), sorted(texts))
        lab.admin.chat.delete(room)

    def post(watch: Stopwatch) -> None:
        room = new_room(lab)
        with watch:
            for text in few:
                chat.send(room, text)
        expect_posted(room, few)

    def post_concurrently(watch: Stopwatch) -> None:
        room = new_room(lab)
        concurrently(watch, len(many), lambda client, number: client.chat.send(room, many[number]))
        expect_posted(room, many)

    def post_lines(watch: Stopwatch) -> None:
        room = new_room(lab)
        lab.run(f"raftos chat send {room} - --lines", watch=watch, stdin="\n".join(lines).encode())
        expect_posted(room, lines)

    yield lab.row(f"{len(few)} posts, against puts", post, lab.puts(len(few)))
    what = f"{len(many):,} posts, {IN_FLIGHT} in flight, against puts"
    yield lab.row(what, post_concurrently, lab.concurrent_puts(len(many)))
    # A line may take a tenth of the time of a single post.
    what = f"`chat send --lines` of {len(lines):,} lines, against {len(few)} single posts"
    yield lab.bounded_row(what, post_lines, post, rounds=3, max_ratio=len(lines) / len(few) / 10)


def reads(lab: Lab, room: str, count: int) -> Iterator[Row]:
    prefix = lab.store_keys(count)
    mentions = len(range(0, count, MENTION_EVERY))
    history = lab.prints(f"raftos chat history {room}", "said", count)
    keys = lab.prints(f"raftos kv ls {prefix} -o json", "key-", count)
    newest = lab.prints(f"raftos chat history {room} --last 1", "said")
    yield lab.row(
        f"the SDK's history of {count:,} messages, against its listing of keys",
        returns(lambda: sum(1 for _ in lab.client.chat.history(room)), count),
        returns(lambda: sum(1 for _ in lab.client.kv.list(prefix)), count),
    )
    for command, ours in {
        "history": history,
        "history -o json": lab.prints(f"raftos chat history {room} -o json", "said", count),
        "unread": lab.prints("raftos chat unread", "said", count),
        "unread --mentions": lab.prints("raftos chat unread --mentions", "said", mentions),
    }.items():
        yield lab.row(f"`chat {command}` of {count:,} messages, against `kv ls -o json`", ours, keys)
    rooms = lab.prints("raftos chat rooms -o json", f'"unread":{count},"mentions":{mentions}')
    yield lab.row(f"`chat rooms` with {count:,} unread, against `chat history --last 1`", rooms, newest)


def searches(lab: Lab, room: str, texts: list[str]) -> Iterator[Row]:
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE VIRTUAL TABLE messages USING fts5(text)")
        db.executemany("INSERT INTO messages (text) VALUES (?)", zip(texts))

        def in_sqlite(query: str) -> list[str]:
            statement = "SELECT text FROM messages WHERE messages MATCH ? ORDER BY rowid DESC LIMIT ?"
            return [text for (text,) in db.execute(statement, (query, PAGE))]

        def in_raftos(query: str) -> list[str]:
            return [found.text for found in lab.client.chat.search(query, room=room, limit=PAGE).items]

        def trials(query: str) -> tuple[Trial, Trial]:
            wanted = [in_sqlite(query)] * SEARCHES
            return (
                returns(lambda: [in_raftos(query) for _ in range(SEARCHES)], wanted),
                returns(lambda: [in_sqlite(query) for _ in range(SEARCHES)], wanted),
            )

        what = f"{len(texts):,} messages"
        in_raftos("said")  # A member may first have to index the messages.
        yield lab.row(
            f"{SEARCHES} searches for a word in {what}, against gets", trials("word77")[0], lab.gets(SEARCHES)
        )
        yield lab.row(
            f"{SEARCHES} searches for a prefix in {what}, against a local SQLite", *trials("word1*")
        )


def rows(lab: Lab) -> Iterator[Row]:
    yield from posts(lab)
    for count in lab.sizes(1_000, 50_000):
        room = new_room(lab)
        texts = prose(count)
        lab.admin.chat.send_many(room, texts)  # The user's own messages would not be unread.
        yield from reads(lab, room, count)
        yield from searches(lab, room, texts)
        lab.admin.chat.delete(room)
