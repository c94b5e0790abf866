"""The deep check of `fs fsck`, which reads every replica, one step per request."""

from __future__ import annotations

import msgspec

from raftos.client.core import Core
from raftos.rpc.chunks import CHECK, MAX_LOST, VERIFY, Checked, CheckFiles, DamagedReplica, VerifyFiles


async def check_deeply(core: Core) -> Checked:
    """Have the members read every replica, and return the fsck report with the damage found."""
    affected: dict[DamagedReplica, None] = {}
    after: str | None = ""
    verified = damaged = 0
    skipped: list[str] = []
    while after is not None:
        step = await core.ask(VERIFY, VerifyFiles(after))
        verified = verified + step.replicas
        damaged = damaged + step.damaged
        after = step.next
        affected |= dict.fromkeys(step.affected[: MAX_LOST - len(affected)])
        skipped = sorted({*skipped, *step.skipped})
    report = await core.ask(CHECK, CheckFiles())
    return msgspec.structs.replace(
        report,
        clean=report.clean and not damaged and not skipped,
        down=tuple(sorted({*report.down, *skipped})),
        damaged=max(report.damaged, damaged),
        verified=verified,
        damaged_replicas=tuple(affected),
    )
