# A hub for development and CI, not for production: its keys are public. See docs/apps/testing.md#a-development-hub.
#
#   docker compose --file packaging/compose.dev.yaml up --wait
name: fleetline-dev
services:
  hub:
    image: ${FLEETLINE_IMAGE:-fleetline:0.6.0}
    command: ["dev"]
    environment:
      FLEETLINE_HOST_NAMES: hub # The name that other containers use.
      FLEETLINE_CA_EXPORT: /certs/ca.pem # Mount the volume `certs` in the containers that connect with TLS.
    ports: # For this machine only.
      - "127.0.0.1:8883:8883" # MQTT over TLS
      - "127.0.0.1:8883:8883/udp" # MQTT over QUIC
      - "127.0.0.1:443:443" # HTTPS
      - "127.0.0.1:5671:5671" # AMQP over TLS
      - "127.0.0.1:9093:9093" # Kafka over TLS
      - "127.0.0.1:4433:4433/udp" # The CLI and the Rust client
      - "127.0.0.1:1883:1883" # MQTT, also for anonymous clients
      - "127.0.0.1:8088:8088" # HTTP
      - "127.0.0.1:5672:5672" # AMQP, for the Event Hubs emulator's connection string
      - "127.0.0.1:9092:9092" # Kafka
    volumes:
      - data:/var/lib/fleetline
      - certs:/certs
    healthcheck: { test: ["CMD", "fleetline", "ready"], interval: 2s, timeout: 10s, start_period: 5m }
volumes:
  data:
  certs:
