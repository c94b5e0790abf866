"""`raftos service` on members without agents."""


def test_variable_values_are_never_printed(raftos, cluster):
    assert raftos("service", "run", "web", "--env", "LOG=hunter1", "--", "true").exit_code == 0
    assert raftos("service", "update", "web", "--env", "LOG=hunter2").exit_code == 0
    for verb in ("show", "history", "export"):
        printed = raftos("service", verb, "web").stdout
        assert "LOG" in printed
        assert "hunter" not in printed
    assert raftos("apply", "-f", "-", stdin=printed.encode()).stdout == "service.web: unchanged\n"
