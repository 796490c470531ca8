"""Everything that makes several nodes one cluster.  Each package imports only those above it.

transport   connections between nodes
discovery   how nodes find each other
raft        one voter: pysyncobj, and the rules around it
replica     drives the voter from the event loop; `ReplicatedLog` is the entry point
snapshot    transfers state to a node that is far behind, and repairs damaged segments
"""
