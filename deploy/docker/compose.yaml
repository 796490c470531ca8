# Three nodes on one machine, for trying distlog out.  They do not survive the loss of that machine.
#
#     docker compose --file deploy/docker/compose.yaml up --build --detach --wait
#     seq 1000 | docker compose --file deploy/docker/compose.yaml run --rm --no-TTY client produce -
#     docker compose --file deploy/docker/compose.yaml run --rm client consume --from start --count 3
#
# All nodes start with the same settings.  Three empty nodes form a cluster once, and rejoin it at every later start.  Clients in this
# network reach the nodes by name, as `client` does; Kafka clients use n1:9092.  Kafka clients on the host use 127.0.0.1:19092.
# gRPC clients on the host use 127.0.0.1:18400, which is n1; n2 and n3 have the ports 18410 and 18420.
# The console is at http://127.0.0.1:18405.
#
# This network has no encryption and no access control.  For production, see docs/operate/deploy.md.
name: distlog

x-node: &node
  image: distlog
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  # Run the image's health check more often while a node starts.
  healthcheck:
    start_period: 60s
    start_interval: 2s
  restart: on-failure
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-settings: &settings
  DISTLOG_JOIN: n1:8400,n2:8400,n3:8400
  DISTLOG_EXPECT: "3"
  DISTLOG_INSECURE: "true"
  DISTLOG_CONSOLE_LISTEN: 0.0.0.0:8405
  # One listener for this network, and one for the published port.
  DISTLOG_KAFKA_LISTEN: 0.0.0.0:9092,0.0.0.0:19092

services:
  n1:
    <<: *node
    command: [serve, --node-id, n1, --advertise, "n1:8400", --peer-advertise, "n1:8401"]
    environment:
      <<: *settings
      DISTLOG_KAFKA_ADVERTISE: n1:9092,127.0.0.1:19092
    ports: ["127.0.0.1:19092:19092", "127.0.0.1:18405:8405", "127.0.0.1:18400:8400"]
    volumes: ["n1:/var/lib/distlog"]

  n2:
    <<: *node
    command: [serve, --node-id, n2, --advertise, "n2:8400", --peer-advertise, "n2:8401"]
    environment:
      <<: *settings
      DISTLOG_KAFKA_ADVERTISE: n2:9092,127.0.0.1:19093
    ports: ["127.0.0.1:19093:19092", "127.0.0.1:18415:8405", "127.0.0.1:18410:8400"]
    volumes: ["n2:/var/lib/distlog"]

  n3:
    <<: *node
    command: [serve, --node-id, n3, --advertise, "n3:8400", --peer-advertise, "n3:8401"]
    environment:
      <<: *settings
      DISTLOG_KAFKA_ADVERTISE: n3:9092,127.0.0.1:19094
    ports: ["127.0.0.1:19094:19092", "127.0.0.1:18425:8405", "127.0.0.1:18420:8400"]
    volumes: ["n3:/var/lib/distlog"]

  # distlog's commands: docker compose run --rm client COMMAND ...
  client:
    <<: *node
    profiles: [client]
    restart: "no"
    healthcheck:
      disable: true
    command: [cluster, status]
    environment:
      DISTLOG_SERVER: n1:8400,n2:8400,n3:8400

volumes:
  n1:
  n2:
  n3:
