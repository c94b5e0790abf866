"""Installs gunicorn."""

import subprocess
import sys

import pytest


@pytest.fixture(scope="package")
def libraries(tmp_path_factory):
    folder = tmp_path_factory.mktemp("libraries")
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "-q", "--target", folder, "gunicorn>=23,<24"], check=True
    )
    return folder
