"""What the blocking client's event loop logs."""

from contextlib import closing

import pytest

from raftos.client.blocking import new_client_loop


@pytest.mark.parametrize(("cause", "is_logged"), [("the handler is closed", False), ("a bug", True)])
def test_only_a_disconnect_is_not_logged(caplog, cause, is_logged):
    with closing(new_client_loop()) as loop:
        loop.call_exception_handler(
            {"message": "Fatal error on SSL protocol", "exception": RuntimeError(cause)}
        )
    assert bool(caplog.records) == is_logged
