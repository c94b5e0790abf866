"""Each principal has its own idempotency keys."""

from contextlib import closing

from raftos.state.domains.access import Origin, PutUser
from raftos.state.domains.tasks import Show, Spec, Submit
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder


def test_second_user_of_a_key_gets_one_task_of_their_own(tmp_path):
    with closing(Feeder(tmp_path)) as state:
        enabled(state.machine)
        state.do(PutUser("first", "user"), PutUser("second", "operator"))
        first, second, *repeated = (
            state.ok(Submit(Spec(("true",)), key="nightly", origin=Origin(principal)))["id"]
            for principal in ("user:first", "user:second", "user:first", "user:second", "cluster")
        )
        assert first != second
        assert repeated == [first, second, first]
        assert state.ask(Show(second)).key == "nightly"
