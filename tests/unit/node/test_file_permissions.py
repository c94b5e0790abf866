"""A member that may not open its own files says how to get them back."""

import pytest

from raftos.errors import StartupError
from raftos.node import main


def test_denied_file_store_advises_chown(tmp_path, monkeypatch):
    def denied(*_, **__):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(main, "Files", denied)
    with pytest.raises(StartupError, match=f"chown -R .* {tmp_path}"):
        main._open_files(None, tmp_path / "files", None, None)
