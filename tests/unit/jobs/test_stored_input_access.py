"""A launcher's token reads its job's stored inputs, and no other file of the owner's."""

import math

import pytest

from raftos.launcher import layout, proofs
from raftos.state.domains import agents, tasks
from raftos.state.domains.access import Origin
from raftos.state.domains.files.conditions import content_of
from tests.unit.api.restricted import run
from tests.unit.api.test_disabled_users import log_in_ann


@pytest.mark.parametrize("count", [1, 2, 3, 7, 8, 33])
def test_proof_holds_only_for_its_own_version(count):
    tree = proofs.Tree(proofs.leaf(f"/{at}", at) for at in range(count))
    root = tree.root.hex()
    for at in range(count):
        proof = tree.proof(proofs.leaf(f"/{at}", at)).hex()
        assert proofs.is_proven(root, f"/{at}", at, proof)
        assert not proofs.is_proven(root, f"/{at}", at + 1, proof)
        assert not proofs.is_proven(root, "/other", at, proof)
        assert not proofs.is_proven(root, f"/{at}", at, f"{proof}x")


def test_token_reads_only_the_inputs_and_only_with_the_owners_grant(tmp_path):
    async def scenario(api, admin):
        await log_in_ann(api, admin)
        contents = {}
        for path in ("/in/a", "/in/b", "/in/other"):
            await admin.files.put(path, path.encode())
            contents[path] = content_of(await admin.files.condition(path))
        tree = proofs.Tree(proofs.leaf(path, contents[path]) for path in ("/in/a", "/in/b"))
        await api.member.submit_own(agents.Register(1, "a", "a", labels={agents.ISOLATED: "yes"}), math.inf)
        env = {layout.INPUTS_VARIABLE: tree.root.hex()}
        job = tasks.Spec(("launch", f"/.jobs/ann/staged/{'a' * 64}"), env=env, launcher_token=True)
        await api.member.submit_own(tasks.Submit(job, owner="ann", origin=Origin("user:ann")), math.inf)
        task = tasks.task_of((await admin.access.dependents(user="ann")).tasks[0])
        await api.member.submit_own(tasks.Assign(1, (tasks.Assignment("a", (task,), start=True),)), math.inf)
        credentials = api.member.credentials
        fencing_token = credentials.find_task(task, True).fencing_token
        token = credentials.task_token(task, fencing_token, "user:ann", launcher=True)
        proof = tree.proof(proofs.leaf("/in/a", contents["/in/a"])).hex()

        async def status(target):
            return (await api.get(f"/v1/files/content{target}", authorization=f"Bearer {token}")).status

        own = f"/in/a?content={contents['/in/a']}"
        assert await status(f"{own}&proof={proof}") == 200
        assert await status(own) == 403
        assert await status("/in/a") == 403
        for path in ("/in/a", "/in/other"):
            assert await status(f"{path}?content={contents['/in/other']}&proof={proof}") == 403
        await admin.access.set_policy("narrow", write=["tasks", "files:/.jobs/{user}"])
        await admin.access.put_user("ann", "user", policies=["narrow"])
        assert await status(f"{own}&proof={proof}") == 403

    run(tmp_path, scenario)
