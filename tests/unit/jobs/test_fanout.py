import pytest

from raftos.client.fanout import FanOut, Reply, Tally
from raftos.errors import InvalidInput, RaftosError


def count(values, **rule):
    """The tally, and how many replies it took. `...` is a failure."""
    tally = Tally(FanOut(**rule), len(values))
    replies = (
        Reply(at, f"n{at}", value, "boom" if value is ... else None) for at, value in enumerate(values)
    )
    return tally, next(reply.index + 1 for reply in replies if tally.add(reply))


@pytest.mark.parametrize(
    ("values", "rule", "answer", "taken"),
    [
        ([1, ..., 3, 4], {"need": 2}, [1, 3], 3),
        ([1, 2, 3, 4], {"need": "most", "merge": "object"}, {"n0": 1, "n1": 2, "n2": 3}, 3),
        ([{"a": 1, "b": 2}, {"b": 2.0, "a": 1}, 0], {"agree": True}, {"a": 1, "b": 2}, 2),
        ([{"a": [1, 2]}, {"a": [3, 4], "b": 5}], {"merge": "sum"}, {"a": [4, 6], "b": 5}, 2),
        ([1e100, 1, -1e100], {"merge": "sum"}, 1, 3),
        ([2**60, 1], {"merge": "sum"}, 2**60 + 1, 2),
    ],
)
def test_answer_is_given_as_early_as_possible(values, rule, answer, taken):
    tally, replies = count(values, **rule)
    assert tally.answer() == answer
    assert replies == taken


@pytest.mark.parametrize(
    ("values", "rule", "cause", "taken"),
    [
        ([..., 1, 2], {}, "n0: boom", 1),
        ([1, True], {"agree": True}, "equal", 2),
        ([1, 1, 2, 2], {"agree": True}, "equal", 4),
        ([1, "2"], {"merge": "sum"}, "n1", 2),
        ([[1], [1, 2]], {"merge": "sum"}, "n1", 2),
        ([1e308, 1e308], {"merge": "sum"}, "too large", 2),
    ],
)
def test_impossible_answer_names_its_cause(values, rule, cause, taken):
    tally, replies = count(values, **rule)
    assert replies == taken
    with pytest.raises(RaftosError, match=cause):
        tally.answer()


@pytest.mark.parametrize(
    "rule", [FanOut(0), FanOut(4), FanOut("some"), FanOut(1, True), FanOut(None, True, "sum")]
)
def test_bad_rule(rule):
    with pytest.raises(InvalidInput):
        Tally(rule, 3)
