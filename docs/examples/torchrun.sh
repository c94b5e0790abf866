#!/bin/sh
exec torchrun --nnodes "$RAFTOS_TASK_COUNT" --node-rank "$RAFTOS_TASK_RANK" \
    --master-addr "$RAFTOS_TASK_HEAD_ADDRESS" --master-port "$RAFTOS_TASK_HEAD_PORT_TORCH" "$@"
