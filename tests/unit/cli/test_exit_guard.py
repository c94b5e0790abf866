"""A signal that arrives while a submission is in flight."""

import signal
from types import SimpleNamespace

import pytest

from raftos.errors import OutcomeUnknown
from raftos_cli.task.exits import ExitGuard


def test_unconfirmed_submission_is_reported_despite_the_signal():
    warnings = []
    run = SimpleNamespace(output=SimpleNamespace(warn=warnings.append))

    def submit():
        signal.raise_signal(signal.SIGTERM)
        raise OutcomeUnknown("no member confirmed the request")

    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt), ExitGuard(run, None, cancels=True):
            submit()
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert "may have been submitted" in "".join(warnings)
