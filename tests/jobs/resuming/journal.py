"""Optuna's journal, with trials of 0.1 s and no handler."""

import time

import optuna
from optuna.storages import JournalStorage
from optuna.storages.journal import JournalFileBackend
from progress import CHECKPOINT, Finished, State


def objective(trial):
    time.sleep(0.1)
    return trial.suggest_float("x", -1, 1) ** 2


def completed():
    return study.get_trials(deepcopy=False, states=[optuna.trial.TrialState.COMPLETE])


def run_trial():
    study.optimize(objective, n_trials=1)
    finished.note(len(completed()))


optuna.logging.set_verbosity(optuna.logging.WARNING)
storage = JournalStorage(JournalFileBackend(str(CHECKPOINT / "journal.log")))
sampler = optuna.samplers.RandomSampler()
study = optuna.create_study(study_name="search", storage=storage, sampler=sampler, load_if_exists=True)
finished = Finished(len(completed()))
State().run(run_trial)
assert all(trial.value == trial.params["x"] ** 2 for trial in completed())
