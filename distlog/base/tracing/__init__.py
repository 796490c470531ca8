"""Traces show the path of a produced record through all nodes.

    spans        the protocol for traces in nodes and clients; the default NO_TRACER records nothing
    recording    records spans with the API of OpenTelemetry
    settings     reads the standard environment variables
    process      starts and stops the tracing of a node
    export       sends finished spans with the SDK, which the extra `otel` installs
    otlp         the exporter for a collector

    send TOPIC                     on the client, from the call to its response
      log.v1.Log/ProduceBatch      on the client, one for each attempt
        log.v1.Log/ProduceBatch    on the leader, from the request to the response
          propose                  until the outcome is known
            append                 to the leader's journal, including the fsync
            replicate              to one follower, until it acknowledges
              append               on the follower, until it acknowledges, including the fsync
                apply              on the follower
            apply                  on the leader
          acknowledge              from applying the entry until the response is sent

Invariants
- No entry, journal, log or checkpoint contains any part of a trace, and no decision depends on one.
- Without tracing, a request costs one `if` at each of these places.
- A span never contains a value, a key or a header of a record.  Nor does it contain the text of an
  error, which may quote a record.
- There are limits for traced entries, for traces per entry, for contexts per message, and for
  waiting spans.  Beyond them, spans are missing.

Deliberately absent: a global tracer (each node has its own); spans for reads, elections and
snapshot transfers; and the SDK in any module other than `export` and `otlp`.
"""
