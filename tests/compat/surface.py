"""The public surface of a version as sorted lines, each a fact that later versions must keep.

Run as a script by a release's own Python, it prints that release's lines. Python names are checked by
importing them, so a name may move if an alias stays behind.
"""

import ast
import importlib
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path

import click
import msgspec

import raftos
from raftos import config
from raftos.client import AsyncClient, Client
from raftos_cli.main import root

SOURCE = Path(raftos.__file__).parents[1]
SDK = "access|aio|backup|beacons|chat|contexts|events|files|following|kv|leader|lock|machines|members|mirror"
PUBLIC = re.compile(
    rf"raftos(\.errors|\.client(\.({SDK}|opened|quota|snapshot|status|sync|tasks))?|\.(services|rpc)\.\w+"
    r"|\.state\.(command|domain|limits|machine|domains\.\w+(\.(vocabulary|types))?))?"
)
INTERNAL = {"Arrivals", "limits_of"}
"""Helpers in public modules that no public call takes or returns."""
RETURNED_ONLY = {"raftos.client.events:Bookmark"}
"""Structs that only the SDK creates: their fields are public, their constructors are not."""
MISSING = object()
DATA_ONLY = ("raftos.services", "raftos.rpc", "raftos.state.domains")


def python_names():
    for path in ("raftos", *(found.name for found in pkgutil.walk_packages(raftos.__path__, "raftos."))):
        if not PUBLIC.fullmatch(path):
            continue
        module = importlib.import_module(path)
        exported = getattr(module, "__all__", ())
        for name in {*vars(module), *exported}:
            value = getattr(module, name)
            is_own = name in exported or f"{getattr(value, '__module__', '')}.".startswith(f"{path}.")
            is_code = inspect.isclass(value) or inspect.isfunction(value)
            is_wanted = _is_struct(value) if path.startswith(DATA_ONLY) else is_code
            if is_own and is_wanted and name[0] != "_" and name not in INTERNAL:
                yield f"{path}:{name}"


def _is_struct(value):
    return isinstance(value, type(msgspec.Struct))


def resolve(name):
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return MISSING


def signature(value):
    """Parameters as `name` or `name=default`, with `*` before the keyword-only ones."""
    if not (inspect.isfunction(value) or _is_struct(value) or value in (Client, AsyncClient)):
        return []
    words = []
    for each in inspect.signature(value).parameters.values():
        if each.kind == each.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        is_plain = isinstance(each.default, int | float | str | None)
        default = "" if each.default is each.empty else f"={each.default!r}" if is_plain else "=..."
        if each.kind not in {each.VAR_POSITIONAL, each.VAR_KEYWORD}:
            words.append(each.name + default.replace(" ", "_"))
    return words


def accepts(new, old):
    """Whether every call of the old signature means the same in the new one."""
    (new_order, new_all), (old_order, old_all) = _parameters(new), _parameters(old)
    return (
        new_order[: len(old_order)] == old_order
        and all(name in new_all and default in {"", new_all[name]} for name, default in old_all.items())
        and all(default or name in old_all for name, default in new_all.items())
    )


def _parameters(words):
    pairs = [word.partition("=")[::2] for word in words if word != "*"]
    return [name for name, _ in pairs[: [*words, "*"].index("*")]], dict(pairs)


def python_lines():
    for name in python_names():
        value = resolve(name)
        if name in RETURNED_ONLY:
            yield from (f"python {name}.{field}" for field in value.__struct_fields__)
            continue
        yield " ".join(("python", name, *signature(value)))
        inherited = {*dir(Exception), *dir(tuple), *dir(str), *getattr(value, "__struct_fields__", ())}
        for member in dir(value) if inspect.isclass(value) and not name.startswith(DATA_ONLY) else ():
            found = getattr(value, member)
            if member[0] != "_" and (member not in inherited or inspect.isfunction(found)):
                yield " ".join(("python", f"{name}.{member}", *signature(found)))


