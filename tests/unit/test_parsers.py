"""Whatever a parser is fed, it returns a value or raises its documented error."""

import io
import random
from contextlib import suppress
from pathlib import Path

import click
import pytest

from raftos.bundled.report import BadInput
from raftos.bundled.table import Table
from raftos.client import triggers
from raftos.client.flows.definition import plan_flow
from raftos.client.jobs.script import read_script
from raftos.client.options import values
from raftos.client.services.definition import parse_check
from raftos.common.cron import zone_of
from raftos.common.documents import parse_toml
from raftos.common.textinput import decode, read_lines
from raftos.errors import InvalidInput
from raftos_cli.apply import document
from raftos_cli.kv import jsonl
from raftos_cli.shell import syntax
from raftos_cli.task.items import read_items

CASES = 100
ODD = [
    *(b"", b"\0", b"\xe9", b"\xff\xfe", b"\xef\xbb\xbf", b"\r", b"\n", b"\\", b"\\u0000", b"\\ud800"),
    *(each.encode() for each in (*"²٣İ🙂\"'-/,.:#= ", "nan", "inf", "-1", "0", "1e999", "1e308", "true")),
    *(b"9" * 20, b"9" * 400, b"9" * 5000, b"0x" + b"9" * 5000, b"[]", b"{}", b"[[1]]", b"1979-05-27"),
    *(b"[" * 1200 + b"]" * 1200, b"{a=" * 1200, b'{"a":' * 1200, b"a." * 1200, b"a/" * 1200),
    *(b"0001-01-01T00:00+23:00", b"9999-12-31T23:59-23:00"),
]


def mutations(sample, seed, count):
    """Replace parts of a sample, which `|` separates, with odd input or random bytes."""
    rng = random.Random(seed)
    for _ in range(count):
        parts = sample.encode().split(b"|")
        for _ in range(rng.choice((1, 1, 2))):
            at = rng.randrange(len(parts))
            odd = rng.choice(ODD) if rng.random() < 0.9 else rng.randbytes(3)
            parts[at] = rng.choice((odd, odd, parts[at] + odd))
        yield b"".join(parts)


def argument(parse):
    return lambda content: parse(content.decode(errors="surrogateescape"))


def text(parse):
    return lambda content: parse(decode(content, "input"))


def file(parse, name="input"):
    def read(content):
        Path(name).write_bytes(content)
        return parse(Path(name))

    return read


def read_table(path):
    table = Table(path)
    return table.numbers(table.names[-1]), table.dates(table.names[0])


TIME = "2026-11-21|T|14:03|+01:00"
FLOW = (
    'name = |"f"|\n[steps.a]\ncommand = |["|echo|"]|\neach = |[1]|\nretries = |1|\ncpu = |1|\n'
    'memory_mib = |9|\ntime_limit_s = |9|\nlost-after = |"1m"|\nenv = |{A = |1|}|\ninputs = ["|input|"]\n'
    "keep_logs = |true"
)
APPLY = '[service.s]\ncommand = |"a"|\nreplicas = |1|\nenv = |{A = |1|}|\ndrain = |"1s"|\ncpu = |1'
PARSERS = {
    "duration": (argument(values.parse_duration), ValueError, "1|h|30|m"),
    "size": (argument(values.parse_memory), ValueError, "1|.|5|GiB"),
    "cores": (argument(values.parse_cores), ValueError, "500|m"),
    "number": (argument(values.whole_number(0)), ValueError, "5"),
    "time": (argument(values.parse_time_ms), ValueError, TIME),
    "age": (argument(lambda each: values.parse_time_ms(each, bare_seconds=True)), ValueError, "60"),
    "day": (argument(values.parse_day), ValueError, "2026-11-21"),
    "cron": (argument(triggers.preview), InvalidInput, "*|/|5| |2| |*| |*| |SAT|-|SUN"),
    "zone": (argument(zone_of), InvalidInput, "Europe|/|Berlin"),
    "check": (argument(parse_check), InvalidInput, "http|:|/"),
    "shell": (
        argument(lambda line: syntax.split(line, print)),
        (ValueError, click.UsageError),
        "kv| |put| '|a|'",
    ),
    "toml": (text(parse_toml), InvalidInput, "[|a|]\n|b| = |1"),
    "apply": (text(document.parse), InvalidInput, APPLY),
    "flow": (file(lambda path: plan_flow(path, "/.jobs/a")), InvalidInput, FLOW),
    "script": (file(read_script, "job.py"), InvalidInput, "|# /// script\n# |a| = |1|\n# ///\n|"),
    "lines": (lambda each: list(read_lines(io.BytesIO(each), 100)), InvalidInput, "|a|\n|b"),
    "items": (lambda each: read_items(io.BytesIO(each), null=False), InvalidInput, "|a|\n|b"),
    "jsonl": (
        lambda each: list(jsonl.decode(io.BytesIO(each), "")),
        InvalidInput,
        '|{"key":|"|a|"|,"value":|""|}',
    ),
    "csv": (file(read_table), BadInput, "|day|,|n|\n|2024-01-01|,|1|\n|2024-01-02|,|2|\n"),
}


@pytest.mark.slow
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("name", PARSERS)
def test_parser_raises_only_its_own_error(name):
    parse, error, sample = PARSERS[name]
    parse(sample.replace("|", "").encode())
    for content in mutations(sample, name, CASES):
        with suppress(error):
            parse(content)
