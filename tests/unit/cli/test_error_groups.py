"""The error that the CLI reports for a failed task group."""

from raftos.errors import NoQuorum, Unreachable
from raftos_cli.common.error_groups import first_error


def test_first_error_of_nested_groups_is_reported():
    first = Unreachable("first")
    assert first_error(ExceptionGroup("", [ExceptionGroup("", [first]), NoQuorum("second")])) is first


def test_bug_is_not_hidden_by_an_expected_error():
    group = ExceptionGroup("", [Unreachable("expected"), KeyError("bug")])
    assert first_error(group) is group
