"""A pytest plugin that makes the `CliRunner` of click 8.1 capture output as later versions do."""

from functools import partialmethod
from importlib.metadata import version

from click.testing import CliRunner, Result

if version("click").startswith("8.1."):
    CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)
    Result.output = property(lambda result: result.stdout + result.stderr)
