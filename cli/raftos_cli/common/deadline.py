"""The option that limits a wait for work. `--timeout` limits only one request."""

from __future__ import annotations

import click

from raftos_cli.common.base import Duration

wait_timeout_option = click.option(
    "--wait-timeout",
    "wait_timeout_s",
    type=Duration(),
    help="Stop waiting after this long, and exit 5. Nothing is cancelled.",
)
