# Three nodes on loopback, for trying things out: `make up`.  `make n1` starts one of them again after it was killed.
#                         ports: clients, peers, monitoring (/livez, /readyz, /metrics, /status), console; Kafka clients, n1 at 9092
n1: exec sh deploy/node.sh n1 8400 8401 8404 8405
n2: exec sh deploy/node.sh n2 8410 8411 8414 8415 --kafka-listen 127.0.0.1:9093
n3: exec sh deploy/node.sh n3 8420 8421 8424 8425 --kafka-listen 127.0.0.1:9094
# Says what to type next as soon as all three know a leader.
ready: distlog cluster wait --server 127.0.0.1:8400,127.0.0.1:8410,127.0.0.1:8420 --expect 3 && exec python3 deploy/local_cluster.py idle
