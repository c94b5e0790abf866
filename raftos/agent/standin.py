"""The former entry point of `lease_renewer`. A 0.1.0 daemon starts it by this name after an upgrade."""

import runpy

if __name__ == "__main__":
    runpy.run_module("raftos.agent.lease_renewer", run_name="__main__", alter_sys=True)
