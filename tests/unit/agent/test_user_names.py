"""A uid without a passwd entry has a name in its commands."""

import asyncio
import os
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftos.agent.supervisor import user_names
from tests.unit.agent.supervisor_harness import supervised

UID = 60_008
pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user"),
    pytest.mark.skipif(not user_names.library(), reason="needs the package libnss-wrapper"),
]


async def run(script, **environment):
    with TemporaryDirectory(dir="/tmp") as public:  # Other users cannot enter `tmp_path`.
        await asyncio.to_thread(os.chmod, public, 0o711)
        async with supervised(Path(public, "agent")) as harness:
            account = {"user": "raftos-8", "uid": UID, "home": f"{public}/homes/8-a"}
            name = harness.start("sh", "-c", script, environment=environment, folder="/", **account)
            await harness.end(name)
            return harness.printed(name).decode().replace(public, "").splitlines()


async def test_private_uid_has_a_user_and_a_group():
    script = (
        f"whoami; id -gn; getent passwd {UID} | cut -d: -f6; id -un 0; test -w $NSS_WRAPPER_PASSWD; echo $?"
    )
    assert await run(script) == ["raftos-8", "raftos-8", "/homes/8-a", "root", "1"]


@pytest.mark.skipif(not (shutil.which("ssh") and shutil.which("git")), reason="needs ssh and git")
async def test_ssh_and_git_find_the_user():
    script = "ssh -F none -G localhost | grep '^user '; EMAIL=a@b git var GIT_AUTHOR_IDENT | cut -d' ' -f1"
    assert await run(script) == ["user raftos-8", "raftos-8"]


async def test_own_preload_is_kept_and_an_empty_one_disables_the_name():
    preload, name = await run("echo $LD_PRELOAD; whoami", LD_PRELOAD="libm.so.6")
    assert preload.split() == ["libm.so.6", user_names.library()]
    assert name == "raftos-8"
    assert await run("whoami; echo $USER", LD_PRELOAD="") == ["raftos-8"]
