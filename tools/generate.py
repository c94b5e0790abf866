"""Generates the reference documentation from the code: `python -m tools.generate`.

Each of the PAGES has a maintained introduction up to the MARKER line. The rest is generated from the CLI's
commands, the domains or the SDK's docstrings. `tests/docs` fails if a page is out of date.
It also writes the state's schema to docs/schema.sql, and copies the alert rules and the Grafana dashboard
into the Helm chart.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import click
import msgspec

from raftos.api.openapi.internal import INTERNAL
from raftos.rpc.registry import SERVICES
from raftos.state.domains.table import DOMAINS
from raftos.state.domains.tasks.spec import Spec
from raftos_cli.common.base import Command, common_options
from raftos_cli.main import root
from tools import sdk_reference
from tools.schema import schema_script

FOLDER = Path(__file__).parents[1] / "docs"
MARKER = "<!-- From here on: python -m tools.generate -->"
SCHEMA_FILE = FOLDER / "schema.sql"
DEPLOY = FOLDER.parent / "deploy"
CHART_FILES = DEPLOY / "helm/raftos/files"
COPIED_TO_CHART = (
    DEPLOY / "prometheus/alerts.yml",
    DEPLOY / "grafana/raftos.json",
    DEPLOY / "kubernetes/backup/backup.py",
)
"""A chart reads only its own files, and a symbolic link breaks when the chart is copied."""

EXAMPLE_REMARK = re.compile(r"(?<=\S) {2,}(.+)")
COMMON_OPTIONS = {name for option in common_options() for name in option.opts} | {"-h", "--help"}


def commands(group: click.Group, path: str = "raftos") -> Iterator[tuple[str, click.Command]]:
    """Yield every leaf command with its full path, such as `raftos kv put`."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from commands(command, f"{path} {name}")
        else:
            yield f"{path} {name}", command


def endpoints() -> Iterator[tuple[str, type[msgspec.Struct], type[msgspec.Struct] | None]]:
    """Yield every RPC and domain endpoint, such as `POST /v1/kv/put`, with its request and response types.

    The response type is None for a file download.
    """
    for verb in (verb for verbs in SERVICES.values() for verb in verbs):
        yield f"{verb.method} {verb.route}", verb.request, None if verb.answer is bytes else verb.answer
    for domain in DOMAINS:
        for method, kinds in (("POST", domain.offered), ("GET", domain.queries)):
            for kind in kinds:
                path = str(kind.__struct_config__.tag).replace(".", "/")
                yield f"{method} /v1/{path}", kind, domain.answers[kind]


def _table(header: str, rows: Iterable[str]) -> str:
    """Return a Markdown table; empty if it has no rows."""
    columns = header.count("|") - 1
    lines = list(rows)
    return "\n".join([header, "|" + "---|" * columns, *lines]) + "\n" if lines else ""


def _placeholder(kind: click.ParamType) -> str:
    """Return the word that stands for an option's value, such as `N`."""
    if isinstance(kind, click.Choice):
        return "{" + ",".join(map(str, kind.choices)) + "}"
    return "N" if kind.name.startswith(("integer", "float")) else kind.name.upper()


def _option_row(option: click.Option) -> str:
    value = "" if option.is_flag or option.count else f" {option.metavar or _placeholder(option.type)}"
    text = re.sub(r"\s+\[default: (.*)\]", r" Default: \1.", option.help or "")
    return f"| `{', '.join((*option.opts, *option.secondary_opts))}{value}` | {text} |"


def _command_section(path: str, command: click.Command) -> str:
    """Render the section of one CLI command: its help, arguments, options and examples."""
    usage = [word for word in command.collect_usage_pieces(click.Context(command)) if word != "[OPTIONS]"]
    options = [
        option
        for option in command.params
        if isinstance(option, click.Option) and not option.hidden and option.opts[0] not in COMMON_OPTIONS
    ]
    examples = command.examples if isinstance(command, Command) else []
    commented = [EXAMPLE_REMARK.sub(r"  # \1", example) for example in examples]
    parts = [
        f"### `{path}`\n",
        " ".join((command.help or "").split()) + "\n",
        f"Arguments: `{' '.join(usage)}`\n" if usage else "",
        _table("| option | |", map(_option_row, options)),
        "```sh\n" + "\n".join(commented) + "\n```\n",
    ]
    return "\n".join(part for part in parts if part)


def _kind_of(schema: dict[str, Any], definitions: dict[str, Any]) -> str:
    """Describe the type of a JSON schema in words."""
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(_kind_of(part, definitions) for part in schema["anyOf"]))
    if "$ref" in schema:
        name = schema["$ref"].rsplit("/", 1)[-1]
        return _kind_of(definitions[name], definitions)
    if schema.get("contentEncoding") == "base64":
        return "bytes"
    if "const" in schema or "enum" in schema:
        return " or ".join(f'`"{value}"`' for value in schema.get("enum", [schema.get("const")]))
    if schema.get("type") == "array":
        return f"list of {_kind_of(schema.get('items', {}), definitions)}"
    if schema.get("type") == "object" and schema.get("properties"):
        return "{" + ", ".join(f"`{name}`" for name in schema["properties"]) + "}"
    return str(schema.get("type", "any"))


