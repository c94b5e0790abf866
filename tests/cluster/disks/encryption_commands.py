"""Key files, and an in-process CLI for the commands that encrypt a directory."""

from click.testing import CliRunner

from raftos_cli.main import root


def key_file(folder, digit="1"):
    file = folder / f"key-{digit}"
    file.touch(0o600)
    file.write_text(digit * 64)
    return file


def cli(*arguments, code=0):
    result = CliRunner().invoke(root, list(map(str, arguments)))
    assert result.exit_code == code, result.output
    return result.output.strip()
