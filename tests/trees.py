"""Directory trees as dictionaries from relative path to text."""

from pathlib import Path


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def read(directory):
    """Return the files, without those that a sync keeps for itself, such as its trash."""
    paths = (
        each for each in Path(directory).rglob("*") if ".raftos-sync" not in each.relative_to(directory).parts
    )
    files = filter(Path.is_file, paths)
    return {str(file.relative_to(directory)): file.read_text() for file in files}
