# Error: give serviceMonitor.tls.secretName: each node has its own certificate, so Prometheus needs its own too
