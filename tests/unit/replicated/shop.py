"""The source of a shop, and the edits that its deploys make."""

import importlib.util
import itertools
import sys

SOURCE = """
import enum
from dataclasses import dataclass

import raftos


class Status(enum.Enum):
    NEW = enum.auto()
    PAID = enum.auto()


@dataclass
class Payment:
    cents: int
    status: Status


class Shop(raftos.Replicated):
    balances: dict[str, int] = {"ada": 0, "bob": 0}
    payments: list[Payment] = []
    FEE = 0

    @raftos.command
    def pay(self, src: str, dst: str, cents: int, memo: str) -> int:
        self.balances[dst] += cents
        self.balances[src] -= self._with_fee(cents)
        self.payments.append(Payment(cents, Status.PAID))
        return len(self.payments)

    def _with_fee(self, cents):
        return cents + Shop.FEE

    @raftos.query
    def report(self):
        return {"paid": self._count(), **self.balances}

    def _count(self):
        return sum(each.status is Status.PAID for each in self.payments)
"""


def edited(old, new, source=SOURCE):
    assert old in source
    return source.replace(old, new)


REJECTED = {
    "typo": edited("self.balances[dst] +=", "slef.balances[dst] +="),
    "bug fix": edited("[dst] += cents", "[dst] = self.balances.get(dst, 0) + cents"),
    "swapped parameters": edited("src: str, dst: str", "dst: str, src: str"),
    "reordered enum": edited("NEW = enum.auto()\n    PAID", "PAID = enum.auto()\n    NEW"),
}
MIGRATION = """
    @raftos.migration
    def begin(self, old):
        self.earlier = len(old.payments)
"""
ONLY_VERSION_2 = edited("Replicated):", "Replicated, version=2):\n    earlier: int = 0")
BOTH_VERSIONS = (
    SOURCE.replace("Shop", "ShopV1").replace("Payment", "PaymentV1").replace("Status", "StatusV1")
    + edited("version=2", "version=2, previous=ShopV1", ONLY_VERSION_2)
    + MIGRATION
)
ACCEPTED = {
    "reformatted": edited(
        "        self.balances[dst] += cents",
        '        """Pay."""\n        self.balances[\n  dst  # the payee\n] += (cents)',
    ).replace("    ", "\t"),
    "new query": SOURCE
    + "\n    @raftos.query\n    def accounts(self):\n        return list(self.balances)\n",
    "edited helper of queries": edited("each.status is", "each.status =="),
    "renamed predecessor": BOTH_VERSIONS,
}

_numbers = itertools.count()


def load(folder, source=SOURCE):
    """Import a source from a new file, and return its class `Shop`."""
    path = folder / f"shop_{next(_numbers)}.py"
    path.write_bytes(source.encode())
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Shop
