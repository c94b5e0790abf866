"""Turns the end of a command into the outcome that is reported to the cluster."""

from __future__ import annotations

import msgspec

from raftos.agent.attempts import attempt_of
from raftos.agent.supervisor_client import End, Ended
from raftos.rpc import agents
from raftos.state.domains.tasks import MAX_REASON_BYTES, RESULT_DROPPED, WAS_PAUSED, Usage
from raftos.state.domains.tasks.causes import NODE_OOM, OVER_MEMORY, TIME_LIMIT_CODE

KILLED_CODE = 137
DISCONNECTED = "the node lost contact with the cluster"


def ended_of(event: Ended, own_reason: str = "") -> agents.Ended:
    """Convert a supervisor's `Ended` event to its heartbeat form. `own_reason` overrides the reason."""
    end = event.end
    attempt = attempt_of(event.run)
    code, reason = _outcome(end)
    return agents.Ended(
        attempt.task,
        attempt.attempt,
        exit_code=code,
        reason=(own_reason or reason).encode()[:MAX_REASON_BYTES].decode(errors="ignore"),
        started=not end.is_broken,
        result="" if end.result is None else msgspec.json.encode(end.result).decode(),
        usage=Usage(
            wall_ms=round(end.ran_s * 1000),
            cpu_ms=round(end.cpu_s * 1000),
            memory_mib_s=end.byte_seconds >> 20,
            peak_memory=end.peak_bytes,
            output_bytes=end.output_bytes,
        ),
    )


def _outcome(end: End) -> tuple[int | None, str]:
    """Return the exit code and the reason that are reported for a command's end."""
    match end.reason:
        case "lease" if end.was_paused:
            return None, f"{DISCONNECTED}, and could not keep it paused (--on-disconnect pause)"
        case "lease":
            return None, f"{DISCONNECTED}; with --on-disconnect pause, a task survives an outage"
        case "lost":  # The exit code is the task's response to the signal, not its result.
            return None, end.message if end.exit_code is None else "its node shut down"
        case "unenforced":
            return None, "its node could not enforce its limits"
        case "time_limit":
            return TIME_LIMIT_CODE, "it reached its time limit"
        case _ if end.exit_code == 0 and end.result_error:
            return 0, f"{RESULT_DROPPED}: {end.result_error}"
        case "memory_limit":
            return end.exit_code or KILLED_CODE, OVER_MEMORY
        case "exited" if end.exit_code == 0:
            return 0, f"{WAS_PAUSED} for {end.paused_s} s" if end.paused_s else ""
        case "exited" if end.node_oom and end.exit_code == KILLED_CODE:
            return KILLED_CODE, NODE_OOM
        case "exited" if end.node_oom:  # It survived the kill, and may have failed for another cause.
            return end.exit_code, "; ".join(filter(None, (NODE_OOM, end.message)))
        case _:
            return end.exit_code, end.message
