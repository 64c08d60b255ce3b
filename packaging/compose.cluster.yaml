# A hub of three nodes on one machine. Its settings are in the file .env in this directory. See docs/deploy/docker.md.
#
#   docker compose --file packaging/compose.cluster.yaml up --wait
#   docker compose --file packaging/compose.cluster.yaml exec node-1 fleetline cluster status
name: fleetline-cluster

x-node: &node
  image: &image ${FLEETLINE_IMAGE:-fleetline:0.6.0}
  depends_on:
    key: { condition: service_completed_successfully }
  networks:
    default: { aliases: [hub] } # For other containers, this name resolves to all running nodes.
  healthcheck: { test: ["CMD", "fleetline", "ready"], interval: 5s, timeout: 10s, start_period: 5m }
  restart: unless-stopped
  stop_grace_period: 45s # stop_spread and half a minute

x-options: &options
  # The name by which devices reach this machine.
  FLEETLINE_HUB_NAME: ${FLEETLINE_HUB_NAME:-localhost}
  FLEETLINE_HOST_NAMES: hub
  FLEETLINE_SEEDS: node-1,node-2,node-3
  FLEETLINE_CLUSTER_KEY: /keys/cluster.key
  FLEETLINE_PARTITIONS: ${FLEETLINE_PARTITIONS:-32}

services:
  # Generates the cluster key at the first start, and keeps it afterwards.
  key:
    image: *image
    command: ["cluster", "prepare", "--out", "/keys/cluster.key"]
    network_mode: none
    healthcheck: { disable: true }
    volumes: ["keys:/keys"]
    tmpfs: [/var/lib/fleetline] # Otherwise each run leaves an anonymous volume.

  node-1:
    <<: *node
    environment:
      <<: *options
      FLEETLINE_ADVERTISE: node-1
      FLEETLINE_KAFKA_ADVERTISE: ${FLEETLINE_HUB_NAME:-localhost}:9093
    ports: ["8883:8883", "8883:8883/udp", "443:443", "5671:5671", "9093:9093", "4433:4433/udp"]
    volumes: ["data-1:/var/lib/fleetline", "keys:/keys", "${FLEETLINE_BACKUPS:-backups}:/backups"]

  node-2:
    <<: *node
    environment:
      <<: *options
      FLEETLINE_ADVERTISE: node-2
      FLEETLINE_KAFKA_ADVERTISE: ${FLEETLINE_HUB_NAME:-localhost}:9094
      FLEETLINE_PUBLIC_PORTS: mqtt=8884, https=8444, amqp=5673
    ports: ["8884:8883", "8884:8883/udp", "8444:443", "5673:5671", "9094:9093", "4434:4433/udp"]
    volumes: ["data-2:/var/lib/fleetline", "keys:/keys", "${FLEETLINE_BACKUPS:-backups}:/backups"]

  node-3:
    <<: *node
    environment:
      <<: *options
      FLEETLINE_ADVERTISE: node-3
      FLEETLINE_KAFKA_ADVERTISE: ${FLEETLINE_HUB_NAME:-localhost}:9095
      FLEETLINE_PUBLIC_PORTS: mqtt=8885, https=8445, amqp=5674
    ports: ["8885:8883", "8885:8883/udp", "8445:443", "5674:5671", "9095:9093", "4435:4433/udp"]
    volumes: ["data-3:/var/lib/fleetline", "keys:/keys", "${FLEETLINE_BACKUPS:-backups}:/backups"]

volumes:
  data-1:
  data-2:
  data-3:
  keys:
  backups:
