from tests.unit.agent.supervisor_harness import supervised


async def test_command_is_killed_if_the_kernel_cannot_enforce_its_limits(tmp_path):
    async with supervised(tmp_path, "tree") as harness:
        run = harness.start("sleep", "2", cpu_limit=1000, enforced=True)
        assert (await harness.end(run)).reason == "unenforced"
