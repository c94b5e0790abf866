"""A partly encrypted cluster of the previous release keeps serving through a rolling upgrade."""

import pytest

from raftos import Client
from raftos.levels import LEVEL
from tests.cluster.disks.encrypted_nodes import image as image
from tests.cluster.disks.encryption_commands import key_file
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly, pytest.mark.timeout(300)]


def test_partly_encrypted_cluster_serves_until_and_after_its_conversion(image, tmp_path):
    def cli(release, *arguments, **options):
        return release.cli(*arguments, home=home, **options)

    def encrypt(release, number):
        cli(release, "dev", "crash", number)
        folder = home / f"dev/data/n{number}"
        cli(release, "encryption", "enable", "--key-file", key_file(tmp_path), "--data-dir", folder)
        cli(release, "dev", "restart", number)

    def assert_all_serve(value):
        client.kv.put("key", value)
        client.files.put("/file", value)
        wait_until("all members are up", lambda: client.status().blockers == [], 60)
        for node in client.status().nodes:
            with Client([node.endpoint], timeout_s=60) as direct:
                assert direct.files.cat("/file") == value

    home = image.folder / "home"
    old = build(PREVIOUS, tmp_path / "release")
    try:
        cli(old, "dev", "start", "--detach", "--timeout", "60")
        encrypt(old, 1)
        encrypt(old, 2)
        with Client(timeout_s=60) as client:
            for number in (1, 3, 2):
                cli(CURRENT, "dev", "restart", number)
                assert_all_serve(b"upgraded %d" % number)
            wait_until("the new level is enabled", lambda: client.status().level == LEVEL)
            cli(CURRENT, "dev", "restart", 3)
            assert_all_serve(b"restarted")
            assert not client.status().encryption_required
            encrypt(CURRENT, 3)
            wait_until("encryption is required", lambda: client.status().encryption_required)
            assert_all_serve(b"converted")
    finally:
        cli(CURRENT, "dev", "stop", check=False)
