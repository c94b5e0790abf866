# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "statsforecast==2.1.1",
#     "matplotlib==3.11.2",
# ]
# ///
"""Forecast a time series with the model that has the lowest error in a rolling backtest."""

import argparse
import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd
from statsforecast.models import MSTL, AutoCES, AutoETS, AutoTheta, SeasonalNaive

from raftos.bundled import cells
from raftos.bundled.report import BadInput, between, note, plot, run_job, write_csv
from raftos.bundled.table import Table, table_parser

TIMES = r"ds|.*(date|time|year|month).*"
VALUES = r"y|value|close"
CALENDAR = ["year", "month", "day", "hour", "week", "quarter"]
DAY = pd.Timedelta("1D")
MAX_SEASON = 1000

# The automatic models take minutes for each fit of a longer season, so MSTL replaces them.
LONG_SEASON = 52
FITTED_SEASONS = 14

WINDOWS = 3
PLOTTED_HORIZONS = 8
MIN_ROWS = 10


def choose(names: list[str], usual: str, option: str, kind: str) -> str:
    """The first column whose name matches `usual`, or else the first."""
    if not names:
        raise BadInput(f"no column has mostly {kind}; choose one with {option}")
    name = next((each for each in names if re.fullmatch(usual, each.lower())), names[0])
    if len(names) > 1:
        note(f"using the column {name!r}; {option} chooses among {', '.join(names)}")
    return name


def read_series(table: Table, options: argparse.Namespace) -> pd.Series:
    """The values in the order of their times, which may repeat. Empty values are NaN."""
    numeric = table.mostly(cells.is_number)
    dated = table.mostly(cells.is_date)
    dated = [each for each in dated if each not in numeric] or dated
    parts = [each for part in ("year", "month", "day") for each in table.names if each.lower() == part]
    is_split = (
        not options.time and {*dated} <= {*numeric} and [each.lower() for each in parts[:2]] == CALENDAR[:2]
    )
    time = (
        table.join(parts, "-")
        if is_split
        else table.find(options.time or choose(dated, TIMES, "--time", "dates"))
    )
    others = [each for each in numeric if each != time]
    others = [each for each in others if each.lower() not in CALENDAR] or others
    value = table.find(
        options.value or choose(table.without_identifiers(others), VALUES, "--value", "numbers")
    )
    table.skip_rows((each.lower() not in cells.MISSING for each in table.texts(time)), f"no {time!r}")
    # Nanoseconds, the default, reach back only to 1677.
    dates = pd.DatetimeIndex(table.dates(time, options.dates), dtype="M8[us]", name=time)
    values = table.measurements(value) or table.packed_numbers(value)  # The latter names the first text.
    series = pd.Series(np.asarray(values), dates, name=value).sort_index()
    if series.dropna().index.nunique() <= MIN_ROWS:
        raise BadInput(
            f"a forecast needs values of {value!r} at more than {MIN_ROWS} different times of {time!r}"
        )
    return series


def steps_for(dates: pd.DatetimeIndex) -> Iterator[tuple[Any, np.ndarray]]:
    """Yield steps from the usual one upwards, each with the number of steps from each date to the last."""
    gaps = pd.Series(dates.unique()).diff().dropna()
    last = dates[-1]
    usual = gaps.mode()[0] if (gaps == gaps.mode()[0]).mean() >= 1 / 3 else None
    least = gaps.median() if usual is None else usual
    fixed = [step for step in map(pd.Timedelta, ("1s", "1min", "1h", "1D", "7D")) if step >= least]
    for step in fixed if usual is None or usual >= 28 * DAY else [usual, *fixed]:
        if step == DAY and dates.dayofweek.max() < 5:
            yield pd.offsets.BDay(), np.busday_count(dates.to_numpy("M8[D]"), last.date())
        elif step % DAY:
            yield step, np.rint((last - dates) / step).astype(int)
        else:
            yield step, (last.normalize() - dates.normalize()) // step
    months = 12 * (last.year - dates.year) + last.month - dates.month
    length = max(1, round(least / DAY / 30.44))
    for count in sorted({length, max(length, 3), max(length, 12)}):
        yield (
            pd.offsets.MonthEnd(count) if dates.is_month_end.all() else pd.DateOffset(months=count),
            months // count,
        )


def times_from(last: pd.Timestamp, step: Any, steps: range) -> pd.DatetimeIndex:
    return pd.DatetimeIndex([last + step * at for at in steps], dtype="M8[us]")


