#!/bin/sh
# Finds its newest step through an absolute link, and lists its steps by their directories' times.
set -e
for step in $(seq "$(cat "$RAFTOS_CHECKPOINT/latest/next" || echo 0)" 11); do
    sh work.sh "$step"
    sleep 0.05
    mkdir -p "$RAFTOS_CHECKPOINT/step-$step"
    echo $((step + 1)) > "$RAFTOS_CHECKPOINT/step-$step/next"
    ln -sfn "$(realpath "$RAFTOS_CHECKPOINT/step-$step")" "$RAFTOS_CHECKPOINT/latest"
    raftos-checkpoint
done
cd "$RAFTOS_CHECKPOINT"
ls -dt step-* > "$RAFTOS_OUTPUT/steps"
