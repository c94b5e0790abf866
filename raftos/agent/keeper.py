"""The former entry point of `supervisor`. A 0.1.0 daemon starts it by this name after an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("raftos.agent.supervisor", run_name="__main__", alter_sys=True)
