"""An update of a service's script does not silently drop its inputs or arguments."""

import json

import pytest

from tests.trees import write

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("project")]


def test_script_update_keeps_arguments_and_requires_inputs(node):
    def update(*options):
        return node.cli("service", "update", "web", *options).exit_code

    def current():
        _, path, *command = client.services.show("web").current.spec.argv
        manifest = json.loads(client.files.cat(path))
        return command, set(manifest["files"]), manifest["keep_logs"]

    write({"app.sh": "", "static/page": ""})
    with node.client() as client:
        client.services.run("web", ["--auth"], script="app.sh", inputs=["static"], keep_logs=True, replicas=0)
        write({"app.sh": "true"})
        assert update("--script", "app.sh") == 2
        assert update("--", "true") == 2
        assert update("--script", "app.sh", "--input", "static") == 0
        assert current() == (["sh", "./app.sh", "--auth"], {"app.sh", "static/page"}, True)
        assert update("--script", "app.sh", "--input", "", "--", "-v") == 0
        assert update("--script", "app.sh") == 0
        assert current() == (["sh", "./app.sh", "-v"], {"app.sh"}, True)
        client.files.rm(client.services.show("web").current.spec.argv[1])
        assert update("--script", "app.sh") == 0
        assert current()[0] == ["sh", "./app.sh", "-v"]


def test_replacing_a_volume_draws_a_warning(node):
    """A misspelt name is a new, empty volume."""
    table = '[service.notes]\ncommand = "true"\nreplicas = 0\nvolume = "{}"'
    write({"first.toml": table.format("data"), "typo.toml": table.format("dta")})
    assert "Warning" not in node.cli("apply", "-f", "first.toml").stderr
    assert "detaches the volume data" in node.cli("apply", "-f", "typo.toml", "--dry-run").stderr
    assert "detaches the volume data" in node.cli("service", "update", "notes", "--volume", "dta").stderr
    both = node.cli("service", "update", "notes", "--volume", "dta", "--volume", "logs")
    assert both.exit_code == 0
    assert "Warning" not in both.stderr
