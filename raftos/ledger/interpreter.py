"""The process that evaluates one function of a contract: JSON on stdin, JSON on stdout.

Starlark has no I/O, but nothing in it bounds memory or time, so the kernel does.
"""

import json
import resource
import sys

MEMORY_BYTES = 256 << 20
CPU_S = 2
MAX_RESULT_BYTES = 64 * 1024


def main() -> None:
    import starlark

    request = json.load(sys.stdin.buffer)
    for limit, value in (
        (resource.RLIMIT_AS, MEMORY_BYTES),
        (resource.RLIMIT_CPU, CPU_S),
        (resource.RLIMIT_CORE, 0),
    ):
        resource.setrlimit(limit, (value, value))
    try:
        module = starlark.Module()
        starlark.eval(module, starlark.parse("contract", request["source"]), starlark.Globals.standard())
        text = json.dumps(module.freeze().call(request["function"], request["context"]), allow_nan=False)
        error = f"it returned more than {MAX_RESULT_BYTES} bytes" if len(text) > MAX_RESULT_BYTES else ""
    except Exception as failure:  # noqa: BLE001 - whatever the script causes is its caller's answer
        lines = [line.strip() for line in str(failure).splitlines()]
        text, error = (
            "",
            " ".join([line for line in lines if line.startswith(("error", "-->"))] or lines) or "it failed",
        )
    json.dump({"error": error.removeprefix("error: ")[:500]} if error else {"value": text}, sys.stdout)


if __name__ == "__main__":
    main()
