#!/bin/sh
# Creates a PostgreSQL database in the volume if it has none, and runs the server.
set -eu
PATH=$PATH:$(pg_config --bindir)
data=$RAFTOS_VOLUME_POSTGRES/data
if [ ! -d "$data" ]; then
    rm -rf "$data.new"
    initdb --pgdata "$data.new" --username shop --pwfile password --auth scram-sha-256
    echo "host all all all scram-sha-256" > "$data.new/pg_hba.conf"
    mv "$data.new" "$data"
fi
exec postgres -D "$data" -h "$RAFTOS_TASK_ADDRESS" -p "$PORT" -k ""
