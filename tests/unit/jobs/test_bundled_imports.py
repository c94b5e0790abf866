"""A bundled script runs without raftos installed, so each module that it imports is uploaded with it."""

import ast
from pathlib import Path

from raftos.bundled import catalog


def test_uploaded_modules_import_only_each_other():
    uploaded = catalog.libraries()
    modules = {name.removesuffix(".py").replace("/", ".") for name in uploaded}
    scripts = [file.read_bytes() for file in Path(catalog.__file__).with_name("scripts").glob("*.py")]
    imported = set()
    for source in (*uploaded.values(), *scripts):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                imported |= {each.name for each in node.names}
            elif isinstance(node, ast.ImportFrom):
                is_module = node.module in modules
                imported |= {
                    node.module if is_module else f"{node.module}.{each.name}" for each in node.names
                }
    assert {name for name in imported if name.split(".")[0] == "raftos"} == modules
