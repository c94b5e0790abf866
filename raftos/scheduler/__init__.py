"""The leader's task scheduler: it places tasks on nodes, preempts them, and declares their attempts lost.

A **submission** is one task or an array of them. A task's id starts with that of its submission, which is
`task >> NUMBER_BITS`. A **principal** is the user or token that owns it. An **attempt** is one run of a task.
A **demand** is what one task needs: resources, labels and a feature level. A node's **room** is its free
capacity. A **group** is a set of tasks that start together, and an **instance** is a task of a service.

`loop.py` drives everything. It keeps `cache.py` up to date from committed events, calls the planners, which
do no I/O, and commits their commands.

**How a task is placed** (`placement.py`)

1. Its submission becomes a `Queue` in the cache. Once it may start, it also becomes a row in `index.py`.
2. `search.py` rules out the rows that fit on no node.
3. `turns.py` picks the next submission, by priority and fair share.
4. `draft.py` chooses the least used node with room. For a task that has fitted nowhere for some seconds,
   `reservations.py` reserves nodes instead.
5. The loop commits `tasks.Assign`. The response to the node's heartbeat delivers the attempt.

If no other task waits, `fast_path.py` assigns a task in the log entry that submits it. `prefetch.py` queues
short tasks on busy nodes, and `waiting.py` explains why the others are pending.

Free capacity can be set aside in four ways:

| name          | sets aside                         | for                                          |
|---------------|------------------------------------|----------------------------------------------|
| `Reservation` | nodes, as their tasks end          | a large task or a group that fits nowhere    |
| `Claim`       | the resources of preempted tasks   | the task that displaced them                 |
| `Hold`        | the resources of an ended instance | its successor                                |
| `withheld`    | what is left of an owner's limit   | that owner's task which waits for this limit |

**How a task is preempted** (`preemption.py`)

1. For a waiting task, a pass picks the victims that it may displace and that lose the least work.
2. The loop commits `Preempt`, and heartbeat responses tell the nodes to stop the victims.
3. A `Claim` keeps their capacity for the waiting task. The victims return to the queue once they have ended.

**How an attempt is declared lost** (`heartbeats.py`)

1. Each heartbeat response extends a lease. When that expires, the node kills or pauses the attempt.
2. Once a node has been unresponsive for longer than the lease, `HeartbeatTracker.tick` declares the attempt
   lost. It never gets another lease.
3. The loop commits `tasks.Lose`, and the state machine requeues the task or ends it.
"""
