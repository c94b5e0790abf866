"""CI does not run the benchmarks, so this catches a rename that breaks one."""

import importlib
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[3] / "bench"
OPTIONAL = {"boto3", "dask", "distributed", "playwright", "urllib3"}


@pytest.mark.parametrize("name", sorted(path.stem for path in BENCH.glob("*.py")))
def test_benchmark_imports(name):
    try:
        module = importlib.import_module(f"bench.{name}")
    except ModuleNotFoundError as error:
        if error.name not in OPTIONAL:
            raise
        pytest.skip(f"{error.name} is not installed")
    assert module.__doc__
