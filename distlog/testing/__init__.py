"""Real nodes for the tests of a project, without installation or configuration.

    with distlog.testing.node() as log:
        service = Service(kafka=log.kafka_address)

    test process: Cluster --- requests ---> supervisor: imports once, then forks every node
                     ^                        |
                     +------ ready -----------+--> n1, n2, n3, and the relays between them

distlog/testing_plugin.py offers the same as pytest fixtures.

Invariants
- The nodes and their files are removed when the supervisor ends, and the supervisor ends with the
  test process, for any reason.
- The operating system chooses the ports, and on Linux they stay reserved while a node is down.  So
  parallel tests do not conflict.
- A test may be interrupted at any point.  `Cluster.repair` therefore asks the supervisor which
  nodes run, and asks the nodes for their members.  It keeps the nodes, because fixtures with a
  wider scope keep their addresses, and expect their records.

Deliberately absent: fakes, switches for faults in the node, and a dependency on pytest.
"""

from distlog.testing.cluster import Cluster, cluster, node

__all__ = ["Cluster", "cluster", "node"]
