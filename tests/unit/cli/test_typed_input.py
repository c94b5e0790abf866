"""Ordinary spellings are accepted, probable mistakes draw a warning, and bad input is named."""

import json
import os
import subprocess
import sys
import time
from datetime import UTC, datetime

import pytest

from raftos.client import Client, triggers
from raftos.client.options.values import parse_duration, parse_time
from raftos.client.services.definition import parse_check
from raftos.errors import Denied
from raftos_cli.common.hints import hint_for

LATIN_1 = "caf\udce9"
ENTRY_POINT = (sys.executable, "-c", "from raftos_cli.entry import main; main()")


@pytest.mark.parametrize(
    ("text", "seconds"), [("1H", 3600), ("1H30M", 5400), ("5 Min", 300), (" 2D ", 172_800)]
)
def test_duration_ignores_case(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["6M", "6M\r", "1M15d", "6M 2 days", "2 weeks 6M"])
def test_capital_m_alone_is_not_read_as_minutes(text):
    with pytest.raises(ValueError, match="months or minutes"):
        parse_duration(text)


@pytest.mark.parametrize("text", ["20251226", "1766707200", "1766707200000", " 2025-12-26t00:00z"])
@pytest.mark.parametrize("bare_seconds", [False, True])
def test_dates_and_unix_times(text, bare_seconds):
    assert parse_time(text, bare_seconds=bare_seconds).replace(tzinfo=UTC) == datetime(
        2025, 12, 26, tzinfo=UTC
    )


@pytest.mark.parametrize("seconds", [600, 20_000_000, 99_999_999_999])
def test_other_numbers_remain_seconds_ago(seconds):
    found = parse_time(str(seconds), bare_seconds=True)
    assert found.timestamp() == pytest.approx(max(0, time.time() - seconds), abs=60)


@pytest.mark.parametrize(
    ("text", "same"), [("TCP", "tcp"), ("None", "none"), ("HTTP:/Health", "http:/Health"), ("http ", "http")]
)
def test_check_ignores_case(text, same):
    assert parse_check(text) == parse_check(same)


@pytest.mark.parametrize(
    ("days", "same"), [("SAT-SUN", "6,0"), ("mon-sun", "*"), ("FRI-MON,3", "5,6,0,1,3"), ("1-0/2", "1,3,5,7")]
)
def test_weekday_range_may_wrap(days, same):
    after = datetime(2027, 1, 1, tzinfo=UTC)
    found = triggers.preview(f"0 0 * * {days}", zone="europe/berlin", after=after, count=9)
    assert found == triggers.preview(f"0 0 * * {same}", zone="Europe/Berlin", after=after, count=9)


@pytest.mark.parametrize(("day", "days"), [("*/2", [11, 25, 1]), ("2,3", [2, 3, 4])])
def test_day_that_starts_with_a_star_must_match_with_the_weekday(day, days):
    found = triggers.preview(f"0 0 {day} * 1", after=datetime(2027, 1, 1, tzinfo=UTC), count=3)
    assert [each.day for each in found] == days


def test_triggers_are_stored_as_every_version_reads_them(raftos, cluster):
    def source(*options):
        ran = raftos("trigger", "add", "t", "--replace", *options, "-o", "json", "--", "true")
        return json.loads(ran.stdout)["source"], ran.stderr

    stored, warnings = source("--cron", "*/60 0 * * SAT-SUN", "--zone", "europe/berlin")
    assert stored["cron"] == "*/60 0 * * SAT-7"
    assert stored["zone"] == "Europe/Berlin"
    assert warnings == ""
    assert source("--event", "files.written", "--prefix", "inbox/")[0]["prefix"] == "/inbox/"


@pytest.mark.parametrize(
    ("line", "stdin", "warning"),
    [
        ("fs|set|/|--keep|5s", None, None),
        ("fs|set|/|--keep|0", None, None),
        ("task|submit|--each|-|--|echo|{}", b"a \nb\n", "1 of 2 lines end with white space"),
    ],
)
def test_probable_mistake_works_with_one_warning(raftos, cluster, line, stdin, warning):
    ran = raftos(*line.split("|"), stdin=stdin)
    assert ran.exit_code == 0
    assert ran.stderr.count("Warning:") == bool(warning)
    assert (warning or "") in ran.stderr


def test_retention_is_shown_as_it_is_typed(raftos, cluster):
    raftos("chat", "create", "r", "--keep", "30d")
    assert " 30d " in raftos("chat", "rooms").stdout


@pytest.mark.parametrize(("redirection", "cause"), [("<&-", "use --yes"), (">&-", "stdout is closed")])
def test_closed_stream_is_bad_input(raftos, cluster, redirection, cause):
    raftos("chat", "create", "r")
    command = ["sh", "-c", f'"$@" {redirection}', "sh", *ENTRY_POINT, "chat", "rm", "r"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode == 2, ran.stderr
    assert cause in ran.stderr, ran.stderr


@pytest.mark.parametrize("verb", ["set", "rm", "history", "edit", "redact"])
def test_only_changing_a_message_suggests_another_sender(verb):
    assert ("--as" in hint_for(Denied("denied"), f"raftos chat {verb}")) == (verb in {"edit", "redact"})


def test_blank_lines_are_not_items(raftos, cluster):
    raftos("task", "submit", "--each", "-", "--", "echo", "{}", stdin=b"a\n  \t\n b\n")
    with Client() as client:
        assert len(list(client.tasks.list())) == 2


def test_bytes_that_are_not_utf8_are_bad_input(raftos, file_cluster):
    for line in (
        "task submit -- echo {}",
        "task submit --env A={} -- true",
        "task submit --cwd /{} -- true",
        "run /bin/true -- {}",
        "exec n1 -- echo {}",
        "service run s -- echo {}",
        "service run s --env A={} -- true",
        "trigger add t --cron @daily -- echo {}",
    ):
        ran = raftos(*line.format(LATIN_1).split())
        assert ran.exit_code == 2, (line, ran.stderr)
        assert "not valid UTF-8" in ran.stderr, (line, ran.stderr)


def test_file_name_that_is_not_utf8_is_printed_as_it_is(raftos, cluster, tmp_path):
    raftos("kv", "put", "a", "1")
    command = [*ENTRY_POINT, "kv", "export", LATIN_1]
    environment = os.environ | {"PYTHONIOENCODING": "utf-8:strict"}
    assert subprocess.check_output(command, cwd=tmp_path, env=environment) == b"caf\xe9/a\n"


def test_huge_number_in_apply_is_named(raftos):
    ran = raftos("apply", "-f", "-", stdin=b"[trigger.t]\nretries = 0x" + b"9" * 5000)
    assert ran.exit_code == 2
    assert "trigger.t.retries" in ran.stderr


def test_login_to_a_plain_member_suggests_http(raftos, cluster):
    ran = raftos("login", cluster[0].removeprefix("http://"), "--user", "ann")
    assert ran.exit_code == 5
    assert f"raftos login {cluster[0]}" in ran.stderr


@pytest.mark.parametrize("command", ["run", "trigger add", "service run"])
def test_output_limit_help_names_no_missing_option(raftos, command):
    assert "with --wait]" not in " ".join(raftos(*command.split(), "--help").stdout.split())


def test_piped_table_is_padded_without_rich():
    program = (
        "import sys; from raftos_cli.common.output import *;"
        "print_table([Column('A'), Column('N', number=True)], [['x' * 20_000, 10]]);"
        "assert 'rich' not in sys.modules"
    )
    printed = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout
    assert printed == f"{'A':20000}   N\n{'x' * 20_000}  10\n"
