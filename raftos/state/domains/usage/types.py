"""Usage and budgets: what tasks reserved and used, and what their owners pay for it.

Totals are kept per UTC day, principal and node. A **budget** names the ledger account that pays for all tasks
of a principal, at the prices of one list. Without a budget, nothing is charged.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import TRANSFERS_SINCE, USAGE_SINCE, USED_CPU_SINCE
from raftos.state.command import Answers, Command, Event, Query, described
from raftos.state.domains.ledger import MAX_ID_BYTES, check_account
from raftos.state.features import since
from raftos.state.limits import check_name, check_number

KEPT_DAYS = 800
MAX_BUDGETS = 1_000
DEFAULT_GRACE_MS = 300_000

Grouping = Literal["user", "node", "day"]
PrincipalName = Annotated[str, described("A user name, `user:NAME` or `token:ID`.", minLength=1)]
UsedCpu = Annotated[
    bool | msgspec.UnsetType,
    described("Charge each attempt the greater of its reserved and used CPU. If omitted, it is unchanged."),
    since(USED_CPU_SINCE),
]


class SetPrices(Command, frozen=True, tag="usage.set_prices"):
    """Replace the price list. Prices are per reserved hour, in the unit of `account`."""

    since: ClassVar[int] = USAGE_SINCE

    account: Annotated[str, described("The account that receives the charges.", examples=["revenue"])]
    cpu: Annotated[int, described("Per core.", minimum=0)] = 0
    memory: Annotated[int, described("Per GiB.", minimum=0)] = 0
    gpu: Annotated[int, described("Per GPU.", minimum=0)] = 0
    grace_ms: Annotated[int, described("From exhaustion to the end of sessions.", minimum=0)] = (
        DEFAULT_GRACE_MS
    )
    used_cpu: UsedCpu = msgspec.UNSET

    def validate(self) -> None:
        check_account(self.account)
        for name in ("cpu", "memory", "gpu"):
            check_number(f"the price of {name}", getattr(self, name), 0, 10**12)
        check_number("grace_ms", self.grace_ms, 0, 30 * 86_400_000)


class SetBudget(Command, frozen=True, tag="usage.set_budget"):
    """Charge a principal's tasks to an account. Rejected with `conflict` before there is a price list."""

    since: ClassVar[int] = USAGE_SINCE

    principal: PrincipalName
    account: Annotated[str | None, described("Null removes the budget.", examples=["lab"])]

    def validate(self) -> None:
        check_name("principal", self.principal, MAX_ID_BYTES)
        if self.account is not None:
            check_account(self.account)


class GetUsage(Query, frozen=True, tag="usage.report"):
    """Reserved and used resources, including the reservations of running tasks."""

    min_level: ClassVar[int] = USAGE_SINCE

    by: Annotated[Grouping, described("What a row stands for.")] = "user"
    since_ms: Annotated[int, described("From the UTC day of this Unix time.", minimum=0)] = 0
    until_ms: Annotated[int | None, described("Up to and including the UTC day of this one.", minimum=0)] = (
        None
    )
    now_ms: Annotated[int, described("Cluster time. The member sets it and ignores any given value.")] = 0
    node: Annotated[str, described("Only the tasks on this node."), since(TRANSFERS_SINCE)] = ""

    def validate(self) -> None:
        check_number("now_ms", self.now_ms, 0)
        check_number("since_ms", self.since_ms, 0)
        check_number("until_ms", self.until_ms or 0, 0)


class ListBudgets(Query, frozen=True, tag="usage.budgets"):
    """The price list and all budgets."""

    min_level: ClassVar[int] = USAGE_SINCE


class UsageRow(msgspec.Struct, frozen=True):
    """The totals of a user, node or day. Use is known only of attempts that have ended."""

    name: str
    principal: Annotated[str, described("Of a user; empty for tasks from before feature level 4.")]
    attempts: int
    reserved_core_hours: float
    used_core_hours: float
    reserved_gib_hours: float
    used_gib_hours: float
    reserved_gpu_hours: float
    cost: Annotated[int, described("Posted and accrued charges.")]


class UsageReport(msgspec.Struct, frozen=True):
    items: list[UsageRow]


class Prices(msgspec.Struct, frozen=True, omit_defaults=True):
    """Prices per reserved hour of a core, a GiB and a GPU."""

    account: str
    cpu: int
    memory: int
    gpu: int
    grace_ms: int
    used_cpu: Annotated[bool, described("Whether CPU use beyond the reservation is charged too.")] = False


class Budget(msgspec.Struct, frozen=True):
    principal: str
    account: str
    unit: str
    available: int
    exhausted: bool


class Budgets(msgspec.Struct, frozen=True):
    items: list[Budget]
    prices: Prices | None


class BudgetChanged(Event, frozen=True, tag="usage.budget_changed"):
    """The budgets that draw on an account were exhausted, or have funds again."""

    account: Annotated[str, described("The account.")]
    exhausted: Annotated[bool, described("Whether it has no funds left.")]


ANSWERS: Answers = {SetPrices: Prices, SetBudget: Budgets, GetUsage: UsageReport, ListBudgets: Budgets}
