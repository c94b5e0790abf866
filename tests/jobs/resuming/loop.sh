#!/bin/sh
# A shell loop with a log and a lock in its checkpoint. It behaves as progress.py describes.
cd "$RAFTOS_CHECKPOINT" || exit
step=0
total=0
[ -e state ] && read -r step total < state
echo "start $step"
exec > run.log 9> lock
flock 9

save() { echo "$step $total" > new && mv new state && { [ -z "$DECLARES" ] || raftos-checkpoint; }; }
trap 'save; exit 75' TERM

touch "$RAFTOS_OUTPUT/rows"
sed -i "$((step + 1)),\$d" "$RAFTOS_OUTPUT/rows"
for later in $(seq "$step" 39); do rm -f "$RAFTOS_OUTPUT/step-$later"; done
while [ "$step" -lt 40 ]; do
    while [ "$step" = 25 ] && [ "$RAFTOS_TASK_ATTEMPT" = 1 ] && [ "$GATES" ]; do
        touch "$GATES/$RAFTOS_TASK_ID"
        [ -e "$GATES/grow" ] && { head -c "$MEMORY_BYTES" /dev/zero; sleep 60; } | tail
        echo waiting
        sleep 3 & wait
    done
    total=$(((total * 31 + step) % 1000003))
    echo "$step,$total" | tee -a "$RAFTOS_OUTPUT/rows" "$RAFTOS_OUTPUT/step-$step"
    step=$((step + 1))
    [ $((step % 10)) = 0 ] && save
done
echo "$total" > "$RAFTOS_RESULT"
