"""The table of planted bugs."""

import tomllib
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Bug:
    """A patch that breaks `rule` by replacing `old` with `new` in `file`. One of `tests` must then fail."""

    rule: str
    file: str
    old: str
    new: str
    tests: list[str]

    def applies(self, root: Path) -> bool:
        return (root / self.file).exists() and (root / self.file).read_text().count(self.old) == 1

    @property
    def test_files(self) -> set[str]:
        return {test.partition("::")[0] for test in self.tests}


BUGS = {
    name: Bug(**keys) for name, keys in tomllib.loads(Path(__file__).with_suffix(".toml").read_text()).items()
}
