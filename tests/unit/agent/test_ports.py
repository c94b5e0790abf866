"""Agents on one host do not hand out the same port."""

import os

from raftos.agent.ports import PortReservations


def test_reserved_port_is_skipped_until_it_is_released():
    first = 2**16 + 2 * os.getpid()  # No real agent or parallel test uses these numbers.
    offered = iter([first, first, first + 1, first])
    one, other = (PortReservations(lambda names: dict.fromkeys(names, next(offered))) for _ in range(2))
    assert one.reserve(["http"]) == {"http": first}
    one.retain({first})
    assert other.reserve(["http"]) == {"http": first + 1}
    one.retain(())
    assert other.reserve(["http"]) == {"http": first}
    other.retain(())
