"""The command lines of a session. All start in its scratch directory, which has the tmux socket."""

from __future__ import annotations

import shlex
import shutil
import sysconfig
from collections.abc import Sequence
from functools import cache

from raftos.agent.attempts import Allocation
from raftos.agent.supervisor.run import Order
from raftos.agent.supervisor.user_names import shell

MAX_PROCESSES = 4_096
CLIENT = ("tmux", "-N", "-u", "-S", ".tmux")
LOGIN_PATHS = {"jupyter": "/lab?token={}", "desktop": "/vnc.html#autoconnect=1&resize=remote&password={}"}

# A socket's path is limited to 108 bytes, so it goes through /proc.
_PRELUDE = """
own=/proc/$$/cwd
[ -w "$HOME" ] || HOME=$PWD
fail() { echo "$1" >&2; exit 127; }
need() { command -v "$1" >/dev/null || fail "$1 is not installed on $RAFTOS_TASK_NODE; $2"; }
export RAFTOS_TASK_BIN="$PWD/.bin" PATH="$PATH:$PWD/.bin"
[ -z "$cli" ] || [ -L .bin/raftos ] || { mkdir -p .bin; ln -s "$cli" .bin/raftos; } 2>/dev/null
# Debian's /etc/profile resets the PATH of a login shell.
[ -n "$PROMPT_COMMAND" ] ||
    export PROMPT_COMMAND='[[ $PATH = *"$RAFTOS_TASK_BIN"* ]] || PATH=$PATH:$RAFTOS_TASK_BIN'
await() {
    for _ in $(seq 600); do
        "$@" 2>/dev/null && return
        kill -0 $! 2>/dev/null || break
        sleep 0.05
    done
    return 1
}
"""
# Each sets the arguments to the app's command.
_APPS = {
    "shell": "",
    "jupyter": """
PATH=$PATH:$HOME/.local/bin
need jupyter-lab "pip install jupyterlab"
export JUPYTER_TOKEN="$RAFTOS_TASK_PASSWORD"
set -- jupyter-lab --no-browser --allow-root --ip=127.0.0.1 --port="$RAFTOS_TASK_PORT_APP" --port-retries=0
""",
    "desktop": """
for program in Xtigervnc tigervncpasswd xauth websockify xterm; do
    need $program "apt install tigervnc-standalone-server tigervnc-tools novnc xterm"
done
export DISPLAY=":$RAFTOS_TASK_PORT_APP" XAUTHORITY="$PWD/.Xauthority"
printf '%s\\n' "$RAFTOS_TASK_PASSWORD" | tigervncpasswd -f >.vncpasswd
touch .Xauthority
echo "add $DISPLAY . $(mcookie)" | xauth -q || fail "xauth failed"
Xtigervnc "$DISPLAY" -auth "$XAUTHORITY" -nolisten tcp -nolisten unix -displayfd 3 -rfbport -1 \\
    -rfbunixpath $own/.vnc-socket -SecurityTypes VncAuth -PasswordFile .vncpasswd 3>.display 2>&1 &
await test -s .display || fail "the X server did not start; see raftos task logs $RAFTOS_TASK_ID"
(cd; exec "$(command -v x-session-manager || echo xterm)") >/dev/null 2>&1 &
set -- websockify --web /usr/share/novnc --unix-target $own/.vnc-socket "127.0.0.1:$RAFTOS_TASK_PORT_APP"
""",
}
# The app runs in a window, because every viewer can read the task's output.
_SERVER = r"""
tmux -u -S $own/.tmux -D &
await tmux -N -S .tmux new-session -d -s "$RAFTOS_TASK_ID" -c "$HOME" \; \
    set -g exit-empty on \; set -g update-environment '' || fail "tmux 3.2 or later did not start"
[ $# = 0 ] || tmux -N -S .tmux new-window -d -n app -c "$HOME" sh -c '"$@" || read -r _' sh "$@"
wait $!
"""
_EXEC = """
cd || exit
command -v -- "$1" >/dev/null || fail "$1: command not found"
exec "$@"
"""
_ATTACH = """
infocmp >/dev/null 2>&1 || TERM=xterm-256color
for _ in $(seq 600); do "$@" has-session 2>/dev/null && break; sleep 0.05; done
exec "$@" attach-session
"""
ATTACH = ("/bin/sh", "-c", _ATTACH, "sh", *CLIENT)
ACTIVITY = (*CLIENT, "list-windows", "-a", "-F", "#{window_activity}")


@cache
def _cli() -> str:
    """Return the path of the `raftos` program; empty if it is not found."""
    return shutil.which("raftos", path=sysconfig.get_path("scripts")) or shutil.which("raftos") or ""


def script_command(script: str, *arguments: str) -> list[str]:
    """Return the command line that runs a shell script with the session's `HOME` and `PATH`."""
    return ["/bin/sh", "-c", f"cli={shlex.quote(_cli())}{_PRELUDE}{script}", "sh", *arguments]


def exec_command(argv: Sequence[str]) -> list[str]:
    """Return the command line that runs `argv` in the session's home directory."""
    return script_command(_EXEC, *argv)


def server_order(order: Order, taken: Allocation) -> Order:
    """Return the order of a task, changed to run its session."""
    assert taken.session is not None
    return order._replace(
        argv=script_command(_APPS[taken.session.app] + _SERVER),
        environment={"SHELL": shell(), **order.environment, "RAFTOS_TASK_PASSWORD": taken.password},
        cpu_limit=taken.needs["cpu"],
        max_processes=order.max_processes or MAX_PROCESSES,
        enforced=not taken.session.unenforced,
        survives_oom=True,
    )


def status_command(warning: str) -> list[str]:
    """Return the tmux command that shows a warning in place of the status line.

    A later attach sees it there too. An empty warning restores the status line.
    """
    if not warning:
        return [*CLIENT, "set", "-u", "status-format", ";", "set", "-u", "status"]
    return [
        *CLIENT,
        "set",
        "status-format[0]",
        f"#[fill=red bg=red fg=white]{warning}",
        ";",
        "set",
        "status",
        "on",
    ]
