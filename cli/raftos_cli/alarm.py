"""`raftos alarm`: tests the delivery of alarms."""

from __future__ import annotations

from raftos.errors import RaftosError
from raftos_cli.common.base import Group, Invocation, pass_invocation
from raftos_cli.common.sanitizer import one_line

alarm = Group("alarm", help="Test the delivery of alarms.", examples="raftos alarm test")


@alarm.command("test", examples="raftos alarm test")
@pass_invocation
def send_test(run: Invocation) -> int:
    """Send a test message to `alarm_webhook` from every member.

    Any member may have to send an alarm, so it exits 1 unless the receiver accepts the message of each.
    """
    import msgspec

    with run.client() as client:
        results = client.members.test_webhook()
    lines = [one_line(f"{each.member}: {each.failure or 'delivered'}") for each in results]
    run.output.data({"items": msgspec.to_builtins(results)}, lambda: "\n".join(lines))
    return RaftosError.exit_code if any(each.failure for each in results) else 0
