"""`exec` sessions against a real supervisor."""

from raftos.agent.exec import MAX_EXEC_COMMANDS, ExecCommands
from raftos.rpc.machines import Execute, Read, Write
from tests.unit.agent.supervisor_harness import supervised
from tests.waiting import until


async def last_page(sessions, name):
    while not (page := await sessions.read(Read(node="n1", session=name, wait_ms=100))).ended:
        pass
    return page


async def test_session_does_not_end_with_an_unrelated_task(tmp_path):
    async with supervised(tmp_path) as machine:
        sessions = ExecCommands(machine.client, None)
        name = await sessions.start(Execute(node="n1", argv=("cat",)))
        await machine.end(machine.start("sh", "-c", "exit 7"))
        await sessions.write(Write(node="n1", session=name, at=0, end=True))
        assert (await last_page(sessions, name)).exit_code == 0


async def test_keeper_forgets_a_dropped_session(tmp_path):
    async with supervised(tmp_path) as machine:
        sessions = ExecCommands(machine.client, None)
        name = await sessions.start(Execute(node="n1", argv=("sleep", "60")))
        await until((tmp_path / "record").read_bytes)
        sessions.stop(name)
        await until(lambda: not (tmp_path / "record").read_bytes())


async def test_finished_sessions_do_not_block_new_ones(tmp_path):
    async with supervised(tmp_path, "tree") as machine:
        sessions = ExecCommands(machine.client, None)
        for _ in range(MAX_EXEC_COMMANDS + 1):
            name = await sessions.start(Execute(node="n1", argv=("true",)))
            assert (await last_page(sessions, name)).exit_code == 0