class Field(msgspec.Struct, frozen=True):
    """A struct field, as the cells of its row in the reference."""

    name: str
    kind: str
    presence: str
    text: str


def _fields(kind: type[msgspec.Struct]) -> Iterator[Field]:
    """Yield a struct's fields, except the tag that identifies its type within a batch."""
    schema = msgspec.json.schema(kind)
    definitions = schema.get("$defs", {})
    top = definitions[schema["$ref"].rsplit("/", 1)[-1]] if "$ref" in schema else schema
    for name, field in top.get("properties", {}).items():
        if name != kind.__struct_config__.tag_field:
            presence = "required" if name in top.get("required", ()) else f"default {_default(field)}"
            yield Field(name, _kind_of(field, definitions), presence, field.get("description", ""))


def _default(field: dict[str, Any]) -> str:
    value = field.get("default")
    return "none" if value is None else f"`{msgspec.json.encode(value).decode()}`"


def _request_table(kind: type[msgspec.Struct]) -> str:
    rows = (f"| `{field.name}` | {field.kind} | {field.presence} | {field.text} |" for field in _fields(kind))
    return _table("| field | type | | |", rows)


def _event_rows() -> Iterator[str]:
    for event in (event for domain in DOMAINS for event in domain.events):
        fields = " ".join(f"`{field.name}`: {field.text}" for field in _fields(event))
        yield f"| `{event.__struct_config__.tag}` | {' '.join((event.__doc__ or '').split())} | {fields} |"


def _internal_section(endpoint: str, kind: type[msgspec.Struct]) -> str:
    """Render the short section of an internal endpoint: one sentence and the names of its fields."""
    summary = " ".join((kind.__doc__ or "").split()).partition(". ")[0].removesuffix(".")
    names = ", ".join(f"`{field.name}`" for field in _fields(kind)) or "none"
    return f"### `{endpoint}`\n\n{summary}. Fields: {names}.\n"


def _endpoint_section(
    endpoint: str, kind: type[msgspec.Struct], response: type[msgspec.Struct] | None
) -> str:
    """Render the section of a public endpoint, with tables of its request and response fields."""
    description = " ".join((kind.__doc__ or "").split())
    response_rows = [
        f"| `{field.name}` | {field.kind} | {field.text} |"
        for field in (_fields(response) if response else ())
    ]
    fields = _request_table(kind) or "No fields.\n"
    response_table = _table("| response | type | |", response_rows)
    return "\n".join(
        part for part in (f"### `{endpoint}`\n", f"{description}\n", fields, response_table) if part.strip()
    )


def command_reference() -> str:
    return "\n".join(_command_section(path, command) for path, command in commands(root))


def endpoint_reference() -> str:
    public = []
    internal = []
    for endpoint, kind, response in endpoints():
        if endpoint.split()[1] in INTERNAL:
            internal.append(_internal_section(endpoint, kind))
        else:
            public.append(_endpoint_section(endpoint, kind, response))
    parts = [
        *public,
        "## Task specification\n\nThe `spec` of a task, service or trigger has these fields:\n",
        _request_table(Spec),
        "## Event types\n",
        "Each event also has `type`, `revision` and `time_ms`. Its first field is its subject.\n",
        _table("| type | meaning | fields |", _event_rows()),
        "## Internal endpoints\n",
        "Members, agents, mounts and file transfers use these; `/openapi.json` has the details.\n",
        *internal,
    ]
    return "\n".join(parts)


PAGES = {"cli.md": command_reference, "api.md": endpoint_reference, "sdk.md": sdk_reference.reference}
"""Page file name -> the function that renders its generated part."""


def whole(page: str) -> str:
    """Return a page's up-to-date text: its existing introduction followed by the generated part."""
    introduction = (FOLDER / page).read_text(encoding="utf-8").partition(MARKER)[0]
    return f"{introduction}{MARKER}\n\n{PAGES[page]()}"


def main() -> None:
    for file in COPIED_TO_CHART:
        shutil.copy(file, CHART_FILES)
    SCHEMA_FILE.write_text(schema_script(), encoding="utf-8")
    for page in PAGES:
        text = whole(page)
        if text != (FOLDER / page).read_text(encoding="utf-8"):
            (FOLDER / page).write_text(text, encoding="utf-8")
            print(f"wrote docs/{page}", file=sys.stderr)


if __name__ == "__main__":
    main()
