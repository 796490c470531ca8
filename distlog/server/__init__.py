"""The protocols that clients speak.  They reach the cluster through `ReplicatedLog`.

common   shared by all protocols: permissions, deadlines and memory budgets
grpc     the gRPC services
kafka    Kafka's protocol
http     the monitoring port, the console and its API
"""
