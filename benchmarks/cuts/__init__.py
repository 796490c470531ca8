"""A drill that cuts nodes off from each other, while clients still reach all of them.

__main__.py        makes the faults, and prints the longest pause of each client
network.py         the nodes, each in a network namespace of its own
clients.py         confluent-kafka, aiokafka, kafka-python and distlog's own client
SteadyClients.java the Java client
go/                franz-go and Sarama
pauses.py          starts these clients, and times their progress
"""
