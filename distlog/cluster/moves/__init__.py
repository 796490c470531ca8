"""Drives the moves of partitions.  state/moves/ has the phases, and their invariants.

                       the controller's leader
                       moves.py   serves the operator, with plans.py
                       mover.py   proposes the next phase
                      /                                 \\
            "quiet? sealed?"        reports.py        "caught up? serving?"
                    /                                     \\
    the source's leader    <-- Pull(ends of the copy) --  the target's leader
    chunks.py              -- the next batches ------->   copier.py proposes them

All progress is replicated, so a new leader of any of the three shards goes on from its state.
Only the controller's metadata record changes a phase; the calls here change nothing replicated.

`transacting_groups.py` lets a plan name the exactly-once workers that the move would stop.

There is no automatic balancer, and one move runs at a time.
"""
