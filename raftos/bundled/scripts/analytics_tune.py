# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "optuna==5.1.0",
#     "scikit-learn==1.9.1",
#     "matplotlib==3.11.2",
# ]
# ///
"""Tune gradient boosting by cross-validation. All tasks share one Optuna study in the key-value store."""

import json
import os
from typing import Any

import numpy as np
import optuna
from optuna.storages.journal import BaseJournalBackend, JournalStorage
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.model_selection import KFold, cross_val_score
from threadpoolctl import threadpool_limits

from raftos.bundled.report import between, plot, run_job, write_csv
from raftos.bundled.table import Table, table_parser
from raftos.launcher.api import Api, JobError

TTL_MS = 7 * 86_400_000
COMPLETE = (optuna.trial.TrialState.COMPLETE,)


class KvJournal(BaseJournalBackend):
    """An append-only log in consecutive keys. A conditional put decides which task gets each position."""

    def __init__(self, prefix: str) -> None:
        self._api = Api()
        self._prefix = prefix
        self._logs: list[dict[str, Any]] = []

    def read_logs(self, log_number_from: int) -> list[dict[str, Any]]:
        while item := self._api.find("kv/get", key=f"{self._prefix}/{len(self._logs)}"):
            self._logs.append(json.loads(item["value"]))
        return self._logs[log_number_from:]

    def append_logs(self, logs: list[dict[str, Any]]) -> None:
        for log in logs:
            while not self._try_append(json.dumps(log)):
                pass

    def _try_append(self, value: str) -> bool:
        at = len(self._logs)
        try:
            self._api.command(
                "kv/put", key=f"{self._prefix}/{at}", value=value, expect_version=0, ttl_ms=TTL_MS
            )
        except JobError as error:
            if error.code != "conflict":
                raise
        return json.dumps(self.read_logs(at)[0]) == value  # A retried put conflicts with itself.


def main() -> dict[str, Any] | None:
    parser = table_parser(__doc__)
    parser.add_argument("--target", help="the column to predict; default: the last")
    parser.add_argument("--classify", action="store_true", help="treat a numeric target as classes")
    parser.add_argument("--trials", type=between(1, 10_000), default=30, help="of all tasks together")
    options = parser.parse_args()
    task = os.environ["RAFTOS_TASK_ID"]
    table = Table(options.file, options.decimal, options.ignore)
    # Above this size, scikit-learn holds out some rows of each class for early stopping.
    data = table.dataset(
        options.target, classify=options.classify, min_class_rows=10 if len(table.lines) > 10_000 else 1
    )
    x = np.column_stack(data.columns)
    y = np.array(data.y)
    has_classes = data.target in data.categories
    metric = "accuracy" if has_classes else "r2"

    def objective(trial: optuna.Trial) -> float:
        trial.set_user_attr("task", task)
        model = (HistGradientBoostingClassifier if has_classes else HistGradientBoostingRegressor)(
            learning_rate=trial.suggest_float("learning_rate", 0.02, 0.5, log=True),
            max_leaf_nodes=trial.suggest_int("max_leaf_nodes", 4, 64, log=True),
            min_samples_leaf=trial.suggest_int("min_samples_leaf", 2, 50, log=True),
            random_state=0,
        )
        folds = KFold(3, shuffle=True, random_state=0)
        return cross_val_score(model, x, y, cv=folds, scoring=metric, error_score="raise").mean()

    is_alone = "RAFTOS_TASK_ITEM" in os.environ  # With --each, every task has its own data.
    journal = KvJournal(
        f"{os.environ['RAFTOS_JOB_ROOT'][1:]}/tune/{task if is_alone else task.split('.')[0]}"
    )
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    index = int(os.environ["RAFTOS_TASK_INDEX"])
    study = optuna.create_study(
        study_name="tune",
        storage=JournalStorage(journal),
        direction="maximize",
        load_if_exists=True,
        sampler=optuna.samplers.TPESampler(seed=1000 * index + int(os.environ["RAFTOS_TASK_ATTEMPT"])),
    )
    with threadpool_limits(1):
        study.optimize(objective, callbacks=[optuna.study.MaxTrialsCallback(options.trials, COMPLETE)])
    if index and not is_alone:
        return None
    trials = study.get_trials(states=COMPLETE)
    best = max(trials, key=lambda trial: trial.value)
    scores = [trial.value for trial in trials]
    rows = ([each.user_attrs["task"], each.value, *map(each.params.get, best.params)] for each in trials)
    write_csv("trials.csv", ["task", metric, *best.params], rows)
    with plot("trials.png", xlabel="trial", ylabel=metric) as axes:
        axes.plot(scores, "o", np.maximum.accumulate(scores), "-")
    return {
        "target": data.target,
        metric: best.value,
        "parameters": best.params,
        "trials": len(trials),
        **table.summary(),
    }


if __name__ == "__main__":
    run_job(main)
