"""Tests of parsing and formatting quota amounts."""

from __future__ import annotations

import pytest

from raftos_cli.quota import amount_text
from tests.unit.cli.conftest import Raftos


@pytest.mark.parametrize(
    ("amount", "shown"),
    [
        (0, "0 bytes"),
        (1023, "1023 bytes"),
        (1024, "1.0 KiB"),
        (1536 * 1024, "1.5 MiB"),
        (8 * 2**30, "8.0 GiB"),
        (3 * 2**50, "3072.0 TiB"),
    ],
)
def test_only_byte_quotas_are_shown_with_a_unit(amount: int, shown: str) -> None:
    assert amount_text("state.bytes", amount) == shown
    assert amount_text("kv.keys", amount) == str(amount)


@pytest.mark.parametrize("amount", ["much", "8X", "²", "1e6", "9999999999TiB", "MiB"])
def test_invalid_amount_is_a_usage_error(raftos: Raftos, dead_context: str, amount: str) -> None:
    refused = raftos("quota", "set", "state.bytes", amount)
    assert refused.exit_code == 2
    assert "512MiB" in refused.stderr


@pytest.mark.parametrize(
    "amount", ["1048576", "512MiB", "512mib", "8 GiB", "1.5GiB", "8GB", "8Gi", "8G", "1048576B"]
)
def test_numbers_and_sizes_are_accepted(raftos: Raftos, dead_context: str, amount: str) -> None:
    """Exit code 5 shows that the amount was parsed and sent to the unreachable cluster."""
    assert raftos("quota", "set", "state.bytes", amount, "--timeout", "0.2").exit_code == 5


@pytest.mark.parametrize("amount", ["5MiB", "5 kib", "5B"])
def test_count_quota_rejects_units(raftos: Raftos, dead_context: str, amount: str) -> None:
    refused = raftos("quota", "set", "kv.keys", amount)
    assert refused.exit_code == 2
    assert "kv.keys is a count" in refused.stderr
    assert raftos("quota", "set", "kv.keys", "0", "--timeout", "0.2").exit_code == 5
