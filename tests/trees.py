"""Directory trees as dictionaries from relative path to text."""

from pathlib import Path


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def read(directory):
    files = filter(Path.is_file, Path(directory).rglob("*"))
    return {str(file.relative_to(directory)): file.read_text() for file in files}
