# Three nodes on loopback, for trying things out: `make up`.  `make n1` starts one of them again after it was killed.
#                         ports: clients, peers, monitoring (/livez, /readyz, /metrics, /status), console; Kafka clients, n1 at 9092
n1: exec sh deploy/node.sh n1 8400 8401 8404 8405
n2: exec sh deploy/node.sh n2 8410 8411 8414 8415 --kafka-listen 127.0.0.1:9093
n3: exec sh deploy/node.sh n3 8420 8421 8424 8425 --kafka-listen 127.0.0.1:9094
# Two more nodes (docs/tutorial.md#grow-to-five-nodes):
# n4: exec sh deploy/node.sh n4 8460 8461 8464 8465 --kafka-listen 127.0.0.1:9098
# n5: exec sh deploy/node.sh n5 8470 8471 8474 8475 --kafka-listen 127.0.0.1:9099
# Prints the leader and the next command.
ready: exec python3 deploy/local_cluster.py ready --server 127.0.0.1:8400,127.0.0.1:8410,127.0.0.1:8420
