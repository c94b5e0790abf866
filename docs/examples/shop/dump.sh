#!/bin/sh
# Dumps the database. The job's output is stored in the replicated file store.
exec pg_dump --format custom --file "$RAFTOS_OUTPUT/shop.dump" "postgresql://shop@$DATABASE/postgres"
