"""`raftos quota`: shows and sets the cluster's quotas.

Size quotas take bytes or a unit, such as 512MiB or 8GiB. Other quotas are counts and reject units.
"""

from __future__ import annotations

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Group, Invocation, Text, parsers, pass_invocation
from raftos_cli.common.names import quotas
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.show import add_show
from raftos_cli.common.sizes import readable_size

MAX_AMOUNT = 2**53 - 1

quota = Group(
    "quota",
    help="Show and set cluster quotas.",
    examples="""
        raftos quota ls
        raftos quota set state.bytes 512MiB
        raftos quota set kv.keys 1000000
    """,
)


def amount_from(name: str, text: str) -> int:
    """Parse an amount for the quota `name`. Raises InvalidInput."""
    try:
        amount: int | None = parsers().parse_size(text)
    except ValueError:
        amount = None
    if amount is None or amount > MAX_AMOUNT:
        raise InvalidInput(f"{text!r} is not a valid amount; use a number, or a size like 512MiB or 100GB")
    if not (_is_size(name) or text.strip().isdigit()):
        raise InvalidInput(f"{name} is a count: use a whole number without a unit")
    return amount


def _is_size(name: str) -> bool:
    return name.endswith(".bytes")


@quota.command(
    "ls",
    examples="""
        raftos quota ls
        raftos quota ls -o json
    """,
)
@pass_invocation
def ls(run: Invocation) -> None:
    """List quotas and their usage."""
    import msgspec

    with run.client() as client:
        items = msgspec.to_builtins(client.quota.list())

    def table() -> None:
        columns = [Column("NAME"), *(Column(title, number=True) for title in ("VALUE", "LIMIT", "USED"))]
        print_table(columns, [_row(**item) for item in items])

    run.output.data({"items": items}, table)


def _row(name: str, value: int, most: int) -> list[str]:
    """Return a quota's row in the table. The parameters are the fields of its JSON form."""
    used = f"{value * 100 // most}%" if most else "-"
    return [name, amount_text(name, value), amount_text(name, most), used]


def amount_text(name: str, amount: int) -> str:
    """Format an amount: as a size such as `512.0 MiB` for byte quotas, otherwise as a number."""
    return readable_size(amount) if _is_size(name) else str(amount)


@quota.command(
    "set",
    examples="""
        raftos quota set state.bytes 8GiB
        raftos quota set kv.keys 1000000
    """,
)
@click.argument("name", type=Text(), shell_complete=quotas)
@click.argument("amount", metavar="AMOUNT")
@click.option("--force", is_flag=True, help="Allow a quota below the current usage.")
@pass_invocation
def set_quota(run: Invocation, name: str, amount: str, *, force: bool = False) -> None:
    """Set the quota NAME to AMOUNT, a count or a size like 512MiB.

    A quota below the current usage exits 4, unless you give --force. It then deletes nothing, but rejects
    writes that add more. Exits 3 if there is no such quota.
    """
    limit = amount_from(name, amount)
    with run.client() as client:
        changed = client.quota.set(name, limit, force=force)

    def summary() -> str:
        allowed, now = (amount_text(name, number) for number in (changed.most, changed.value))
        return f"{name}: at most {allowed}, now {now}"

    run.output.data(changed, summary)
    if changed.value >= changed.most:
        run.output.say("The quota is reached: delete data or raise it.")


add_show(quota, "quota", "kv.keys", lambda client, _: client.quota.list())
