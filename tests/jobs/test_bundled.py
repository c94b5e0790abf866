"""Every bundled job gives a correct answer on a real cluster."""

import csv
import math
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftos.bundled.catalog import JOBS
from tests.trees import write

pytestmark = pytest.mark.timeout(300)


def column(file, name):
    return [float(row[name]) for row in csv.DictReader(Path(file).read_text().splitlines())]


def write_table(header, rows):
    """As a German spreadsheet saves it."""
    text = "\r\n".join([header, *(";".join(map(str, row)).replace(".", ",") for row in rows)])
    Path("data.csv").write_text(text, "utf-8-sig")


def is_png(name):
    return Path("out", name).read_bytes().startswith(b"\x89PNG")


def points(count):
    rng = random.Random(1)
    return [(rng.gauss(0, 1), rng.gauss(0, 1)) for _ in range(count)]


def test_bell_counts_are_summed_over_tasks(run):
    counts = run("quantum.bell 3 --count 2 --merge sum -- --seed 1")
    assert set(counts) == {"000", "111"}
    assert sum(counts.values()) == 2000


def test_grover_finds_its_item_among_12_qubits(run):
    result = run("quantum.grover 101100111000 -- --seed 1")
    assert result["found"] == "101100111000"
    assert result["shots"] == 100
    assert result["hits"] >= 99


def test_shor_factors_15_21_and_35(run):
    write({"numbers": "15\n21\n35\n"})
    results = run("quantum.shor --each numbers --merge list -- {} --seed 1")
    assert [(each["factors"], each["period"]) for each in results] == [([3, 5], 4), ([3, 7], 6), ([5, 7], 12)]


@pytest.mark.parametrize(
    "header",
    [
        '\ufeffOPENQASM 2.0;\r\ninclude "qelib1.inc"; qreg q[3];',
        'OPENQASM 3; include "stdgates.inc"; qubit[3] q;',
    ],
)
def test_circuit(run, header):
    write({"c.qasm": f"{header} x q[0]; cx q[0], q[1];"})
    assert run("quantum.circuit c.qasm")["counts"] == {"011": 1000}


def test_logical_errors_fall_with_distance(run):
    errors = run("quantum.code -- --seed 1")["logical_errors"]
    assert errors["3"] > errors["5"] > errors["7"] > 0


def test_airline_forecast_beats_seasonal_naive_on_a_withheld_year(run):
    block = JOBS["analytics.forecast"].file.read_text().partition('"""')[0]
    write({"data.py": block + "from statsforecast.utils import AirPassengers as a; print(a.tolist())"})
    passengers = run("data.py", has_outputs=False)
    write_table(
        "Month;Passengers",
        [(f"{1949 + at // 12}-{at % 12 + 1:02}", n) for at, n in enumerate(passengers[:-12])],
    )
    run("analytics.forecast data.csv")

    def error(forecast):
        return sum(abs(a - b) for a, b in zip(forecast, passengers[-12:], strict=True))

    assert error(column("out/forecast.csv", "forecast")) <= 0.8 * error(passengers[-24:-12])
    assert is_png("forecast.png")


def test_ambiguous_dates_are_an_error(cluster, project):
    write_table("day;sales", [(f"01/{month:02}/2024", month) for month in range(1, 13)])
    ran = cluster.cli("run", "analytics.forecast", "data.csv")
    assert ran.exit_code == 2
    assert "--dates dmy" in ran.stderr


def test_planted_anomalies_are_ranked_first(run):
    """Each planted value is usual for its column; only the combination is not."""
    rows = [
        (a, a + 0.25 * b + (at % 50 == 0) * (-1.2 if a > 0 else 1.2))
        for at, (a, b) in enumerate(points(2000))
    ]
    write_table("load;heat", rows)
    run("analytics.anomalies data.csv")
    normal = column("out/scores.csv", "score")
    planted = normal[::50]
    del normal[::50]
    assert sum(a > b for a in planted for b in normal) / (len(planted) * len(normal)) >= 0.95
    assert is_png("scores.png")


def test_tasks_share_one_study(cluster, run):
    write_table("a;b;y", [(a, b, a + abs(b)) for a, b in points(400)])
    result = run("analytics.tune data.csv -- --trials 10")
    assert result["r2"] > 0.85
    assert result["trials"] >= 10
    assert is_png("trials.png") is True
    with cluster.client() as client:
        logs = [client.kv.get_json(item.key) for item in client.kv.list(".jobs/admin/tune/")]
    assert len({log["user_attr"]["task"] for log in logs if "user_attr" in log}) == 2


@pytest.mark.parametrize(("target", "metric", "workers"), [("side", "accuracy", 2), ("y", "r2", 1)])
def test_lightgbm_trains_on_dask(run, target, metric, workers):
    write_table("a;b;y;side", [(a, b, a + abs(b), "up" if a > b else "down") for a, b in points(1500)])
    result = run(f"analytics.train data.csv --together {workers} -- --target {target} --trees 30")
    assert result[metric] > 0.9
    assert result["workers"] == workers
    assert is_png("importance.png") is True


def test_mostly_zero_column_does_not_outrank_an_anomaly(run):
    rows = [
        (at, a, b if at % 100 != 7 else "", 5.76 * (at % 20 == 1)) for at, (a, b) in enumerate(points(1000))
    ]
    rows[500] = (500, 9, -9, 0)
    write_table(";fare;tip;toll", rows)
    result = run("analytics.anomalies data.csv")
    assert result["top"][0]["line"] == 502
    assert result["skipped_rows"] == 10
    assert result["columns"] == ["fare", "tip", "toll"]


@pytest.mark.parametrize(
    ("step", "season", "following"),
    [
        (timedelta(minutes=5), 288, "2024-01-05 04:00:00"),
        (timedelta(hours=4), 6, "2024-07-19 00:00:00"),
    ],
    ids=["minutes", "hours"],
)
def test_forecast_fills_gaps_and_merges_repeated_times(run, step, season, following):
    def value(at):
        return round(10 + math.sin(2 * math.pi * at / season), 4)

    times = [at for at in [*range(1200), 3, 4] if at not in {50, 51, 52}]
    write_table(
        "time;load",
        [(f"{datetime(2024, 1, 1, tzinfo=UTC) + at * step}", "" if at == 9 else value(at)) for at in times],
    )
    result = run("analytics.forecast data.csv")
    assert result["season"] == season
    assert result["merged_rows"] == 2
    assert result["filled_steps"] == 4
    assert Path("out/forecast.csv").read_text().splitlines()[1].startswith(following)
    assert column("out/forecast.csv", "forecast") == pytest.approx(
        [*map(value, range(1200, 1200 + season))], abs=0.1
    )
