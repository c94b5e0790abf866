"""CI does not run the benchmarks, so this catches a rename that breaks one."""

import importlib
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"
OPTIONAL = {"boto3", "dask", "distributed", "playwright", "urllib3"}
FILES = [path.relative_to(BENCH) for path in BENCH.rglob("*.py") if path.parent.name != "peers"]
MODULES = sorted(".".join(path.with_suffix("").parts) for path in FILES)


@pytest.mark.parametrize("name", MODULES)
def test_benchmark_imports(name):
    try:
        module = importlib.import_module(f"bench.{name}")
    except ModuleNotFoundError as error:
        if error.name not in OPTIONAL:
            raise
        pytest.skip(f"{error.name} is not installed")
    assert module.__doc__
