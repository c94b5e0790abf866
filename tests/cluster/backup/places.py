"""Where backups go and are restored: a cluster's S3 gateway, and a second home."""

from contextlib import contextmanager

from tests.cluster.harness.growing import Growing


@contextmanager
def other_home(cluster, home, monkeypatch):
    """A function that runs command lines in a home whose dev cluster is purged afterwards."""
    growing = Growing(cluster)
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    try:
        yield lambda *arguments: growing.run(*arguments, home=home)
    finally:
        growing.run("dev", "stop", "--purge", home=home)


def use_s3(client, monkeypatch, tmp_path):
    keys = client.access.s3_keys()
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    if authority := client.access.authority():
        (tmp_path / "ca.pem").write_text(authority)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys.secret_key)
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", keys.endpoint)
