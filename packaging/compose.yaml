# A hub of one node: docker compose --file packaging/compose.yaml up --detach
#
# Its first device: docker compose --file packaging/compose.yaml exec hub fleetline device create thermostat-7
services:
  hub:
    image: fleetline:${FLEETLINE_VERSION:-0.2.0} # As `docker load` has it from `make package`; or build it, see Containerfile.
    environment:
      # The name by which devices reach this machine, and the hub's in connection strings.
      FLEETLINE_ADVERTISE: ${FLEETLINE_ADVERTISE:-localhost}
    ports:
      - "8883:8883" # Devices: MQTT over TLS
      - "8883:8883/udp" # Devices: MQTT over QUIC
      - "443:443" # Devices, services, browsers: HTTPS
      - "5671:5671" # Devices, services, Event Hubs clients: AMQP
      - "9093:9093" # Kafka clients. Remove this line if Apache Kafka or Alertmanager has the port on this machine.
    volumes:
      - data:/var/lib/fleetline
    restart: unless-stopped
    stop_grace_period: 45s # stop_spread and half a minute
volumes:
  data:
