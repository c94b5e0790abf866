#!/bin/sh
# Skips the files that exist. It exits on TERM, while a child is halfway through one.
trap 'exit 1' TERM
cd "$RAFTOS_OUTPUT" || exit
first=$(find . -name 'step-*' | wc -l)
echo "start $first"
for step in $(seq "$first" 39); do
    (
        echo "first half"
        while [ "$step" = 25 ] && [ "$RAFTOS_TASK_ATTEMPT" = 1 ] && [ "$GATES" ]; do
            touch "$GATES/$RAFTOS_TASK_ID"
            [ -e "$GATES/grow" ] && { head -c "$MEMORY_BYTES" /dev/zero; sleep 60; } | tail
            sleep 1
        done
        echo "second half"
    ) > "step-$step" || exit
    echo "$step" | tee -a rows > "$RAFTOS_CHECKPOINT/last"
    [ $((step % 5)) = 4 ] && [ "$DECLARES" ] && { raftos-checkpoint || exit; }
done
cat step-* | wc -l > "$RAFTOS_RESULT"
