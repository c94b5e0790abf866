"""The command line of OpenSSH's `sshd` for one connection on stdin and stdout, inside a session.

It listens on no port, and only the session's owner can reach its stream, so it asks for no key. In its
private user database (nss_wrapper), the session's uid is the user `session`, with an empty password.
"""

from __future__ import annotations

from raftos.agent.session.tmux import script_command
from raftos.agent.supervisor.user_names import library

# sshd clears the environment. The forced command `login` restores it from the shell that waits for sshd, so
# that no secret is written to a file or a command line.
_SCRIPT = r"""
sshd=$(PATH=$PATH:/usr/sbin:/usr/local/sbin; need sshd "apt install openssh-server"; command -v sshd) || exit
[ -n "$1" ] || need libnss_wrapper.so "apt install libnss-wrapper"
need bash "apt install bash"
set -e
if [ ! -d .sshd ]; then
    new=$(mktemp -d .sshd.XXXXXX)
    ssh-keygen -q -t ed25519 -N '' -f "$new/key"
    { echo "session::$(id -u):$(id -g)::$HOME:/bin/sh"; getent passwd sshd || true; } >"$new/passwd"
    echo "session::1::::::" >"$new/shadow"
    echo "session:x:$(id -g):" >"$new/group"
    for sftp in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh /usr/libexec/ssh /usr/libexec; do
        [ ! -x $sftp/sftp-server ] || break
    done
    printf '%s\n' 'PermitEmptyPasswords yes' 'PermitRootLogin yes' 'PrintMotd no' 'PrintLastLog no' \
        'LogLevel ERROR' 'AcceptEnv LANG LC_*' "Subsystem sftp $sftp/sftp-server" >"$new/config"
    cat >"$new/login" <<'END'
while IFS= read -rd '' entry; do
    case $entry in TERM=* | PWD=* | SSH_*) ;; *) export "$entry" 2>/dev/null ;; esac
done <"/proc/$1/environ"
[ -z "$SSH_ORIGINAL_COMMAND" ] || exec "$SHELL" -c "$SSH_ORIGINAL_COMMAND"
exec -l "$SHELL"
END
    mv -T "$new" .sshd 2>/dev/null || rm -r "$new"
fi
[ "$(id -u)" != 0 ] || mkdir -p /run/sshd
exec /bin/sh -c 'LD_PRELOAD=$2 NSS_WRAPPER_PASSWD=$3/passwd NSS_WRAPPER_GROUP=$3/group \
    NSS_WRAPPER_SHADOW=$3/shadow "$1" -i -e -f $3/config -h $3/key -o "ForceCommand=exec $4 $3/login $$"
    exit' sh "$sshd" "$1" $own/.sshd "$(command -v bash)"
"""


def sshd_command() -> list[str]:
    return script_command(_SCRIPT, library() or "")
