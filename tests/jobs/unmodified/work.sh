#!/bin/sh
# Stands for the slow part of step $1, and records it. With $HELD, attempts 1 to 3 stay in steps 3, 6 and 9.
if [ "$HELD" ] && [ "$1" -ge $((RAFTOS_TASK_ATTEMPT * 3)) ]; then
    touch "$RECORDS/$RAFTOS_TASK_ID-held-$RAFTOS_TASK_ATTEMPT"
    exec sleep 600
fi
echo "$1 $RAFTOS_TASK_NODE" >> "$RECORDS/$RAFTOS_TASK_ID"
echo "$(($1 * $1))"
