"""`chat unread --mark` marks only what it printed, and a search explains an empty result."""

import click
import pytest

from raftos import Client

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture
def chat(monkeypatch):
    monkeypatch.setenv("RAFTOS_USER", "ann")
    with Client() as client:
        client.chat.create("ops")
        client.chat.send_many("ops", ["never run rm -rf", "second"], sender="bob")
        yield client.chat


def unread(chat):
    return [each.sequence for each in chat.unread()]


@pytest.mark.parametrize("form", ["table", "json"])
def test_message_that_arrives_during_the_listing_stays_unread(raftos, chat, monkeypatch, form):
    def print_and_post(*arguments, **options):
        monkeypatch.setattr(click, "echo", echo)
        chat.send("ops", "@ann late", sender="bob")
        echo(*arguments, **options)

    echo = click.echo
    monkeypatch.setattr(click, "echo", print_and_post)
    assert "second" in raftos("chat", "unread", "--mark", "-o", form).stdout
    assert unread(chat) == [3]


def test_listing_that_cannot_be_printed_marks_nothing(raftos, chat, monkeypatch):
    def fail(*_arguments, **_options):
        monkeypatch.setattr(click, "echo", echo)
        raise OSError("the disk is full")

    echo = click.echo
    monkeypatch.setattr(click, "echo", fail)
    assert raftos("chat", "unread", "--mark").exit_code == 1
    assert unread(chat) == [1, 2]


def test_mentions_alone_cannot_be_marked(raftos, chat):
    assert raftos("chat", "unread", "--mark", "--mentions").exit_code == 2
    assert unread(chat) == [1, 2]


@pytest.mark.parametrize("command", ["unread --mark", "read ops"])
def test_edited_mention_is_printed_until_it_is_marked(raftos, chat, command):
    chat.mark_read("ops", 2)
    chat.edit("ops", 1, "@ann look", sender="bob")
    assert "@ann look" in raftos("chat", "unread", "--mentions").stdout
    assert raftos("chat", *command.split()).exit_code == 0
    assert unread(chat) == []


def test_search_that_an_exclusion_empties_names_the_search_for_that_word(raftos, chat):
    done = raftos("chat", "search", "rm -rf")
    assert done.stdout == ""
    assert 'rm "-rf"' in done.stderr
    assert "never run" in raftos("chat", "search", 'rm "-rf"').stdout
    assert raftos("chat", "search", "missing -rf").stderr == ""
