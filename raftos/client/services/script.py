"""What an update keeps of a service's staged script: its arguments and options, but not its files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import cast

import msgspec

from raftos.client.files import AsyncFiles
from raftos.client.services.definition import ServiceOptions
from raftos.errors import Denied, InvalidInput, NotFound
from raftos.launcher import layout
from raftos.state.domains.tasks import Spec, job_of
from raftos.state.domains.tasks.job_commands import program_in
from raftos.state.limits import shown


async def carry_over(
    files: AsyncFiles, current: Spec, argv: Sequence[str], options: ServiceOptions
) -> tuple[Sequence[str], ServiceOptions]:
    """Complete an update of the spec `current`. Raises InvalidInput if it omits the inputs."""
    script = options.get("script")
    job = job_of(current)
    if not (script or argv or options.get("module")) or job is None:
        return argv, options
    command = program_in(current.argv)
    program = next((word for word in command if word.startswith("./")), "")
    if script and not argv and program and Path(script).name == Path(program).name:
        argv = command[command.index(program) + 1 :]
    try:
        manifest = msgspec.json.decode(await files.cat(job.manifest), type=layout.Manifest)
    except (NotFound, Denied, msgspec.DecodeError):
        # The update repairs a service whose files were lost, or have stayed with its former owner.
        return argv, options
    if "project" in manifest and options.get("project") is None:
        raise InvalidInput(
            'this update would drop the project; give --project again, or remove it with --project ""'
        )
    if options.get("project"):
        kept = {
            name: each for name, each in manifest.get("selection", {}).items() if options.get(name) is None
        }
        options = cast("ServiceOptions", {**options, **kept})
    inputs = [
        name
        for name, (_, is_executable) in manifest["files"].items()
        if not (is_executable and f"./{name}" == program)
    ]
    if inputs and options.get("inputs") is None:
        raise InvalidInput(
            f"this update would drop the service's inputs, such as {shown(inputs[0])}; "
            'give them again with --input, or remove them with --input ""'
        )
    if script and options.get("keep_logs") is None:
        options = {**options, "keep_logs": manifest["keep_logs"]}
    return argv, options
