"""An idempotency key returns the earlier submission only if that is the same work."""

import pytest

from raftos import Client
from raftos.errors import Conflict

pytestmark = [pytest.mark.timeout(60), pytest.mark.usefixtures("cluster")]

LONG = "x" * 300
MANY = [str(number) for number in range(2_500)]
ECHO = ["echo", "{}"]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"argv": ["true"]}, {"argv": ["false"]}),
        ({"argv": [], "image": "a"}, {"argv": [], "image": "b"}),
        ({"count": 2}, {"count": 3}),
        ({"count": 2_500}, {"count": 1_500}),
        ({"count": 1_500}, {"count": 2_500}),
        ({"items": ["a", "b"]}, {"items": ["a", "c"]}),
        ({"items": ["a", "b"]}, {"items": ["a"]}),
        ({"items": ["a"]}, {"items": ["a", "b"]}),
        ({}, {"items": ["a"]}),
        ({"items": [f"{LONG}a"]}, {"items": [f"{LONG}b"]}),
        ({"items": MANY}, {"items": [*MANY[:1_234], "other", *MANY[1_235:]]}),
    ],
)
def test_other_work_conflicts(first, second):
    with Client() as client:
        submitted = client.tasks.submit(**{"argv": ECHO, **first}, key="k")
        with pytest.raises(Conflict, match=f"belongs to task {submitted.id}"):
            client.tasks.submit(**{"argv": ECHO, **second}, key="k")
        assert client.tasks.submit(**{"argv": ECHO, **first}, key="k") == submitted
        assert len(client.tasks.submissions()) == 1
