# Precedes each example: functions for the tables, and the variables that earlier examples set.
touch /tmp/variables
source /tmp/variables
trap 'export -p > /tmp/variables' EXIT
trap 'echo "exit code $?: $BASH_COMMAND" >&2' ERR
set -o errexit -o pipefail -o allexport -o monitor

retry() { until eval "$*"; do sleep 0.5; done; }

# Lets the last background job run until the check $1 passes, then presses Ctrl-C. Fails if the job ends first.
interrupt_after() {
    local job=$!
    until eval "$1"; do kill -0 $job; sleep 0.5; done
    sleep 1
    kill -INT -- -$job
    wait $job || test $? = 130
}
printed() { grep -qi -- "$1" /tmp/output; }
is_ready() { curl -fsk "https://127.0.0.1:${1:-4001}/readyz" || curl -fs "http://127.0.0.1:${1:-4001}/readyz"; }

in_terminal() { python "$CLONE/tests/docs/examples/terminal.py" "$@"; }

# Stand-ins for the reader's programs and data. `programs` gives each file the shell command $1.
programs() { for file in "${@:2}"; do printf '#!/bin/sh\n%s\n' "$1" | install -D /dev/stdin "$file"; done; }
web_servers() { programs "exec python3 $CLONE/docs/examples/web_service.py" "$@"; }
files() { for file; do echo "$file" | install -D -m 600 /dev/stdin "$file"; done; }
keys() { for file; do openssl rand -hex 32 | install -D -m 600 /dev/stdin "$file"; done; }
stored() { for path; do echo $RANDOM | raftos fs put - "$path"; done; }
users() { for name; do echo "$PASSWORD" | raftos user put "$name" --role user; done; }
accounts() { for name; do raftos ledger account create "$name"; done; }
certificate() { openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop.example.com -keyout - 2> /dev/null; }
services() {
    web_servers /opt/web
    for name; do raftos service run "$name" --cpu 0.1 --port http --check http:/ --wait -- /opt/web; done
}

start_member() { raftos "$@" &> /tmp/member.log & member=$!; retry is_ready; }
stop_member() { kill $member; retry "! kill -0 $member"; }
