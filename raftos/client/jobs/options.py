"""The keyword arguments of jobs, for type checkers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

from raftos.client.arguments import Duration, Needs, Word
from raftos.client.files.upload import Progress
from raftos.client.options.spec import AccessOption, ScriptOptions
from raftos.client.tasks.template import Quote
from raftos.state.domains.tasks.spec import OnDisconnect, StopTarget


class JobOptions(TypedDict, total=False):
    """The options of `tasks.submit`, except `cwd`."""

    count: int | None
    items: Sequence[Word] | None
    key: str | None
    after: Sequence[str]
    priority: int
    parallel: int | None
    together: int | None
    env: Mapping[str, Word] | None
    cpu: float | str | None
    memory: int | str | None
    gpu: int | None
    needs: Needs | None
    where: Mapping[str, str] | None
    ports: Sequence[str]
    time_limit_s: Duration | None
    retries: int
    losses: int
    lost_after_s: Duration | None
    quote: Quote
    placeholders: bool
    replace: str
    output_limit_bytes: int | str | None
    large_output: bool
    access: AccessOption | None
    secrets: Sequence[str]
    image: str | None
    secret_files: Sequence[str]
    stop_signal: str | None
    stop_timeout_s: Duration | None
    stop_target: StopTarget | None
    name: str | None
    on_disconnect: OnDisconnect | None
    preemptible: bool | None
    exclude_nodes: Sequence[str]
    retry_delay_s: Duration | None
    max_failures: int | None
    notify: str | None
    output_to: str | None
    team: str | None


class SubmitOptions(JobOptions, ScriptOptions, total=False):
    """The options of a job: `ScriptOptions`, and those of `tasks.submit` except `cwd`."""


class RunOptions(SubmitOptions, total=False):
    """All options of `jobs.submit`."""

    reuse: str | None
    progress: Progress | None
