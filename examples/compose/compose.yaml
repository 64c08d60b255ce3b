# A development hub, a simulated device, a function and a dashboard. Not for production: the keys are public.
#
# Run `docker compose up`, and open http://localhost:8088/apps/dashboard/api/index.html
name: fleetline-example
services:
  hub:
    image: &image ${FLEETLINE_FULL_IMAGE:-fleetline:full}
    pull_policy: never # Compose builds the image if it is missing.
    build:
      context: ../..
      dockerfile: packaging/Containerfile
      args: [BINARY_IMAGE]
    command: ["dev", "--apply", "/example/hub.yaml"]
    environment:
      FLEETLINE_HOST_NAMES: hub
      FLEETLINE_CA_EXPORT: /certs/ca.pem
    ports:
      - "127.0.0.1:8088:8088" # The dashboard and the console
      - "127.0.0.1:8883:8883" # MQTT over TLS, for your own devices
    volumes:
      - .:/example:ro,z
      - data:/var/lib/fleetline
      - certs:/certs

  device:
    image: *image
    pull_policy: never
    command: ["device", "simulate", "thermostat-1", "--ca-file", "/certs/ca.pem"]
    environment:
      # The simulator looks up the device's key with this policy, and then sends as the device.
      FLEETLINE_HUB_CONNECTION_STRING: HostName=hub;SharedAccessKeyName=iothubowner;SharedAccessKey=FleetlineDevelopmentKeyNotForProduction0
    volumes:
      - certs:/certs:ro
    tmpfs: [/var/lib/fleetline] # Otherwise each run leaves an anonymous volume.
    depends_on:
      hub: { condition: service_healthy } # The hub is healthy once hub.yaml is applied.
    healthcheck: { disable: true } # The image's check is for nodes.
    init: true # Lets Ctrl-C stop the simulator at once.
    restart: on-failure
volumes:
  data:
  certs:
