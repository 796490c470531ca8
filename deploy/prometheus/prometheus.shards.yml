# Scrapes the six nodes of `make up-shards`, and stores the samples in data/prometheus (`make clean` removes them):
#     prometheus --config.file=deploy/prometheus/prometheus.shards.yml --storage.tsdb.path=data/prometheus --web.listen-address=127.0.0.1:9090
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - distlog.rules.yml
scrape_configs:
  - job_name: distlog
    static_configs:
      - targets: ["127.0.0.1:8404", "127.0.0.1:8414", "127.0.0.1:8424"]
      # These nodes add the label `shard` themselves.
      - targets: ["127.0.0.1:8434", "127.0.0.1:8444", "127.0.0.1:8454"]
