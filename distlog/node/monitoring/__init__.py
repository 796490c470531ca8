"""The monitoring port of a node: metrics, health and status by HTTP.

    monitor   the pages: /metrics, /livez, /readyz and /status, which `server.http` serves
    metrics   the table of all metrics, from which docs/operate/metrics.md is generated
    collector reads the values of all metrics from a node
    labels    chooses the groups and queues that get their own series
    scrapers  decides who sees the names of topics, groups and subjects
    shard_lags  fetches from shard 0 the offsets that a data shard needs for the lag of groups

Invariants
- The code that handles records does not know this package.  It counts with plain integers and
  `Histogram`s, which the collector reads on request.  While nobody asks, that counting is the only
  cost of monitoring.
- Requests are limited in their connections and their time.  Each page is generated only a few times
  per second.
- Clients cannot choose the value of a label, except for names of topics, of which only a fixed
  number is shown.
- Each node has its own registry, so that several nodes fit into one process.
- With certificates, everybody can read the health of a node, because probes have no certificate.
  The other pages need one, and show names only as the access rules allow.

Deliberately absent: anything that changes a node.
"""
