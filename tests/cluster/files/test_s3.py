"""Real S3 clients against a cluster, in some tests while a member is killed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import closing
from io import BytesIO
from pathlib import Path
from threading import Timer

import boto3
import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

MIB = 1024 * 1024


@pytest.fixture
def keys(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Member:
    """Put the administrator's S3 keys in the environment, and return the follower that serves them."""
    member = cluster.followers()[0]
    with cluster.client(member) as client:
        found = client.access.s3_keys()
        authority = client.access.authority()
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    if authority:
        bundle = tmp_path / "authority.pem"
        bundle.write_text(authority)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", found.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", found.secret_key)
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", found.endpoint)
    return member


def test_s3fs_writes_reads_appends_moves_and_deletes(keys: Member) -> None:
    s3fs = pytest.importorskip("s3fs", reason="`tox -e s3` has it")
    space = s3fs.S3FileSystem()
    body = os.urandom(11 * MIB)
    space.mkdir("lake")
    with space.open("lake/big", "wb", block_size=5 * MIB) as file:
        file.write(body)
    with space.open("lake/big", "rb", block_size=MIB) as file:
        file.seek(-10, os.SEEK_END)
        assert file.read() == body[-10:]
        file.seek(6 * MIB - 1)
        assert file.read(2) == body[6 * MIB - 1 : 6 * MIB + 1]
    with space.open("lake/big", "ab") as file:  # The existing bytes become a part through a server-side copy.
        file.write(b"tail")
    space.pipe({f"lake/a/{number}": b"%d" % number for number in range(20)})
    assert space.cat("lake/big") == body + b"tail"
    assert len(space.find("lake")) == 21
    with pytest.raises(OSError, match="exists"):
        space.pipe_file("lake/a/1", b"other", mode="create")
    space.mv("lake/a/1", "lake/b/1")
    assert not space.exists("lake/a/1")
    assert space.cat("lake/b/1") == b"1"
    space.rm("lake", recursive=True)
    assert not space.exists("lake")


@pytest.mark.skipif(not shutil.which("s3cmd"), reason="needs s3cmd")
def test_s3cmd_sync_round_trips(keys: Member, tmp_path: Path) -> None:
    """One file needs a multipart upload, and a non-empty bucket cannot be removed."""
    _, _, host = os.environ["AWS_ENDPOINT_URL_S3"].partition("://")
    authority = os.environ.get("AWS_CA_BUNDLE")
    tree = tmp_path / "tree"
    (tree / "below").mkdir(parents=True)
    (tree / "below" / "small ü").write_bytes(b"small")
    (tree / "big").write_bytes(os.urandom(16 * MIB))

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        options = ["--config", os.devnull, f"--host={host}", f"--host-bucket={host}"]
        options += ["--ssl", f"--ca-certs={authority}"] if authority else ["--no-ssl"]
        return subprocess.run(
            ["s3cmd", *options, *arguments], capture_output=True, text=True, check=False, cwd=tmp_path
        )

    assert run("mb", "s3://cmd").returncode == 0
    there = run("sync", "tree/", "s3://cmd/tree/")
    assert there.returncode == 0, there.stderr
    assert "upload" not in run("sync", "tree/", "s3://cmd/tree/").stdout
    assert run("sync", "s3://cmd/tree/", "back/").returncode == 0
    subprocess.run(["diff", "-r", "tree", "back"], check=True, cwd=tmp_path)
    assert "BucketNotEmpty" in run("rb", "s3://cmd").stderr
    assert run("del", "--recursive", "--force", "s3://cmd/").returncode == 0
    assert run("rb", "s3://cmd").returncode == 0


