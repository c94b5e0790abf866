# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "statsforecast==2.1.1",
#     "matplotlib==3.11.2",
# ]
# ///
"""Forecast a time series with the model that has the lowest error in a rolling backtest."""

import argparse
from typing import Any

import numpy as np
import pandas as pd
from statsforecast.models import AutoCES, AutoETS, AutoTheta, SeasonalNaive

from raftos.bundled import cells
from raftos.bundled.report import BadInput, between, note, plot, run_job, write_csv
from raftos.bundled.table import Table, table_parser

SEASONS = {"h": 24, "D": 7, "B": 5, "W": 52, "MS": 12, "ME": 12, "BMS": 12, "BME": 12, "QS": 4, "QE": 4}
WINDOWS = 3
MIN_ROWS = 10


def only(names: list[str], option: str) -> str:
    if len(names) != 1:
        raise BadInput(f"choose a column with {option}; candidates: {', '.join(names) or 'none'}")
    return names[0]


def read_series(options: argparse.Namespace) -> pd.Series:
    table = Table(options.file, options.decimal)
    numeric, dated = table.mostly(cells.is_number), table.mostly(cells.is_date)
    time = table.find(
        options.time or only([each for each in dated if each not in numeric] or dated, "--time")
    )
    value = table.find(options.value or only([each for each in numeric if each != time], "--value"))
    if len(table.lines) <= MIN_ROWS:
        raise BadInput(f"a forecast needs more than {MIN_ROWS} rows")
    dates = pd.DatetimeIndex(table.dates(time, options.dates), name=time)
    return pd.Series(table.numbers(value, required=True), dates, name=value).sort_index()


def spacing(dates: pd.DatetimeIndex) -> tuple[Any, int]:
    """The step between dates, and the usual season for it."""
    if frequency := pd.infer_freq(dates):
        return frequency, SEASONS.get(frequency.partition("-")[0], 1)
    if (dates[:-1] + pd.DateOffset(months=1)).equals(dates[1:]):
        return pd.DateOffset(months=1), 12
    gaps = dates[1:] - dates[:-1]
    at = abs(gaps - gaps.median()).argmax()
    raise BadInput(f"the dates are not evenly spaced: {dates[at + 1]} follows {dates[at]}")


def backtest(models: dict[str, Any], y: np.ndarray, horizon: int, cuts: list[int]) -> dict[str, float]:
    """The mean absolute error of each model that can be fitted."""
    errors = {}
    for name, model in models.items():
        try:
            misses = [model.forecast(y[:cut], horizon)["mean"] - y[cut : cut + horizon] for cut in cuts]
            errors[name] = float(np.abs(np.asarray_chkfinite(misses)).mean())
        except Exception as error:  # noqa: BLE001 - statsforecast raises plain Exception
            note(f"{name} does not fit this series: {error}")
    return errors


def main() -> dict[str, Any]:
    parser = table_parser(__doc__)
    parser.add_argument("--time", help="the column of dates")
    parser.add_argument("--value", help="the column to forecast")
    parser.add_argument(
        "--dates", choices=[*cells.DATE_ORDERS, cells.MONTH_AND_YEAR], help="the order of day, month and year"
    )
    parser.add_argument("--season", type=between(1, 1000), help="rows per season; default: from the dates")
    parser.add_argument("--horizon", type=between(1, 10_000), help="rows to forecast; default: one season")
    options = parser.parse_args()
    series = read_series(options)
    step, season = spacing(series.index)
    y, season = series.to_numpy(), options.season or season
    horizon, least = options.horizon or season, max(2 * season, MIN_ROWS)
    cuts = list(range(len(y) - horizon, least - 1, -horizon))[:WINDOWS]
    if not cuts:
        raise BadInput(
            f"the backtest needs {least + horizon} rows, not {len(y)}; lower --season or --horizon"
        )
    models = {
        kind.__name__: kind(season_length=season) for kind in (SeasonalNaive, AutoETS, AutoTheta, AutoCES)
    }
    errors = backtest(models, y, horizon, cuts)
    best = min(errors, key=errors.get)
    forecast = models[best].forecast(y, horizon, level=[90])
    mean, low, high = (forecast[key] for key in ("mean", "lo-90", "hi-90"))
    future = pd.date_range(series.index[-1], periods=horizon + 1, freq=step)[1:]
    write_csv(
        "forecast.csv",
        ["time", "forecast", "low_90", "high_90"],
        zip(future.astype(str), mean, low, high, strict=True),
    )
    with plot("forecast.png", title=f"{best}, with a 90% interval", ylabel=series.name) as axes:
        axes.plot(series.index, y, future, mean)
        axes.fill_between(future, low, high, color="C1", alpha=0.25)
    return {"model": best, "season": season, "horizon": horizon, "backtest_mae": errors}


if __name__ == "__main__":
    run_job(main)