def evenly_spaced(series: pd.Series, repeated: str) -> tuple[pd.Series, Any, int, int]:
    """Returns the series, its step, and how many rows were merged and filled."""
    known = series.dropna()
    if len(known) == len(series) and series.index.is_unique and (step := pd.infer_freq(series.index)):
        return series, pd.tseries.frequencies.to_offset(step), 0, 0
    for step, before in steps_for(known.index):
        if (count := int(before[0]) + 1) <= 2 * len(np.unique(before)):
            values = known.groupby(-np.asarray(before)).agg(repeated)
            dates = times_from(known.index[-1], step, range(1 - count, 1))
            filled = np.interp(range(1 - count, 1), values.index, values)
            return (
                pd.Series(filled, dates, name=series.name),
                step,
                len(known) - len(values),
                count - len(values),
            )
    raise BadInput("the times are too irregular: with any step, most values would have to be filled")


def season_of(step: Any, last: pd.Timestamp) -> int:
    """The rows in a day, week or year, whichever is the usual cycle for this step; else 1."""
    if step == pd.offsets.BDay():
        return 5
    length = ((last + 12 * step) - last) / 12
    if length < DAY:
        rows = DAY / length if length > pd.Timedelta("1min") else pd.Timedelta("1h") / length
        return int(rows) if rows.is_integer() and rows <= MAX_SEASON else 1
    return {1: 7, 7: 52, 30: 12, 31: 12, 91: 4}.get(round(length / DAY), 1)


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
    parser.add_argument(
        "--season", type=between(1, MAX_SEASON), help="rows per season; default: from the dates"
    )
    parser.add_argument("--horizon", type=between(1, 10_000), help="rows to forecast; default: one season")
    parser.add_argument("--repeated", choices=["mean", "sum"], default="mean", help="for rows in one step")
    options = parser.parse_args()
    table = Table(options.file, options.decimal, options.ignore)
    raw = read_series(table, options)
    series, step, merged, filled = evenly_spaced(raw, options.repeated)
    if empty := int(raw.isna().sum()):
        note(f"{empty:,} rows have no {raw.name!r}")
    if merged:
        note(f"merged {merged:,} rows with others of their step, as their {options.repeated}; see --repeated")
    if filled:
        note(f"filled {filled:,} of {len(series):,} steps by linear interpolation")
    y = series.to_numpy()
    season = options.season or season_of(step, series.index[-1])
    if not options.season and season > 1 and len(y) < max(2 * season, MIN_ROWS) + (options.horizon or season):
        note(f"{len(y)} rows are too few for a season of {season}, so none is used")
        season = 1
    kinds = (SeasonalNaive, AutoETS, AutoTheta, AutoCES)
    if not options.season and season > LONG_SEASON:
        kinds = (SeasonalNaive, MSTL)
        kept = FITTED_SEASONS * season + WINDOWS * (options.horizon or 0)
        if len(y) > kept:
            note(f"fitting only the last {kept:,} of {len(y):,} steps")
            y = y[-kept:]
    horizon = options.horizon or season
    least = max(2 * season, MIN_ROWS)
    cuts = list(range(len(y) - horizon, least - 1, -horizon))[:WINDOWS]
    if not cuts:
        raise BadInput(
            f"the backtest needs {least + horizon} rows, not {len(y)}; lower --season or --horizon"
        )
    models = {kind.__name__: kind(season_length=season) for kind in kinds}
    errors = backtest(models, y, horizon, cuts)
    best = min(errors, key=errors.get)
    forecast = models[best].forecast(y, horizon, level=[90])
    mean, low, high = (forecast[key] for key in ("mean", "lo-90", "hi-90"))
    future = times_from(series.index[-1], step, range(1, horizon + 1))
    write_csv(
        "forecast.csv",
        ["time", "forecast", "low_90", "high_90"],
        zip(future.astype(str), mean, low, high, strict=True),
    )
    with plot("forecast.png", title=f"{best}, with a 90% interval", ylabel=series.name) as axes:
        recent = series.tail(max(PLOTTED_HORIZONS * horizon, 3 * season, 3 * MIN_ROWS))
        axes.plot(recent.index, recent, future, mean, "." if horizon == 1 else "-")
        axes.fill_between(future, low, high, color="C1", alpha=0.25)
    return {
        "model": best,
        "season": season,
        "horizon": horizon,
        "backtest_mae": errors,
        "time": raw.index.name,
        "value": raw.name,
        "merged_rows": merged,
        "filled_steps": filled,
        **table.summary(),
    }


if __name__ == "__main__":
    run_job(main)