def cli_lines(command=root, path="raftos"):
    yield f"cli {path}"
    for parameter in command.params:
        is_common = path != "raftos" and parameter in getattr(command, "common", ())
        if isinstance(parameter, click.Option) and not is_common:
            for flag in (*parameter.opts, *parameter.secondary_opts):
                yield f"cli {path} {flag}{'' if parameter.is_flag else ' VALUE'}"
                yield from (f"cli {path} {flag}={each}" for each in getattr(parameter.type, "choices", ()))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from cli_lines(command.get_command(context, name), f"{path} {name}")


def api_lines(document):
    """Routes, parameters and JSON fields. A released SDK cannot decode a new value of an enum."""
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"api {method.upper()} {path}"
            yield route
            for parameter in operation.get("parameters", ()):
                yield f"{route} ?{_follow(parameter, document)['name']}"
            bodies = {
                "request": operation.get("requestBody", {}),
                "response": operation["responses"].get("200", {}),
            }
            for side, body in bodies.items():
                schema = (
                    _follow(body, document).get("content", {}).get("application/json", {}).get("schema", {})
                )
                if path != "/v1/batch":  # It repeats all the others.
                    yield from _fields(f"{route} {side} ", schema, document, ())


def _follow(node, document):
    for key in node["$ref"].split("/")[1:] if "$ref" in node else ():
        node = document = document[key]
    return node


def _fields(prefix, schema, document, above):
    if not isinstance(schema, dict) or schema.get("$ref", "") in above:
        return
    above, schema = (*above, schema.get("$ref")), _follow(schema, document)
    values = sorted(map(str, schema.get("enum", ())))
    yield from (
        f"{prefix}={each}" for each in (["|".join(values)] if values and " response " in prefix else values)
    )
    for name, inner in schema.get("properties", {}).items():
        yield f"{prefix}.{name}"
        yield from _fields(f"{prefix}.{name}", inner, document, above)
    for inner in (
        schema.get("items"),
        *(each for key in ("anyOf", "oneOf", "allOf") for each in schema.get(key, ())),
    ):
        yield from _fields(prefix, inner, document, above)


def source_lines():
    for name, value in vars(config).items():
        if _is_struct(value):
            yield from (f"setting {name}.{field}" for field in value.__struct_fields__)
    for file in (*SOURCE.glob("raftos/**/*.py"), *SOURCE.glob("cli/**/*.py")):
        yield from (f"variable {name}" for name in re.findall(r'"(RAFTOS_[A-Z_]+)"', file.read_text()))


def error_lines():
    """Texts that the state hash covers below level 3, with `{}` for what is filled in."""
    state = SOURCE / "raftos" / "state"
    for file in (*state.glob("domains/**/*.py"), *state.glob("compat/*.py"), state / "limits.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "reworded":
                from raftos.state.compat.messages import RELEASED  # Earlier releases do not have it.

                yield "error " + re.sub(r"\{\w+\}", "{}", RELEASED[node.args[0].value])
            elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in {
                "Rejected",
                "InvalidInput",
                "TooLarge",
            }:
                last = node.args[-1]
                for text in (last.body, last.orelse) if isinstance(last, ast.IfExp) else (last,):
                    parts = getattr(text, "values", [text])
                    yield "error " + "".join(
                        each.value if isinstance(each, ast.Constant) else "{}" for each in parts
                    )


def lines(openapi, metrics):
    """All but the Python names, given the bodies of `/openapi.json` and `/metrics`."""
    names = re.findall(r"(?m)^# TYPE (raftos_\w+ \w+)", metrics)
    return {
        *cli_lines(),
        *api_lines(json.loads(openapi)),
        *source_lines(),
        *(f"metric {each}" for each in names),
    }


if __name__ == "__main__":
    given = json.load(sys.stdin)
    print(*sorted({*python_lines(), *lines(**given)}), sep="\n")
