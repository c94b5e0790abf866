"""The load forecast is used exactly when it beats "no change"."""

import random

from raftos.scheduler.forecast import Forecaster


def observed(load_at, seconds):
    forecaster = Forecaster()
    return [forecaster.observe(load_at(now_s), now_s) for now_s in range(0, seconds, 5)][-1], forecaster


def test_periodic_load_is_anticipated():
    rng = random.Random(1)
    placed_by, forecaster = observed(lambda at: 0.8 * (at % 600 < 200) + rng.uniform(0, 0.1), 7_100)
    assert placed_by > 0.8  # Idle now, and busy in 100 s.
    assert forecaster.forecast.error_percent < forecaster.forecast.no_change_error_percent / 5


def test_current_load_is_used_after_an_unpredictable_step():
    placed_by, forecaster = observed(lambda at: 0.9 if at > 1_000 else 0.1, 1_500)
    assert placed_by == 0.9
    assert forecaster.forecast.used is False
    assert forecaster.forecast.error_percent > forecaster.forecast.no_change_error_percent


def test_forecast_is_unscored_at_first_and_forgotten_after_an_outage():
    _, forecaster = observed(lambda _: 0.5, 60)
    assert forecaster.forecast.cpu_percent == 50
    assert forecaster.forecast.error_percent is None
    assert forecaster.observe(0.2, 600) == 0.2
    assert forecaster.forecast is None
