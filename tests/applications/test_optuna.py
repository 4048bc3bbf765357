"""Optuna, a hyperparameter optimizer in Python, keeps its studies in a journal. A script appends to it, and declares none of its keys."""

import json

import pytest
from real_application import INSTALLED, RealApplication

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

PYTHON = INSTALLED / "python/bin/python"
OPTUNA = INSTALLED / "python/bin/optuna"
# Optuna saves a binary snapshot at every 100th trial.
TRIALS_PER_BATCH = 40

# The sampler derives each trial from the stored ones, so a changed journal also changes the later trials.
OPTIMIZE = """
import sys
import optuna
from optuna.storages.journal import JournalRedisBackend, JournalStorage

def objective(trial):
    return (trial.suggest_float("x", -10, 10) - 2) ** 2 + trial.suggest_int("y", 0, 5)

url, seed, trials = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
optuna.logging.set_verbosity(optuna.logging.WARNING)
storage = JournalStorage(JournalRedisBackend(url))
study = optuna.create_study(study_name="parabola", storage=storage, sampler=optuna.samplers.TPESampler(seed=seed), load_if_exists=True)
study.optimize(objective, n_trials=trials)
"""


class Optuna(RealApplication):
    programs = (PYTHON, OPTUNA)

    def start(self, database_port):
        self.url = f"redis://127.0.0.1:{database_port}/0?socket_timeout=10"

    def write(self, batch):
        self.run(PYTHON, "-c", OPTIMIZE, self.url, batch, TRIALS_PER_BATCH)

    def report(self):
        trials = json.loads(self.run(PYTHON, OPTUNA, "trials", "--storage", self.url, "--study-name", "parabola", "--format", "json"))
        return {"trials": [{name: trial[name] for name in ("number", "state", "params", "value")} for trial in trials]}


def test_optuna_continues_its_study(migrate):
    trials = migrate(Optuna)["trials"]

    assert [(trial["number"], trial["state"]) for trial in trials] == [(number, "COMPLETE") for number in range(3 * TRIALS_PER_BATCH)]
