"""Predicts a node's CPU load three minutes ahead, and measures how good that prediction is.

Every ten seconds each of a few simple models predicts, and the one with the lowest recent error is published.
The published value and "no change" are then scored against what happens. Nothing is replicated, so a new
leader starts again.
"""

from __future__ import annotations

from collections import deque
from statistics import fmean

from raftos.rpc.cluster import LoadForecast

STEP_S = 10
HORIZON = 18
"""How many steps of `STEP_S` ahead the load is predicted."""
MEANS = (6, 60)
"""The windows of the moving means, in steps: 1 and 10 minutes."""
PERIODS = (30, 60, 90, 180, 360)
"""The periods of common schedules, in steps: 5, 10, 15, 30 and 60 minutes."""
ERROR_MEMORY = 90
"""Over about how many steps an error is averaged: 15 minutes."""
MIN_SCORED = 12
"""How many predictions must be scored before placement may use the forecast."""


class Forecaster:
    """Forecasts the load of one node. Loads are shares from 0 to 1."""

    def __init__(self) -> None:
        self.forecast: LoadForecast | None = None
        self._step = 0
        self._samples: list[float] = []
        self._history: deque[float] = deque(maxlen=max(PERIODS))
        self._pending: deque[list[float]] = deque(maxlen=HORIZON)
        """The predictions of each recent step: the published one, "no change", then those of the models."""
        self._errors: list[float] = []
        """The mean error of each of those predictions, in the same order."""
        self._scored = 0

    def observe(self, load: float, now_s: float) -> float:
        """Add a sample. Returns the load to place tasks by: the forecast only while it beats "no change"."""
        step = int(now_s // STEP_S)
        if step > self._step + 1:  # The node was offline, so the history has a gap.
            self._history.clear()
            self._pending.clear()
            self.forecast = None
            self._scored = 0
        elif step > self._step and self._samples:
            self._advance(fmean(self._samples))
        if step != self._step:
            self._step = step
            self._samples = []
        self._samples.append(min(1.0, max(0.0, load)))
        if self.forecast and self.forecast.used:
            return self.forecast.cpu_percent / 100
        return load

    def _advance(self, load: float) -> None:
        """End a step with this mean load: score the predictions made for it, and publish a new one."""
        self._history.append(load)
        models = _predictions(list(self._history))
        if not self._errors:
            self._errors = [0.0] * (2 + len(models))
        errors = self._errors
        if len(self._pending) == HORIZON:
            self._scored += 1
            for index, predicted in enumerate(self._pending[0]):
                errors[index] += (abs(predicted - load) - errors[index]) / min(self._scored, ERROR_MEMORY)
        model_errors = errors[2:]
        best = models[model_errors.index(min(model_errors))]
        self._pending.append([best, load, *models])
        forecast_error, unchanged_error = (round(100 * error, 1) for error in errors[:2])
        scores: tuple[float | None, float | None] = (None, None)
        if self._scored:
            scores = (forecast_error, unchanged_error)
        is_better = self._scored >= MIN_SCORED and forecast_error < unchanged_error
        self.forecast = LoadForecast(round(100 * best, 1), HORIZON * STEP_S, *scores, is_better)


def _predictions(history: list[float]) -> list[float]:
    """Moving means, the trend over the last horizon, and the value one period before the predicted moment."""
    means = [fmean(history[-count:]) for count in MEANS]
    trend = 2 * fmean(history[-3:]) - fmean(history[-HORIZON - 3 :][:3])
    lags = (period - HORIZON + 1 for period in PERIODS)
    return [
        *means,
        min(1.0, max(0.0, trend)),
        *(history[-lag] if lag <= len(history) else means[0] for lag in lags),
    ]
