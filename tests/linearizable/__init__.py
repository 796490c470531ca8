"""Porcupine judges what clients saw at three real nodes under faults.

`make test-with PROGRAM=porcupine` runs only this.

    clients.py --calls.py--> three nodes <-- faults.py
        |
        +--> history.py --judge.py--> porcupine/ --> a verdict, and a picture of a failure

A *run* (run.py) has one *round* for each kind of fault.  Each round has its own topic, group and
history, which keeps Porcupine's search short and its picture readable.  After the last round, the
run reads all topics at all nodes.  So a history also shows what a later fault did to its records.

A history is linearizable if each call seems to take effect at one moment between its start and its
end, in an order that `porcupine/model.go` allows.

The check uses only the public fixtures and generated stubs.  distlog's client would hide the
single attempts.
"""
