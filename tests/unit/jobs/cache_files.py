"""Marks and lists the entries of a task user's caches."""


def marker(venv, boot):
    (file := venv.parents[2] / "unsynced" / f"{venv.parent.name}.{boot}.1").touch()
    return file


def names(root):
    return {each.name for each in root.iterdir()}
