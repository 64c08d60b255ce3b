# A hub of one node. Its settings are in the file .env in this directory. See docs/deploy/docker.md.
#
#   docker compose --file packaging/compose.yaml up --wait
#   docker compose --file packaging/compose.yaml exec hub fleetline device create thermostat-7
#
# Compose names the volumes after this file's directory. A top-level `name` would detach an existing hub from its data.
services:
  hub:
    image: ${FLEETLINE_IMAGE:-fleetline:0.6.0}
    environment:
      # The name by which devices reach this machine, and the hub's in connection strings.
      FLEETLINE_ADVERTISE: ${FLEETLINE_ADVERTISE:-localhost}
      FLEETLINE_HOST_NAMES: hub # The name that other containers use.
    ports:
      - "8883:8883" # Devices: MQTT over TLS
      - "8883:8883/udp" # Devices: MQTT over QUIC
      - "443:443" # Devices, services, browsers: HTTPS
      - "5671:5671" # Devices, services, Event Hubs clients: AMQP
      - "9093:9093" # Kafka clients. Remove this line if Apache Kafka or Alertmanager has the port on this machine.
      - "4433:4433/udp" # The CLI and the Rust client
    volumes:
      - data:/var/lib/fleetline
      - ${FLEETLINE_BACKUPS:-backups}:/backups
    healthcheck: { test: ["CMD", "fleetline", "ready"], interval: 5s, timeout: 10s, start_period: 5m }
    restart: unless-stopped
    stop_grace_period: 45s # stop_spread and half a minute
volumes:
  data:
  backups:
