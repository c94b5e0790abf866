"""Resource usage, prices and budgets: `client.usage`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date

import msgspec

from raftos.client.arguments import Duration, normalized, seconds
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.errors import InvalidInput
from raftos.state.domains import usage
from raftos.state.domains.usage import DEFAULT_GRACE_MS, Budget, Budgets, Grouping, Prices, UsageRow


def _unix_ms(day: date) -> int:
    return max(0, day.toordinal() - date(1970, 1, 1).toordinal()) * 86_400_000


@normalized
class AsyncUsage:
    """`client.usage`: what tasks reserved and used, and what that costs."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def report(
        self, by: Grouping = "user", *, since: date | None = None, until: date | None = None, node: str = ""
    ) -> Sequence[UsageRow]:
        """Sum usage by user, node or day. The dates are UTC days, and both are included."""
        query = usage.GetUsage(by, _unix_ms(since or date.min), _unix_ms(until or date.max), node=node)
        if query.since_ms > (query.until_ms or 0):
            raise InvalidInput(f"the first day, {since}, is after the last, {until}")
        return (await self._core.query(query, usage.UsageReport)).items

    async def set_prices(
        self,
        account: str,
        *,
        cpu: int = 0,
        memory: int = 0,
        gpu: int = 0,
        grace_s: Duration = DEFAULT_GRACE_MS / 1000,
        used_cpu: bool | None = None,
    ) -> Prices:
        """Set the price of a core, a GiB and a GPU per hour, paid to `account`. Raises NotFound, Conflict.

        It replaces the whole price list, so a price that is not given becomes 0.
        `used_cpu` charges each attempt the greater of its reserved and used CPU; None keeps the setting.
        """
        grace_ms = round(seconds("grace_s", grace_s) * 1000)
        option = msgspec.UNSET if used_cpu is None else used_cpu
        return await self._core.command(
            usage.SetPrices(account, cpu=cpu, memory=memory, gpu=gpu, grace_ms=grace_ms, used_cpu=option),
            Prices,
        )

    async def set_budget(self, principal: str, account: str) -> Budget:
        """Charge the tasks of a user or `token:ID` to an account. Raises NotFound, Conflict, InvalidInput."""
        return (await self._core.command(usage.SetBudget(principal, account), Budgets)).items[0]

    async def remove_budget(self, principal: str) -> None:
        """Post a principal's accrued charges, and stop charging. Raises NotFound."""
        await self._core.command(usage.SetBudget(principal, None), Budgets)

    async def budgets(self) -> Budgets:
        """Read the price list and all budgets."""
        return await self._core.query(usage.ListBudgets(), Budgets)


class BlockingUsage(Blocking):
    """`client.usage`: what tasks reserved and used, and what that costs."""

    report = blocking(AsyncUsage.report)
    set_prices = blocking(AsyncUsage.set_prices)
    set_budget = blocking(AsyncUsage.set_budget)
    remove_budget = blocking(AsyncUsage.remove_budget)
    budgets = blocking(AsyncUsage.budgets)
