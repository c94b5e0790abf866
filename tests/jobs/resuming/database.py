"""A writer of SQLite, beside a worker that has its own database open in the checkpoint."""

import multiprocessing
import signal
import sqlite3
import sys
import time

from progress import CHECKPOINT, SAVE_STEPS, STEPS, cut_outputs, declare, finish, is_held, write_outputs


def connect(name):
    db = sqlite3.connect(CHECKPOINT / name)
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("CREATE TABLE IF NOT EXISTS steps (square)")
    return db


def idle():
    with connect("worker.db"):
        time.sleep(600)


def save(*_):
    db.commit()
    declare()
    sys.exit(1)


if __name__ == "__main__":
    multiprocessing.Process(target=idle, daemon=True).start()
    db = connect("state.db")
    signal.signal(signal.SIGTERM, save)
    (first,) = db.execute("SELECT count(*) FROM steps").fetchone()
    cut_outputs(first)
    for step in range(first, STEPS):
        while is_held(step):
            time.sleep(0.2)
        write_outputs(step, step * step)
        db.execute("INSERT INTO steps VALUES (?)", [step * step])
        if (step + 1) % SAVE_STEPS == 0:
            db.commit()
            declare()
    finish(db.execute("SELECT sum(square) FROM steps").fetchone())