@pytest.mark.skipif(
    not shutil.which("restic") or not shutil.which("rclone"), reason="needs rclone and restic"
)
def test_rclone_and_restic_survive_a_member_crash(cluster: Cluster, keys: Member, tmp_path: Path) -> None:
    """A second sync copies nothing, and the restored tree equals the original."""
    tree = tmp_path / "tree"
    shutil.copytree(Path(__file__).parents[2] / "unit", tree, ignore=shutil.ignore_patterns("__pycache__"))
    endpoint = os.environ["AWS_ENDPOINT_URL_S3"]
    settings = {"TYPE": "s3", "PROVIDER": "Other", "ENV_AUTH": "true", "ENDPOINT": endpoint}
    environment = os.environ | {f"RCLONE_CONFIG_R_{name}": value for name, value in settings.items()}
    environment |= {
        "RESTIC_PASSWORD": "x",
        "RESTIC_REPOSITORY": f"s3:{endpoint}/backups",
        "HOME": str(tmp_path),
    }
    authority = environment.pop("AWS_CA_BUNDLE", None)  # This variable breaks some versions of rclone.
    ca_options = {"rclone": ["--ca-cert", authority], "restic": ["--cacert", authority]} if authority else {}

    def run(*command: str) -> str:
        done = subprocess.run(
            [*command, *ca_options.get(command[0], [])],
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            cwd=tmp_path,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    run("restic", "init")
    kill = Timer(0.5, cluster.kill, [next(each for each in cluster.members if each is not keys)])
    kill.start()
    run("rclone", "sync", "tree", "r:docs/tree")
    run("restic", "backup", "tree")
    kill.join()
    assert "nothing to transfer" in run("rclone", "sync", "-v", "tree", "r:docs/tree")
    assert "no errors" in run("restic", "check", "--read-data")
    run("restic", "restore", "latest", "--target", "back")
    run("diff", "-r", "tree", "back/tree")


def test_objects_return_from_a_backup_beside_a_newer_one(
    keys: Member, cluster: Cluster, tmp_path: Path
) -> None:
    body = os.urandom(9 * MIB)  # Two parts.
    headers = {"ContentType": "text/csv", "CacheControl": "no-cache", "Metadata": {"owner": "ann"}}
    with closing(boto3.Session().client("s3")) as s3, cluster.client() as client:
        s3.create_bucket(Bucket="lake")
        s3.put_object(Bucket="lake", Key="a", Body=b"old")
        s3.upload_fileobj(BytesIO(body), "lake", "b", headers)
        headers["ETag"] = s3.head_object(Bucket="lake", Key="b")["ETag"]
        client.backup.create(tmp_path / "target")
        s3.put_object(Bucket="lake", Key="a", Body=b"newer")
        s3.delete_object(Bucket="lake", Key="b")
        assert cluster.cli("backup", "restore-files", str(tmp_path / "target"), "/lake").exit_code == 0
        restored = s3.get_object(Bucket="lake", Key="b")
        assert restored["Body"].read() == body
        assert {name: restored[name] for name in headers} == headers
        assert client.files.cat("/lake/a") == b"newer"
        assert client.backup.restore_files(tmp_path / "target", "/lake").same == ["/lake/b"]


@pytest.mark.parametrize("program", ["boto3", "aws", "rclone"])
def test_virtual_hosted_upload_fails(keys: Member, tmp_path: Path, program: str) -> None:
    """The member itself is the clients' HTTP proxy, so `docs.localhost` needs no name resolution."""
    if program != "boto3" and not shutil.which(program):
        pytest.skip(f"needs {program}")
    endpoint = os.environ["AWS_ENDPOINT_URL_S3"]
    if not endpoint.startswith("http:"):
        pytest.skip("with TLS, the certificate already rejects the name")
    named = endpoint.replace("127.0.0.1", "localhost")
    (tmp_path / "notes.txt").write_text("hello")
    (tmp_path / "config").write_text("[default]\ns3 =\n  addressing_style = virtual\n")
    rclone = {
        "TYPE": "s3",
        "PROVIDER": "AWS",
        "ENV_AUTH": "true",
        "ENDPOINT": named,
        "FORCE_PATH_STYLE": "false",
    }
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment |= {f"RCLONE_CONFIG_R_{name}": value for name, value in rclone.items()}
    environment |= {"AWS_ENDPOINT_URL_S3": named, "AWS_CONFIG_FILE": "config", "HTTP_PROXY": endpoint}
    with closing(boto3.Session().client("s3")) as s3:  # The default session caches another test's keys.
        for bucket in ("docs", "other"):
            s3.create_bucket(Bucket=bucket)
        for key in ("notes.txt", "other/notes.txt"):
            upload = f"import boto3; boto3.client('s3').upload_file('notes.txt', 'docs', '{key}')"
            command = {
                "boto3": [sys.executable, "-c", upload],
                "aws": ["aws", "s3", "cp", "notes.txt", f"s3://docs/{key}"],
                "rclone": [
                    "rclone",
                    "copyto",
                    "--retries=1",
                    "--no-check-dest",
                    "notes.txt",
                    f"r:docs/{key}",
                ],
            }[program]
            done = subprocess.run(
                command,
                env=environment,
                capture_output=True,
                text=True,
                check=False,
                cwd=tmp_path,
                timeout=60,
            )
            assert done.returncode != 0
            assert "path-style" in done.stderr
        assert [each["Name"] for each in s3.list_buckets()["Buckets"]] == ["docs", "other"]
        assert s3.list_objects_v2(Bucket="other")["KeyCount"] == 0
